"""An optimizer's own model moves along with the parameters."""

import contextlib

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from benchmarks.support.master_weights import with_master_weights
from decentral_jax.transforms._interpreters._master_weights import (
    with_following_masters,
)
from tests.support.optax_optimizers import (
    MOVING_AVERAGE,
    OPTIMIZERS,
    initial_params,
    take_step,
)

pytestmark = pytest.mark.usefixtures("standard_promotion")

MASTER = with_master_weights(optax.sgd(0.01))
ALGORITHMS = {
    "send_less": lambda tx: dj.send_less(tx, ratio=30, num_steps=100),
    "local_sgd": lambda tx: dj.local_sgd(tx, period=2),
    "d_psgd": lambda tx: dj.d_psgd(tx, dj.topology.ring(4)),
}


def step(tx, params, state, grads):
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state


@pytest.mark.slow
def test_master_weights_follow_a_move_and_keep_their_further_digits():
    tx, params = dj.follow_exchanges(MASTER), jnp.ones(2, "bfloat16")
    grads = jnp.full(2, 0.125, "bfloat16")
    params, state = step(tx, params, tx.init(params), grads)
    assert (params == 1).all()  # the step is lost in bfloat16
    params, state = step(tx, params + jnp.array([2, 0], "bfloat16"), state, grads)
    np.testing.assert_array_equal(params.astype("float32"), [3, 1 - 2**-8])
    master = state.following_state["master"]
    np.testing.assert_allclose(master, [2.9975, 0.9975], rtol=1e-6)


# The usual optimizer, and those whose steps depend on earlier parameters
FOLLOWED = [
    "adamw",
    "scale_by_distance_over_gradients",
    "contrib.cocob",
    "contrib.dog",
    "contrib.madgrad",
    "contrib.mechanize",
    "contrib.prodigy",
    "contrib.sam",
    "contrib.schedule_free_adamw",
]


@pytest.mark.slow
@pytest.mark.parametrize("name", FOLLOWED)
def test_a_state_from_other_parameters_acts_like_a_new_one(name):
    """So a job can join late. Without a move, the wrapper changes nothing."""
    bare = OPTIMIZERS[name]()
    following, start = dj.follow_exchanges(bare), initial_params(name)

    def train(tx, state):
        params = start
        for _ in range(2):
            params, state = take_step(name, tx, params, state, 0.5)
        return params

    other = jax.tree.map(lambda x: 2 * x + 1, start)
    found = jax.jit(lambda: train(following, following.init(other)))()
    expected = jax.jit(lambda: train(bare, bare.init(start)))()
    chex.assert_trees_all_close(found, expected, rtol=1e-4, atol=1e-6)


@pytest.mark.slow
def test_a_schedule_free_optimizer_does_not_return_to_its_first_parameters():
    tx = dj.follow_exchanges(optax.contrib.schedule_free_sgd(0.1))
    params, state = step(tx, jnp.full(2, 5.0), tx.init(jnp.zeros(2)), jnp.ones(2))
    np.testing.assert_allclose(params, 4.9, rtol=1e-6)
    evaluate = jax.vmap(lambda _: dj.eval_params(state, params), axis_name="workers")
    np.testing.assert_allclose(evaluate(jnp.zeros(1)), 4.9, rtol=1e-6)


def trained(tx, dtype="float32", steps=21):
    """Returns the models of four workers with different data."""

    def worker(target):
        def one(carry, _):
            grads = jax.tree.map(lambda x: x - target, carry[0])
            return step(tx, *carry, optax.tree.cast(grads, dtype)), None

        start = {"a": jnp.ones(16, dtype), "b": jnp.ones(16, dtype)}
        return jax.lax.scan(one, (start, tx.init(start)), length=steps)[0][0]

    models = jax.jit(jax.vmap(worker, axis_name="workers"))(jnp.array([-4.0, 0, 2, 8]))
    return optax.tree.cast(models, "float32")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["send_less", "d_psgd"])
def test_master_weights_change_no_step_in_float32(name):
    make, adamw = ALGORITHMS[name], optax.adamw(0.01)
    found, expected = trained(make(with_master_weights(adamw))), trained(make(adamw))
    chex.assert_trees_all_close(found, expected, atol=2e-4)


WRAPPERS = {
    "guarded": lambda tx: optax.apply_if_finite(tx, 3),
    "flattened": optax.flatten,
    "masked": lambda tx: optax.partition(
        {"a": tx, "b": optax.sgd(0.1)}, {k: k for k in "ab"}
    ),
    "following": dj.follow_exchanges,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WRAPPERS)
def test_master_weights_are_found_inside_a_wrapper(name):
    # Its other copy of the parameters must stay where it is.
    free, make = optax.contrib.schedule_free_sgd(0.05), ALGORITHMS["local_sgd"]
    found = trained(make(WRAPPERS[name](with_master_weights(free))))
    chex.assert_trees_all_close(found, trained(make(WRAPPERS[name](free))), atol=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_master_weights_keep_their_further_digits_through_exchanges(dtype):
    optimizer = with_master_weights(optax.sgd(1e-4))
    found, expected = (
        trained(dj.local_sgd(x, period=200), dtype, steps=2000)["a"]
        for x in (optimizer, dj.follow_exchanges(optimizer))
    )
    np.testing.assert_allclose(found, expected, atol=float(jnp.finfo(dtype).eps))
    np.testing.assert_allclose(found, 1.5 - 0.5 * (1 - 1e-4) ** 2000, atol=0.02)


@pytest.mark.each_commit
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_master_weights_of_any_size_stay_without_a_move(dtype):
    """Below 6e-5, the numbers of float16 are subnormal."""
    digits = np.random.default_rng(0).uniform(-2, 2, (44, 16))
    master = jnp.asarray(np.ldexp(digits, np.arange(-30, 14)[:, None]), "float32")
    params = master.astype(dtype)
    tx = with_following_masters(
        optax.with_extra_args_support(with_master_weights(optax.sgd(0.1)))
    )
    state = tx.init(params) | {"master": master}
    _, state = jax.jit(tx.update)(jnp.zeros_like(params), state, params)
    np.testing.assert_array_equal(state["master"], master)


@pytest.mark.medium
def test_rounded_steps_do_not_hold_master_weights_at_a_tie():
    rounding = optax.stateless(lambda steps, _: optax.tree.cast(steps, "bfloat16"))
    optimizer = optax.chain(with_master_weights(optax.sgd(1.0)), rounding)
    tx = dj.local_sgd(optimizer, period=10**6)

    def worker(_):
        def one(carry, _):
            return step(tx, *carry, jnp.full(1, -(2.0**-19), "bfloat16")), None

        start = jnp.ones(1, "bfloat16")
        return jax.lax.scan(one, (start, tx.init(start)), length=2**13)[0][0]

    found = jax.vmap(worker, axis_name="workers")(jnp.zeros(2))
    np.testing.assert_array_equal(found.astype("float32"), 1 + 2**-6)


@pytest.mark.medium
def test_a_model_that_is_no_plain_copy_is_refused_and_the_remedy_works():
    def update(grads, doubled, params):
        doubled = optax.tree.add_scale(doubled, -0.02, grads)
        return optax.tree.sub(optax.tree.scale(0.5, doubled), params), doubled

    optimizer = optax.GradientTransformation(lambda x: optax.tree.scale(2, x), update)
    make = ALGORITHMS["local_sgd"]
    with pytest.raises(ValueError, match=r"pass dj\.follow_exchanges"):
        trained(make(optimizer))
    found = trained(make(dj.follow_exchanges(optimizer)))
    chex.assert_trees_all_close(found, trained(make(0.01)), atol=1e-5)


def test_an_optimizer_may_overwrite_parameters_with_their_gradients():
    """As the scales of fp8 layers need it."""
    kinds = {"a": optax.stateless(optax.tree.sub), "b": optax.adam(0.1)}
    tx = ALGORITHMS["local_sgd"](optax.partition(kinds, {k: k for k in "ab"}))
    np.testing.assert_array_equal(trained(tx, steps=1)["a"][:, 0], [5, 1, -1, -7])


PRUNING = optax.stateless(lambda steps, params: jnp.where(steps > 0, steps, -params))
# Optimizers, and whether their steps undo an exchange.
UNDOES = {
    "master weights": (MASTER, True),
    "guarded": (optax.apply_if_finite(MASTER, 3), True),
    "flattened": (optax.flatten(MASTER), True),
    "following": (dj.follow_exchanges(MASTER), False),
    "moving average": (optax.chain(optax.adam(0.1), MOVING_AVERAGE), False),
    "pruning": (optax.chain(optax.adam(-0.1), PRUNING), False),
    "schedule-free": (optax.contrib.schedule_free_adamw(0.1, warmup_steps=100), False),
}


@pytest.mark.parametrize("name", UNDOES)
def test_a_trial_finds_steps_that_undo_exchanges(name):
    optimizer, undoes = UNDOES[name]
    params = jnp.ones((8, 4))
    refusal = pytest.raises(AssertionError, match=r"pass dj\.follow_exchanges")
    with refusal if undoes else contextlib.nullcontext():
        dj.testing.check_optimizer(optimizer, params)


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_no_optimizer_of_optax_is_taken_for_master_weights(name):
    bare, params = (
        optax.with_extra_args_support(OPTIMIZERS[name]()),
        initial_params(name),
    )

    def program(tx):
        return jax.make_jaxpr(lambda x: take_step(name, tx, x, bare.init(x), 0.5))(
            params
        )

    assert len(program(with_following_masters(bare)).eqns) == len(program(bare).eqns)


@pytest.mark.medium
def test_an_optimizer_that_accumulates_follows_a_move():
    scaling = optax.GradientTransformationExtraArgs(
        optax.init_empty_state, lambda x, state, params, factor: (factor * x, state)
    )
    tx = dj.follow_exchanges(optax.MultiSteps(optax.chain(scaling, MASTER), 2))
    params = jnp.ones(2)
    state = tx.init(params)
    for _ in range(2):
        params += 5
        updates, state = jax.jit(tx.update)(jnp.ones(2), state, params, factor=3.0)
        params += updates
    np.testing.assert_allclose(params, 11 - 0.03, rtol=1e-6)
