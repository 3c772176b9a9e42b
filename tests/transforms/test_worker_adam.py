"""A worker's Adam steps as far as Adam does after an all-reduce."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from tests.reference import worker_adam

pytestmark = pytest.mark.usefixtures("standard_promotion")
RNG = np.random.default_rng(0)
GRADIENTS = RNG.standard_normal((30, 5), np.float32) + 0.3
START = RNG.standard_normal(5, np.float32)
SCHEDULE = optax.linear_schedule(0.1, 0.01, 30)
OPTIONS = [
    {},
    {"b1": 0.0, "b2": 0.9, "eps": 1e-2, "eps_root": 1e-3, "weight_decay": 0.5},
    {"nesterov": True, "weight_decay": 0.0},
]


def steps(tx, gradients, params):
    """Returns the updates of each step."""

    def step(carry, gradient):
        updates, state = tx.update(gradient, carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), updates

    return jax.lax.scan(step, (params, tx.init(params)), gradients)[1]


@pytest.mark.quick
@pytest.mark.parametrize("options", OPTIONS)
def test_it_follows_the_reference(options):
    update, x = worker_adam.worker_adamw(SCHEDULE, 8, **options), START
    found = steps(dj.worker_adamw(SCHEDULE, num_workers=8, **options), GRADIENTS, START)
    for gradient, step in zip(GRADIENTS, found, strict=True):
        expected = update(gradient, x)
        x = x + expected
        np.testing.assert_allclose(step, expected, rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize("dtype", ["float32", "complex64"])
@pytest.mark.parametrize(
    "options",
    [*OPTIONS, {"weight_decay": 1.0, "mask": [True, False]}],
)
def test_one_worker_has_optaxs_adamw(options, dtype):
    turn = np.array(1j if dtype == "complex64" else 1, dtype)
    gradients, start = [turn * GRADIENTS, GRADIENTS], [turn * START, START]
    ours = dj.worker_adamw(SCHEDULE, num_workers=1, **options)
    expected = steps(optax.adamw(SCHEDULE, **options), gradients, start)
    for found, wanted in zip(steps(ours, gradients, start), expected, strict=True):
        assert found.dtype == wanted.dtype
        np.testing.assert_allclose(found, wanted, rtol=1e-4, atol=1e-7)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [(dj.worker_adamw, optax.adamw), (dj.scale_by_worker_adam, optax.scale_by_adam)],
)
def test_it_has_optaxs_arguments_and_defaults(ours, theirs):
    def arguments(function):
        parameters = inspect.signature(function).parameters.values()
        return [(x.name, x.kind, x.default) for x in parameters]

    assert [x for x in arguments(ours) if x[0] != "num_workers"] == arguments(theirs)


@pytest.mark.parametrize("n", [2, 8, 32])
def test_the_mean_step_is_that_of_an_all_reduce(n):
    gradients = RNG.standard_normal((n, 600, 200), np.float32) + 0.05

    def mean_step(tx, gradients):
        of_worker = jax.vmap(lambda x: steps(tx, x, np.zeros(200, "float32")))
        return float(of_worker(gradients)[:, 300:].mean())

    together = mean_step(optax.scale_by_adam(), gradients.mean(0, keepdims=True))
    ours = mean_step(dj.scale_by_worker_adam(num_workers=n), gradients)
    assert ours / together == pytest.approx(1, abs=0.1)
    assert mean_step(optax.scale_by_adam(), gradients) / together < 1.1 / n**0.5


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("mu_dtype", [None, "bfloat16"])
def test_it_holds_one_more_copy_of_the_model(dtype, mu_dtype):
    params = jnp.ones(100, dtype)

    def stored(tx):
        _, state = jax.eval_shape(tx.update, params, tx.init(params), params)
        return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(state))

    ours = stored(dj.worker_adamw(0.1, mu_dtype=mu_dtype, num_workers=8))
    assert ours == stored(optax.adamw(0.1, mu_dtype=mu_dtype)) + params.nbytes


def test_a_leaf_without_a_gradient_keeps_its_moments():
    tx = dj.scale_by_worker_adam(num_workers=8)
    _, state = tx.update([START, START], tx.init([START, START]))
    updates, new = tx.update([START, None], state)
    assert updates[1] is None
    np.testing.assert_array_equal(new.smoothed[1], state.smoothed[1])


def test_hyperparameters_can_be_injected():
    make = optax.inject_hyperparams(dj.worker_adamw, static_args="num_workers")
    found = steps(make(SCHEDULE, num_workers=8), GRADIENTS, START)
    expected = steps(dj.worker_adamw(SCHEDULE, num_workers=8), GRADIENTS, START)
    np.testing.assert_allclose(found, expected, rtol=1e-3)


@pytest.mark.slow
def test_other_workers_resume_with_the_moments(tmp_path):
    def start(n):
        workers = dj.Workers(n)
        tx = dj.local_sgd(dj.worker_adamw(0.1, num_workers=n), period=2)
        return workers, tx, workers.replicate((START, tx.init(START)))

    workers, tx, (params, state) = start(4)
    _, state = workers.spmd(lambda x, state: tx.update(x, state, x))(params, state)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, params, state)
    workers, tx, fresh = start(2)
    with Checkpoints(tmp_path, workers) as checkpoints:
        _, state = checkpoints.restore(*fresh, init=tx.init).state
    smoothed = optax.tree.get(state, "smoothed")
    np.testing.assert_allclose(smoothed, [0.4 * START] * 2, rtol=1e-5)
