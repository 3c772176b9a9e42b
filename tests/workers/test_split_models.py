"""A model that is split over a worker's devices stays split, and trains as a whole."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from benchmarks.support.master_weights import with_master_weights
from benchmarks.support.recommended import CALLS, Job
from decentral_jax.transforms._ordering import _joint_balancing
from decentral_jax.transforms._ordering._ordering import ordering_state
from tests.support.tiers import slow_except

pytestmark = pytest.mark.usefixtures("standard_promotion")

# Two leaves have one shape, and are split differently.
SHAPES = {"rows": (8, 8), "columns": (8, 8), "stack": (2, 4, 6), "whole": (5,)}
SPLIT = {"rows": 0, "columns": 1, "stack": 1}
SPECS = {k: P(*[None] * SPLIT[k], "fsdp") if k in SPLIT else P() for k in SHAPES}


def random_tree(seed, *leading, dtype=jnp.bfloat16):
    rng = np.random.default_rng(seed)
    return {k: rng.normal(size=leading + x).astype(dtype) for k, x in SHAPES.items()}


ADAMW = optax.adamw(1e-3, mu_dtype="float32")
SOME = {name: name != "rows" for name in SHAPES}
INITS = {
    "mu_dtype": ADAMW.init,
    "master weights": with_master_weights(ADAMW).init,
    "accumulate": dj.accumulate(dj.sharded(dj.all_reduce_sgd(ADAMW), SPECS), 2).init,
    "masked": optax.masked(ADAMW, SOME).init,
    "partition": optax.partition(
        {True: ADAMW, False: optax.sgd(0.1, 0.9, accumulator_dtype="float32")}, SOME
    ).init,
    "injected": optax.inject_hyperparams(dj.worker_adamw, ["num_workers"])(
        1e-3, num_workers=4
    ).init,
    "integers": lambda x: {"codes": optax.tree.zeros_like(x, jnp.int8)},
    "TrainState": lambda x: TrainState.create(apply_fn=None, params=x, tx=ADAMW),
    "nnx": lambda x: nnx.Optimizer(
        nnx.Dict(jax.tree.map(nnx.Param, x)), ADAMW, wrt=nnx.Param
    ),
}


def assert_split_like_params(state):
    found = 0
    for path, x in jax.tree.leaves_with_path(state):
        for name in SPLIT.keys() & {getattr(key, "key", None) for key in path}:
            part = [1, *SHAPES[name]]
            part[1 + SPLIT[name]] //= 2
            assert list(x.addressable_shards[0].data.shape) == part, path
            found += 1
    assert found


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "explicit", [False, pytest.param(True, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(
    "name", slow_except(INITS, "mu_dtype", "master weights", "nnx")
)
def test_a_state_is_split_like_its_parameter(name, explicit):
    workers = dj.Workers(4, inner={"fsdp": 2}, explicit=explicit)
    params = workers.replicate(random_tree(0), specs=SPECS)
    assert_split_like_params(workers.spmd(INITS[name])(params))


@pytest.mark.slow
def test_a_state_that_was_saved_whole_opens_split(tmp_path):
    workers, init = dj.Workers(4, inner={"fsdp": 2}), INITS["master weights"]
    model = workers.replicate(random_tree(0), specs=SPECS)
    whole = workers.replicate(init(random_tree(0)))
    with dj.checkpoints.Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, model, whole)
    like = workers.spmd(init)(workers.replicate(random_tree(1), specs=SPECS))
    with dj.checkpoints.Checkpoints(tmp_path, workers) as checkpoints:
        _, restored = checkpoints.restore(model, like).state
    assert_split_like_params(restored)
    jax.tree.map(np.testing.assert_array_equal, restored, whole)


def trained(tx, workers, params, gradients, specs=None):
    """Returns the parameters and the state after a step with each of the gradients."""

    def step(params, state, grads):
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    params = workers.replicate(params, specs=specs)
    state, step = workers.spmd(tx.init)(params), workers.spmd(step)
    for grads in gradients:
        params, state = step(params, state, grads)
    return jax.device_get((params, state))


def part_of(tree, device):
    def part(name, x):
        if name not in SPLIT:
            return x
        return np.split(x, 2, SPLIT[name] - len(SHAPES[name]))[device]

    return {name: part(name, x) for name, x in tree.items()}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["pmean", "DEF-A", "D-GraB", "master"])
def test_with_master_weights_it_equals_the_whole_model(name, monkeypatch):
    # On CPUs, JAX 0.10 aborts at its own `pmean` of bfloat16 in a split model.
    monkeypatch.setattr(jax.lax, "pmean", dj.average)
    call, job = CALLS[name], Job(4, has_masters=True)
    split = dj.Workers(call.shape(job), inner={"fsdp": 2})
    leading = split.shape + (2,) * (call.microbatches > 1)
    # Short steps from a small model, so that bfloat16 shows them.
    params = jax.tree.map(lambda x: x / 256, random_tree(0))
    gradients = [random_tree(seed, *leading) for seed in range(1, 9)]
    if name == "DEF-A":  # The reference sees only parts, so nothing must be clipped.
        gradients = jax.tree.map(lambda x: x / 64, gradients)
    tx = call.make(job._replace(specs=SPECS))
    found, _ = trained(tx, split, params, gradients, SPECS)
    whole = functools.partial(trained, call.make(job), dj.Workers(call.shape(job)))
    if name == "DEF-A":  # Each device sends a block of its own part.
        pairs = []
        for device in range(2):
            part = functools.partial(part_of, device=device)
            pairs.append((part(found), whole(part(params), map(part, gradients))[0]))
    else:
        pairs = [(found, whole(params, gradients)[0])]
    found, expected = optax.tree.cast([*zip(*pairs, strict=True)], "float32")
    moved = optax.tree.sub(expected[0]["whole"], params["whole"].astype("float32"))
    assert np.abs(moved).max() > 2e-4
    # A few roundings of bfloat16.
    close = functools.partial(np.testing.assert_allclose, rtol=0.02, atol=3e-5)
    jax.tree.map(close, found, expected)


ORDERS = {
    "d_grab": lambda n: dj.d_grab(12, n),
    "odd batches": lambda n: dj.d_grab(12, n, odd_batches=True),
    "gathered": lambda n: dj.d_grab(12, n, gathered=True),
    "grab": lambda n: dj.grab(12),
    "kernel_halving": lambda n: dj.kernel_halving(12, n, epochs=2),
}


def orders_of(order, workers, dtype, batch=4, specs=None):
    """Returns the orders after two epochs, and the parameters."""
    tx = optax.chain(order, optax.sgd(1 / 64))
    gradients = [
        random_tree(seed, workers.num_workers, batch, dtype=dtype)
        for seed in range(24 // batch)
    ]
    for grads in gradients:  # This leaf would decide if it counted once per device.
        grads["whole"] *= 4
    if specs:
        tx = dj.sharded(tx, specs)
    params, state = trained(tx, workers, random_tree(0, dtype=dtype), gradients, specs)
    return ordering_state(state).order, optax.tree.cast(params, "float32")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "dtype", "n"),
    [
        ("d_grab", jnp.bfloat16, 8),
        ("odd batches", np.float32, 4),
        ("gathered", np.float32, 8),
        ("grab", np.float32, 4),
        ("kernel_halving", jnp.bfloat16, 4),
    ],
)
def test_the_orders_are_those_of_the_whole_model(name, dtype, n):
    setting = dtype, 3 if name == "odd batches" else 4
    whole = dj.Workers(n, jax.devices()[:4])
    expected, params = orders_of(ORDERS[name](n), whole, *setting)
    split = dj.Workers(n, inner={"fsdp": 2})
    found, split_params = orders_of(ORDERS[name](n), split, *setting, SPECS)
    np.testing.assert_array_equal(found, expected)
    assert len(np.unique(found, axis=0)) == n
    tolerance = 2 * float(jnp.finfo(dtype).eps)
    close = functools.partial(
        np.testing.assert_allclose, atol=tolerance, rtol=tolerance
    )
    jax.tree.map(close, split_params, params)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"sketch": 3}], ids=str)
def test_each_device_keeps_its_own_short_sum(options):
    workers, specs = dj.Workers(4, inner={"fsdp": 2}), P("fsdp")
    tx = dj.sharded(dj.d_grab(8, 4, **options), specs)
    gradients = np.random.default_rng(0).normal(size=(1, 4, 2, 2)).astype("f4")
    _, state = trained(tx, workers, np.zeros(2, "f4"), gradients, specs)
    first, second = np.split(state.balance.running, 2, 1)
    assert (first != second).any()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["d_grab", "kernel_halving"])
def test_many_pairs_are_balanced_in_blocks(name, monkeypatch):
    setting = ORDERS[name](8), dj.Workers(8, jax.devices()[:4]), np.float32
    expected, _ = orders_of(*setting)
    monkeypatch.setattr(_joint_balancing, "MOST_AT_ONCE", 7)  # 16 pairs in blocks of 6
    np.testing.assert_array_equal(orders_of(*setting)[0], expected)
