"""States integrated over many steps keep their invariants in half precision.

`python -m experiments.quality.precision` measures the same over 1e5 steps and several
seeds.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from experiments.quality import precision
from experiments.quality.precision import BLOCK, RING, TRACE

pytestmark = pytest.mark.slow

STEPS, SEEDS = 4000, 2
distance = functools.partial(precision.distances, steps=STEPS, seeds=SEEDS)
BASELINE = "all_reduce_sgd"


@functools.cache
def measured(name, dtype):
    with jax.numpy_dtype_promotion("standard"):
        return distance(name, jnp.dtype(dtype)).mean()


@pytest.mark.parametrize("name", ["detag", "send_less"])
def test_half_precision_costs_no_more_than_rounding_the_parameters(name):
    """Bound: twice the distance in float32, plus that of all-reduce in bfloat16."""
    rounding = measured(BASELINE, "bfloat16")
    allowed = 2 * measured(name, "float32") + rounding
    assert measured(name, "bfloat16") <= allowed


def test_d2_in_float32_follows_float64(x64):
    """D2 integrates its correction over all steps; its sum over workers stays 0."""
    with jax.numpy_dtype_promotion("standard"):
        wide = distance("d2", jnp.dtype(jnp.float64)).mean()
        narrow = distance("d2", jnp.dtype(jnp.float32)).mean()
    assert narrow <= 10 * wide


@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        ("detag", "bfloat16"),
        ("detag, as published", "float32"),
        ("d2", "float32"),
        ("detached_sgd", "bfloat16"),
        ("sgp, unbalanced", "bfloat16"),
    ],
)
def test_invariants_hold_to_rounding_after_many_steps(name, dtype):
    """The equalities that docstrings state hold to a few float32 roundings.

    D2 exchanges only differences, so its rounding error vanishes together with them.
    """
    with jax.numpy_dtype_promotion("standard"):
        error = precision.invariant(name, jnp.dtype(dtype), STEPS)
    assert error < (1 if name == "d2" else 50) * np.finfo(np.float32).eps


SMALL = 1e-3
SMALL_STEPS = {
    "def_sgd": lambda: dj.detached_sgd(SMALL, BLOCK, detach=0.3, variant="DEF-A"),
    "ef_sgd, period 4": lambda: dj.ef_sgd(SMALL, BLOCK, period=4),
    "average_parameters": lambda: optax.chain(
        optax.sgd(SMALL), dj.average_parameters(period=1, outer=optax.sgd(1.0))
    ),
    "apam": lambda: dj.apam(SMALL / 5, TRACE),
}


def fraction_covered(tx, dtype):
    """Fraction of the distance from 0.5 to the mean optimum that the model covers."""
    targets = np.float32(np.linspace(0.9, 1.1, 8)[:, None] * np.ones(5))
    step = jax.vmap(functools.partial(one_step, tx), axis_name="workers")
    params = jnp.full((8, 5), 0.5, dtype)
    carry = params, jax.vmap(tx.init)(params)
    steps = jax.jit(
        lambda carry: jax.lax.scan(
            lambda carry, _: (step(*carry, targets), None), carry, length=STEPS
        )[0]
    )
    params, state = steps(carry)
    model = jax.vmap(dj.eval_params, axis_name="workers")(state, params)
    return float((np.asarray(model, np.float32).mean() - 0.5) / 0.5)


def one_step(tx, params, state, target):
    gradient = (params.astype(jnp.float32) - target).astype(params.dtype)
    updates, state = tx.update(gradient, state, params)
    return optax.apply_updates(params, updates), state


@pytest.mark.parametrize("name", SMALL_STEPS)
@pytest.mark.usefixtures("standard_promotion")
def test_small_steps_accumulate(name):
    """With all-reduce SGD, rounding to bfloat16 parameters loses every such step."""
    assert fraction_covered(dj.all_reduce_sgd(SMALL), jnp.bfloat16) == 0
    narrow, wide = (
        fraction_covered(SMALL_STEPS[name](), x) for x in (jnp.bfloat16, jnp.float32)
    )
    assert wide > 0.8
    np.testing.assert_allclose(narrow, wide, atol=0.02)


@pytest.mark.parametrize("detach", [0.0, 0.3])
def test_unsent_entries_accumulate(detach):
    """The compressor sends one large entry; the small ones stay in the residual."""
    tx = dj.error_feedback(dj.compression.top_k(k=1), detach=detach)
    update = jnp.array([[1000.0, 1.0, 1.0]] * 8, jnp.bfloat16)

    def body(state, _):
        _, state = jax.vmap(tx.update, axis_name="workers")(update, state, update)
        return state, None

    state, _ = jax.lax.scan(body, jax.vmap(tx.init)(update), length=900)
    np.testing.assert_array_equal(np.asarray(state.residual)[:, 1:], 900)


def test_a_worker_without_staleness_follows_the_master():
    """Its own parameters in bfloat16 are too coarse to add single steps to them."""
    tx = dj.asynchronous(optax.sgd(SMALL), dj.traces.round_robin(1, 4000))

    def step(carry, _):
        params, state = carry
        updates, state = jax.vmap(tx.update, axis_name="workers")(params, state, params)
        return (optax.apply_updates(params, updates), state), None

    start = jnp.ones(1, jnp.bfloat16)
    (params, state), _ = jax.lax.scan(
        step, (start, jax.vmap(tx.init)(start)), None, 4000
    )
    np.testing.assert_allclose(state.master, (1 - SMALL) ** 4000, rtol=0.05)
    np.testing.assert_allclose(params.astype(jnp.float32), state.master, rtol=0.01)


def test_moments_accumulate():
    """For a constant gradient, the moments approach its powers."""
    tx, steps = dj.amsgrad(0.1, b2=0.999), 4000
    gradient = jnp.full(3, 1.5, jnp.bfloat16)
    state = jax.lax.scan(
        lambda state, _: (tx.update(gradient, state, gradient)[1], None),
        tx.init(gradient),
        length=steps,
    )[0][0]
    np.testing.assert_allclose(state.mean, 1.5, rtol=1e-3)
    for square in (state.square, state.largest):
        np.testing.assert_allclose(square, 2.25 * (1 - 0.999**steps), rtol=1e-3)


@pytest.mark.parametrize("name", ["detag", "defacto"])
def test_long_phases_accumulate(name):
    """A phase's mean gradient is accurate, although each gradient adds little."""
    rounds = 1000
    options = {"as_published": True} if name == "detag" else {}
    tx = getattr(dj, name)(0.1, RING, rounds=rounds, **options)
    ones = jnp.ones((8, 3), jnp.bfloat16)

    def body(state, _):
        _, state = jax.vmap(tx.update, axis_name="workers")(ones, state, ones)
        return state, None

    state, _ = jax.lax.scan(body, jax.vmap(tx.init)(ones), length=rounds)
    mean = state.previous if name == "detag" else state.average
    np.testing.assert_allclose(mean, 1, rtol=1e-3)
