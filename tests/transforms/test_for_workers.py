"""`for_workers` alone: its equations, and what it makes of an optimizer's program."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from benchmarks.support.master_weights import with_master_weights
from tests.reference import for_workers as reference
from tests.support.compressors import normal
from tests.support.optax_optimizers import (
    MOVING_AVERAGE,
    OPTIMIZERS,
    initial_params,
    take_step,
)
from tests.support.tiers import slow_except

pytestmark = pytest.mark.usefixtures("standard_promotion")

N, STEPS, SHAPE = 8, 12, (2, 3)
START, GRADS = normal(SHAPE), normal((STEPS, *SHAPE), seed=1)
DECAY = optax.add_decayed_weights(0.5)
wrapped = functools.partial(dj.for_workers, num_workers=N)


def trained(tx, params=START, grads=GRADS):
    """Returns the last parameters and state."""

    def step(carry, grads):
        params, state = carry
        updates, state = tx.update(grads, state, params)
        return (optax.apply_updates(params, updates), state), None

    return jax.jit(lambda x: lax.scan(step, (x, tx.init(x)), grads)[0])(params)


# Optimizers, their references, and whether they keep only signs.
REFERENCES = {
    "adamw": (optax.adamw(0.1, weight_decay=0.5), reference.adamw, False),
    "lion": (optax.lion(0.1, weight_decay=0.5), reference.lion, True),
    "lion with master weights": (
        with_master_weights(optax.lion(0.1, weight_decay=0.5)),
        reference.lion,
        True,
    ),
    "guarded lion": (
        optax.apply_if_finite(optax.lion(0.1, weight_decay=0.5), 3),
        reference.lion,
        True,
    ),
    "injected adamw": (
        optax.inject_hyperparams(optax.adamw)(0.1, weight_decay=0.5),
        reference.adamw,
        False,
    ),
}


@pytest.mark.each_commit
@pytest.mark.parametrize("name", slow_except(REFERENCES, "adamw", "lion"))
def test_equals_the_reference(name):
    optimizer, make, keeps_only_signs = REFERENCES[name]
    update = reference.for_workers(make(0.1, weight_decay=0.5), N, keeps_only_signs)
    expected = functools.reduce(lambda x, g: x + update(g, x), np.float64(GRADS), START)
    np.testing.assert_allclose(trained(wrapped(optimizer))[0], expected, atol=2e-5)
    assert np.abs(trained(optimizer)[0] - expected).max() > 0.01


@pytest.mark.medium
@pytest.mark.parametrize("name", ["for_workers", "worker_adamw"])
def test_a_correction_inside_is_switched_off(name):
    adamw = optax.adamw(0.1)
    inner = {
        "for_workers": wrapped(adamw),
        "worker_adamw": dj.worker_adamw(0.1, num_workers=N),
    }[name]
    found, expected = trained(wrapped(inner))[0], trained(wrapped(adamw))[0]
    np.testing.assert_allclose(found, expected, atol=1e-5)


# It never clips. Without it, SGD would be linear, and get no gains at all.
CLIPPED_SGD = optax.chain(optax.clip(1e6), optax.sgd(0.1))


@pytest.mark.medium
def test_a_linear_optimizer_runs_as_it_is_with_any_penalty():
    penalty = optax.stateless(lambda g, p: g + jnp.sign(p))
    sgd = optax.apply_if_finite(optax.chain(penalty, optax.sgd(0.1, 0.5)), 3)
    np.testing.assert_array_equal(trained(wrapped(sgd))[0], trained(sgd)[0])


def barrier(g, p):
    g, p = lax.optimization_barrier((g, p))
    return g + 0.5 * p


MASK = np.float32([1, 0, 2])
# Functions of the gradient and the parameters that add a decay.
DECAYS = {
    "sum": lambda g, p: g + 0.5 * p,
    "no factor": lambda g, p: g + p,
    "difference": lambda g, p: g - p / -2,
    "factor per entry": lambda g, p: g + MASK * p,
    "choice of entries": lambda g, p: g + jnp.where(MASK > 0, 0.5 * p, 0),
    "cautious": lambda g, p: g + jnp.where(g * p > 0, 0.5 * p, 0),
    "by the norm": lambda g, p: g + p / jnp.sqrt(jnp.sum(p**2)),
    "barrier": barrier,
    "nan_to_num": lambda g, p: jnp.nan_to_num(g) + 0.5 * p,
    "loop": lambda g, p: lax.map(lambda x: x[0] + 0.5 * x[1], (g, p)),
    "branch": lambda g, p: lax.cond(p[0, 0] > 0, lambda: g, lambda: -g) + 0.5 * p,
}


@pytest.mark.each_commit
@pytest.mark.parametrize("name", slow_except(DECAYS, "sum", "branch"))
def test_plain_sgd_keeps_its_steps_with_each_spelling_of_a_decay(name):
    sgd = optax.chain(optax.clip(1e6), optax.stateless(DECAYS[name]), optax.sgd(0.1))
    np.testing.assert_allclose(trained(wrapped(sgd))[0], trained(sgd)[0], atol=1e-5)


# Each of these terms would grow by the gain.
PENALTIES = {
    "L1": lambda g, p: g + 0.5 * jnp.sign(p),
    "elastic net": lambda g, p: g + (0.5 * p + 0.5 * jnp.sign(p)),
    "cube": lambda g, p: g + 0.1 * p**3,
    "distance from constant weights": lambda g, p: g + 0.5 * (p - START),
    "noise": lambda g, p: g + jax.random.normal(jax.random.key(0), SHAPE),
}


@pytest.mark.parametrize("name", slow_except(PENALTIES, "L1"))
def test_another_penalty_is_refused_and_the_remedy_works(name):
    penalty, sgd = optax.stateless(PENALTIES[name]), CLIPPED_SGD
    with pytest.raises(ValueError, match="wrap only the part that takes the step"):
        trained(wrapped(optax.chain(penalty, sgd)))
    found, expected = (trained(optax.chain(penalty, x))[0] for x in (wrapped(sgd), sgd))
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.medium
def test_a_decay_toward_a_copy_of_the_start_keeps_its_strength_and_that_copy():
    def pull(grads, start, params):
        return grads + 0.5 * (params - start), start

    sgd = optax.chain(optax.GradientTransformation(jnp.copy, pull), CLIPPED_SGD)
    params, state = trained(wrapped(sgd))
    np.testing.assert_allclose(params, trained(sgd)[0], atol=1e-5)
    np.testing.assert_array_equal(state.inner_state[0], START)


LAMB = optax.lamb(0.1, weight_decay=0.1)
# Functions that put an optimizer into a program which the wrapper cannot follow.
AROUND = {
    "a guard around a norm and a decay": lambda x: optax.apply_if_finite(x, 3),
    "sam": lambda x: optax.contrib.sam(x, optax.sgd(0.1), opaque_mode=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", AROUND)
def test_some_wrappers_must_stand_outside(name):
    extra_args = {"grad_fn": lambda x, _: jnp.tanh(x)} if name == "sam" else {}

    def first_step(tx):
        return tx.update(GRADS[0], tx.init(START), START, **extra_args)[0]

    with pytest.raises(ValueError, match="wrap only the part that takes the step"):
        jax.jit(first_step, static_argnums=0)(wrapped(AROUND[name](LAMB)))
    found, expected = (first_step(AROUND[name](x)) for x in (wrapped(LAMB), LAMB))
    np.testing.assert_allclose(found, expected, rtol=1e-5)  # The first gains are 1.


@pytest.mark.medium
def test_a_record_of_the_parameters_is_true():
    def record(updates, state, params):
        return updates, (jnp.linalg.norm(params), params)

    recording = optax.GradientTransformation(
        lambda x: (jnp.zeros([]), jnp.zeros_like(x)), record
    )
    sgd = optax.chain(DECAY, CLIPPED_SGD, recording, MOVING_AVERAGE)
    found, expected = trained(wrapped(sgd))[1].inner_state, trained(sgd)[1]
    chex.assert_trees_all_close(found, expected, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_guard_skips_nan_and_the_gains_survive(dtype):
    """Both of the guard's branches must keep the momentum in half precision."""
    tx = wrapped(optax.apply_if_finite(optax.adam(0.1, mu_dtype="bfloat16"), 3))
    grads = jnp.asarray(GRADS, dtype).at[3, 0, 0].set(jnp.nan)
    params, state = trained(tx, START.astype(dtype), grads)
    assert state.inner_state.total_notfinite == 1
    chex.assert_tree_all_finite((params, state))
    assert (state.own_squares > 2 * state.smoothed_squares).any()


@pytest.mark.slow
def test_tiny_gradients_have_a_derivative():
    tx = wrapped(optax.chain(optax.clip(1e6), optax.sgd(1.0)))
    derivative = jax.grad(lambda x: trained(tx, grads=x * GRADS)[0].sum())
    for scale in 0.0, 1e-12:
        np.testing.assert_allclose(derivative(scale), -GRADS.sum(), rtol=1e-4)


@pytest.mark.medium
def test_a_leaf_without_a_gradient_stays():
    """Equinox passes None for it."""
    tx, params = wrapped(CLIPPED_SGD), {"trained": START, "frozen": START}
    grads = {"trained": GRADS[0], "frozen": None}
    updates, state = tx.update(grads, tx.init(params), params)
    assert updates["frozen"] is None
    np.testing.assert_allclose(updates["trained"], -0.1 * GRADS[0], rtol=1e-6)
    chex.assert_trees_all_equal_structs(state, tx.init(params))


@pytest.mark.parametrize("step", [0, 1, 60])
@pytest.mark.parametrize("size", [100, 1e8])
def test_the_gains_forget_a_spike(step, size):
    """These gradients have little noise, so Adam's steps need no gain."""
    grads = 1 + 0.1 * normal((200, *SHAPE))
    grads[step] *= size
    state = trained(wrapped(optax.chain(optax.clip(2), optax.adam(0.1))), grads=grads)[
        1
    ]
    assert (state.own_squares < 1.2 * state.smoothed_squares).all()


# They take gradients of examples, or parameters of their own kind.
OTHER_INPUTS = "lookahead", "private", "dpsgd"
# They bound or try out the new parameters, or read their distance from earlier ones.
REFUSED = "nonnegative", "lbfgs", "linesearch", "mechanize", "prodigy", "cocob"
REFUSED += "dog", "dowg", "distance_over_gradients"
# The examples of these have an average before Adam.
REFUSED += ("chain",)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [x for x in OPTIMIZERS if not any(word in x for word in OTHER_INPUTS)]
)
def test_it_takes_the_optimizers_of_optax(name):
    tx, params = wrapped(OPTIMIZERS[name]()), initial_params(name)
    step = functools.partial(take_step, name, tx, params, target=0.5)
    state = tx.init(params)
    if any(word in name for word in REFUSED):
        with pytest.raises(ValueError, match=r"wrap only the part|to dj\.detag"):
            jax.eval_shape(step, state)
    else:
        _, new = jax.eval_shape(step, state)
        chex.assert_trees_all_equal_shapes_and_dtypes(new, state)
