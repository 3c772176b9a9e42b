"""Entries that have stopped getting gradients come to rest, also under Adam.

Adam turns any constant, however small, into a full step. So an algorithm that corrects
gradients before the optimizer must not pass on what rounding has left in its state.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.reference import worker_adam

pytestmark = pytest.mark.usefixtures("standard_promotion", "optimized")
RING = dj.topology.ring(4)
TOP = dj.compression.top_k(2)
USED = 200  # the first steps, in which all rows occur
# With `STALE`, all that put a sum over earlier steps before the optimizer.
CORRECTING = {
    "detag": lambda x, **wire: dj.detag(x, RING, rounds=2, **wire),
    "detag_local_steps": lambda x, **wire: dj.detag(x, RING, local_steps=4, **wire),
    "dsgt": lambda x, **wire: dj.dsgt(x, RING, **wire),
    "send_less_weak_correction": lambda x: dj.send_less(
        x, ratio=60, num_steps=None, different_data=True
    ),
}
# Compression and rounding leave old values in these. The reference says so.
STALE = {
    "beer": lambda x: dj.beer(x, RING, TOP, consensus_rate=0.3),
    "ef21": lambda x: dj.ef21(x, TOP),
    "send_less": lambda x: dj.send_less(
        x, ratio=30, num_steps=None, different_data=True
    ),
}
OPTIMIZERS = {
    "adamw": optax.adamw(0.01, b2=0.95, weight_decay=0.0),
    "worker_adamw": dj.worker_adamw(0.01, b2=0.95, weight_decay=0.0, num_workers=4),
}


def problem(steps):
    """Returns how often each worker meets each row in each step, and the best table."""
    rng = np.random.default_rng(0)
    tokens = rng.integers(8, size=(steps, 4, 8))
    tokens[:USED] = rng.integers(16, size=(USED, 4, 8))
    counts = (tokens[..., None] == np.arange(16)).mean(2, dtype="float32")[..., None]
    return counts, rng.standard_normal((16, 4), np.float32)


def rare_rows(tx, steps):
    """Returns the mean model's rows `[steps, 8, 4]` that occur only at first."""
    counts, wanted = problem(steps)

    def step(carry, count):  # with the gradient of a squared error
        table, state = carry
        updates, state = tx.update(count * (table - wanted), state, table)
        return (table + updates, state), (table + updates)[8:]

    def run(counts):
        start = jnp.zeros((16, 4))
        return dj.scan(step, (start, tx.init(start)), counts)[1]

    return np.mean(jax.jit(jax.vmap(run, 1, axis_name="workers"))(counts), 0)


def drift(tx, steps=6000):
    rows = rare_rows(tx, steps)
    return np.abs(rows[-1] - rows[steps // 2]).max()


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("name", CORRECTING)
def test_rows_that_no_longer_occur_stay(name, optimizer):
    assert drift(CORRECTING[name](OPTIMIZERS[optimizer])) < 1e-2


@pytest.mark.slow
@pytest.mark.parametrize("name", STALE)
def test_stale_estimates_need_the_references_remedy(name):
    assert drift(STALE[name](OPTIMIZERS["adamw"])) > 1
    remedy = optax.sgd(0.1) if name == "beer" else optax.adam(0.01, b2=0.95, eps=1e-4)
    assert drift(STALE[name](remedy)) < 0.1


def in_float64(name, adamw, steps):
    """Returns the last rare rows, by the equations of the pages, without any mask."""
    counts, wanted = problem(steps)
    x, y, correction, total, last = np.zeros((5, 4, 16, 4))

    def mixed(z, rounds):
        return np.tensordot(np.linalg.matrix_power(RING.matrix, rounds), z, 1)

    for t, count in enumerate(counts, start=1):
        gradient = count * (x - wanted)
        if name == "dsgt":
            y, last = mixed(y, 1) + gradient - last, gradient
            x = mixed(x, 1) + adamw(y, x)
        elif name == "detag":
            total = total + gradient / 2
            if t % 2 == 0:
                x = mixed(x, 2) + adamw(mixed(y, 2), x)
                y, last, total = mixed(y, 2) + total - last, total, 0
        else:
            y = y + (gradient + correction) / 4
            x = x + adamw(gradient + correction, x)
            if t % 4 == 0:
                x, correction, y = mixed(x, 2), correction + mixed(y, 2) - y, 0
    return x.mean(0)[8:]


PLAIN_ROUNDS = {"rounds": 2, "gossip_momentum": 0.0}
BY_THE_PAGES = {
    "detag": lambda x: dj.detag(x, RING, **PLAIN_ROUNDS),
    "detag_local_steps": lambda x: dj.detag(x, RING, local_steps=4, **PLAIN_ROUNDS),
    "dsgt": lambda x: dj.dsgt(x, RING, order="combine_then_adapt"),
}


@pytest.mark.slow
@pytest.mark.parametrize("n", [1, 4], ids=["adamw", "worker_adamw"])
@pytest.mark.parametrize("name", BY_THE_PAGES)
def test_they_follow_a_reference_in_float64_for_20_000_steps(name, n):
    options = {"b2": 0.95, "weight_decay": 0.01}
    optimizer = optax.adamw(0.01, **options)
    if n > 1:
        optimizer = dj.worker_adamw(0.01, num_workers=n, **options)
    expected = in_float64(name, worker_adam.worker_adamw(0.01, n, **options), 20_000)
    found = rare_rows(BY_THE_PAGES[name](optimizer), 20_000)[-1]
    np.testing.assert_allclose(found, expected, atol=1e-3)
    assert np.abs(expected).max() > 0.1  # Weight decay has left something.


@pytest.mark.slow
@pytest.mark.parametrize("name", BY_THE_PAGES)
def test_they_stay_with_short_messages(name):
    tx = CORRECTING[name](OPTIMIZERS["adamw"], wire_dtype="bfloat16")
    assert drift(tx, 20_000) < 1e-2


@pytest.mark.parametrize("name", ["detag", "detag_local_steps", "dsgt"])
def test_a_tiny_gradient_of_one_worker_moves_all(name):
    """To the others, it looks like a leftover. It must not be lost for that."""
    tx = CORRECTING[name](optax.sgd(1.0))

    def run(gradient):
        def step(carry, _):
            updates, state = tx.update(gradient, carry[1], carry[0])
            return (carry[0] + updates, state), carry[0]

        return dj.scan(step, (jnp.zeros(1), tx.init(jnp.zeros(1))), None, length=401)[1]

    gradients = np.float32([[4e-6], [0], [0], [0]])
    models = jax.vmap(run, axis_name="workers")(gradients)
    calls = 2 if name == "detag" else 1
    speed = calls * (models[:, 200] - models[:, 400]) / 200
    assert (speed > 0.2e-6).all()


def test_a_gradient_that_cancels_a_resting_correction_is_no_leftover():
    tx, params = CORRECTING["detag_local_steps"](optax.sgd(1.0)), jnp.zeros(1)
    tiny = jnp.full(1, 2.0**-20)

    def tracker_after(gradient):
        state = tx.init(params)._replace(correction=tiny, tracker=tiny)
        return tx.update(gradient, state, params)[1].tracker

    gradients = jnp.stack([-tiny, -tiny, 0 * tiny, 0 * tiny])
    trackers = jax.vmap(tracker_after, axis_name="workers")(gradients)
    np.testing.assert_array_equal(trackers, [0 * tiny, 0 * tiny, tiny, tiny])
