"""A template may lack values, and may have another `wire_dtype` than the saved run."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx, serialization

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from tests.support.layers import linear_layer
from tests.support.tiers import slow_except

ADAM = optax.adam(0.1)
PARAMS = {"kernel": jnp.ones((16, 8)), "bias": jnp.ones(8)}
SPECS = {"kernel": jax.P("fsdp"), "bias": jax.P()}


def restored(folder, state, old_workers, like, workers, **options):
    with Checkpoints(folder, old_workers) as checkpoints:
        checkpoints.save(1, *state)
    with Checkpoints(folder, workers) as checkpoints:
        return checkpoints.restore(*like, **options).state


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("count", "mesh"),
    slow_except([(2, "mesh"), (2, "abstract mesh"), (4, "mesh")], (2, "mesh")),
)
def test_a_template_without_values_says_how_arrays_are_split(count, mesh, tmp_path):
    tx = dj.sharded(dj.all_reduce_sgd(ADAM), SPECS)

    def start(workers):
        params = workers.replicate(PARAMS, specs=SPECS)
        return params, workers.spmd(tx.init)(params)

    def without_values(x):
        sharding = x.sharding
        if mesh == "abstract mesh":
            sharding = jax.NamedSharding(sharding.mesh.abstract_mesh, sharding.spec)
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

    old, workers = (dj.Workers(n, inner={"fsdp": 8 // n}) for n in (2, count))
    expected = start(workers)
    like = jax.tree.map(without_values, expected)
    found = restored(tmp_path, start(old), old, like, workers, init=tx.init)
    for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        assert x.sharding.is_equivalent_to(y.sharding, x.ndim)
        np.testing.assert_array_equal(x, y)


def all_reduce(wire_dtype):
    return dj.all_reduce_sgd(ADAM, wire_dtype=wire_dtype)


def chained(wire_dtype):
    mean = dj.average_gradients(wire_dtype=wire_dtype)
    return dj.accumulate(optax.chain(optax.zero_nans(), mean, ADAM), 2)


def threes(tree):
    return jax.tree.map(lambda x: np.full(x.shape, 3, x.dtype), tree)


def assert_continues(opt_state):
    """The optimizer has the saved values, and a residual begins at 0."""
    named = [
        (jax.tree_util.keystr(k), x) for k, x in jax.tree.leaves_with_path(opt_state)
    ]
    assert {float(x.mean()) for name, x in named if ".mu" in name} == {3}
    assert not any(x.any() for name, x in named if ".residual" in name)


SWITCHES = [(None, "int4"), ("int4", None), ("bfloat16", "int8")]
RUNS = ["same workers", "other workers", "chained", "nnx"]


@pytest.mark.each_commit
@pytest.mark.parametrize("run", slow_except(RUNS, "same workers"))
@pytest.mark.parametrize(("before", "now"), slow_except(SWITCHES, *SWITCHES[:2]))
def test_an_all_reduce_continues_with_another_wire_dtype(before, now, run, tmp_path):
    make = chained if run == "chained" else all_reduce
    counts = 2, 4 if run == "other workers" else 2
    old, workers = (dj.Workers(n, jax.devices()[:1]) for n in counts)

    def start(tx):
        if run != "nnx":
            return PARAMS, tx.init(PARAMS)
        model = linear_layer(4, 8)
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    state = threes(old.replicate(start(make(before))))
    like = workers.replicate(start(make(now)))
    found = restored(tmp_path, state, old, like, workers, init=make(now).init)
    assert_continues(found[1])


@pytest.mark.parametrize(("before", "now"), SWITCHES)
def test_so_does_one_that_flax_has_saved(before, now):
    data = serialization.to_bytes(threes(all_reduce(before).init(PARAMS)))
    saved = serialization.msgpack_restore(data)
    assert_continues(dj.checkpoints.migrate(saved, all_reduce(now).init(PARAMS)))


@pytest.mark.medium
@pytest.mark.parametrize(("before", "now"), SWITCHES[:2])
def test_local_steps_are_refused(before, now, tmp_path):
    """Only with integers does their state have the model at the period's start."""
    workers = dj.Workers(2, jax.devices()[:1])
    state, like = (
        workers.replicate(
            (PARAMS, dj.local_sgd(ADAM, period=4, wire_dtype=x).init(PARAMS))
        )
        for x in (before, now)
    )
    with pytest.raises(ValueError, match="different model or optimizer"):
        restored(tmp_path, state, workers, like, workers)
