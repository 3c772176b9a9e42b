"""The rounds that DeTAG chooses by itself, also for local steps, and its weights."""

import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj

RING = dj.topology.ring


def path_of(tx, n, steps):
    """Returns each worker's models on its way to the mean of their targets, 0."""

    def run(target):
        def step(carry, _):
            x, state = carry
            update, state = tx.update(x - target, state, x)
            return (x + update, state), x + update

        return jax.lax.scan(step, (target, tx.init(target)), length=steps)[1]

    targets = np.random.default_rng(0).standard_normal(n, "float32")
    return jax.jit(jax.vmap(run, axis_name="workers"))(targets - targets.mean())


@pytest.mark.parametrize(
    ("topology", "rounds"),
    [
        (RING(8), 2),
        (RING(8).lazy(0.05), 4),
        (RING(128), 29),
        (dj.topology.grid(8, 8), 4),
        # With an eigenvalue near -1, the formula's 2 rounds would diverge.
        (dj.topology.from_matrix([[0.01, 0.99], [0.99, 0.01]]), 18),
    ],
    ids=str,
)
@pytest.mark.parametrize("form", [{"as_published": True}, {"local_steps": 4}], ids=str)
def test_the_default_rounds_of_a_phase_converge(topology, rounds, form):
    n, steps = topology.num_workers, 400 * rounds
    path = path_of(dj.detag(0.01, topology, **form), n, steps)
    assert abs(path[:, -1]).max() < 1e-3
    explicit = dj.detag(0.01, topology, rounds=rounds, **form)
    np.testing.assert_array_equal(path, path_of(explicit, n, steps))


def test_the_default_checks_the_topology():
    with pytest.raises(ValueError, match="symmetric"):
        dj.detag(0.1, dj.topology.exponential(8))


@pytest.mark.parametrize(
    ("rounds", "curvature", "is_stable"),
    [(4, -0.09, True), (4, -0.11, False), (8, -0.21, True), (8, -0.24, False)],
)
def test_the_negative_curvature_that_four_local_steps_bear(
    rounds, curvature, is_stable
):
    """These are the limits on DeTAG's page, for the learning rate 1."""
    topology = RING(8).lazy(0.75)
    tx = dj.detag(optax.sgd(1.0, 0.9), topology, rounds=rounds, local_steps=4)

    def run(start):
        def step(carry, _):
            x, state = carry
            update, state = tx.update(curvature * (x - dj.average(x)), state, x)
            return (x + update, state), None

        return jax.lax.scan(step, (start, tx.init(start)), length=4000)[0][0]

    starts = np.random.default_rng(0).standard_normal(8, "float32")
    ends = np.asarray(jax.jit(jax.vmap(run, axis_name="workers"))(starts))
    assert (abs(ends - ends.mean()) < 1e-2).all() == is_stable


FORMS = {
    "default": {},
    "every_step": {"rounds": 2, "as_published": True},
    "phase_end": {"rounds": 2, "when": "phase_end"},
    "local_steps": {"local_steps": 2},
}


def weighted_run(tx, steps):
    """Returns the last model and state, and the mean of all tokens' targets.

    The counts change in every step. One batch is padding, with a gradient of 0 / 0.
    """
    targets = np.float32([0, 1, 0, 4])
    rng = np.random.default_rng(0)
    tokens = rng.multinomial(200, [0.1, 0.1, 0.2, 0.6], steps).T.astype("float32")
    tokens[3, 5] = 0

    def run(target, counts):
        def step(carry, count):
            x, state = carry
            gradient = count * (x - target) / count
            update, state = tx.update(gradient, state, x, worker_weight=count)
            return (x + update, state), None

        return jax.lax.scan(step, (0 * target, tx.init(target)), counts)[0]

    x, state = jax.jit(jax.vmap(run, axis_name="workers"))(targets, tokens)
    return x, state, tokens.sum(1) @ targets / tokens.sum()


@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize("optimizer", [optax.sgd, optax.adam])
@pytest.mark.parametrize("form", FORMS)
def test_it_finds_the_optimum_of_all_tokens(form, optimizer):
    rate = optax.linear_schedule(0.05, 0.002, 600)
    x, _, optimum = weighted_run(
        dj.detag(optimizer(rate), RING(4), **FORMS[form]), 2000
    )
    np.testing.assert_allclose(x, optimum, atol=0.03)


@pytest.mark.parametrize("form", FORMS)
def test_a_batch_of_padding_is_no_failure_for_a_guard(form):
    optimizer = optax.apply_if_finite(optax.sgd(0.05), 3)
    _, state, _ = weighted_run(dj.detag(optimizer, RING(4), **FORMS[form]), 10)
    assert not optax.tree.get(state, "total_notfinite").any()
