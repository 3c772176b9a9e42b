"""A step that was written for `jax.jit` on a mesh keeps its constraints and splits."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen
from jax import P
from jax.lax import with_sharding_constraint
from jax.sharding import Mesh, NamedSharding

import decentral_jax as dj
from tests.support.tiers import slow_except

pytestmark = pytest.mark.usefixtures("standard_promotion")

WEIGHTS, BATCH = np.float32(np.random.default_rng(0).normal(0, 0.1, (2, 64, 64)))


def mesh_of(**sizes):
    return Mesh(np.reshape(jax.devices(), [*sizes.values()]), tuple(sizes))


def gradient(w, x):
    return jax.grad(lambda w: jnp.tanh(x @ w).sum())(w)


def operations(step, *args):
    return step.lower(*args).compile().cost_analysis()["flops"]


# The number of workers, the batch's mesh, and its spec
BATCHES = {
    "both axes": (2, {"workers": 2, "data": 4}, P(("workers", "data"))),
    "the inner axis": (2, {"workers": 2, "data": 4}, P("data")),
    "the mesh of the original": (2, {"data": 8}, P("data")),
    "workers that share devices": (4, {"data": 8}, P("data")),
}


@pytest.mark.parametrize("name", slow_except(BATCHES, "both axes"))
def test_a_split_batch_stays_split(name):
    count, sizes, spec = BATCHES[name]
    workers = dj.Workers(count, inner={"data": 4})
    batch = jax.device_put(BATCH, NamedSharding(mesh_of(**sizes), spec))
    step, copies = (
        workers.spmd(gradient, batch_argnames="x"),
        workers.replicate(WEIGHTS),
    )
    expected = jax.vmap(gradient, (None, 0))(WEIGHTS, BATCH.reshape(count, -1, 64))
    np.testing.assert_allclose(step(copies, batch), expected, atol=1e-5)
    assert operations(step, copies, batch) < 0.4 * operations(step, copies, BATCH)


@pytest.mark.medium
def test_a_batch_may_have_fewer_examples_than_there_are_devices():
    workers = dj.Workers(2, inner={"data": 4})
    batch = jax.device_put(np.arange(4), NamedSharding(workers.mesh, P("data")))
    step = workers.spmd(lambda x: x.sum(), batch_argnames="x")
    np.testing.assert_array_equal(step(batch), [1, 5])


# The axes of the mesh, of which "data" numbers the workers, and the batch's spec
CONSTRAINTS = {
    "no inner axis": ({"data": 8}, P("data")),
    "another dimension": ({"data": 2, "model": 4}, P("data", "model")),
    "the same dimension": ({"data": 2, "model": 4}, P(("data", "model"))),
    "unconstrained": ({"data": 2, "model": 4}, P("data", P.UNCONSTRAINED)),
}


@pytest.mark.parametrize("has_mesh", slow_except([True, False], True))
@pytest.mark.parametrize("name", slow_except(CONSTRAINTS, "the same dimension"))
def test_a_constraint_may_name_the_worker_axis(name, has_mesh):
    sizes, spec = CONSTRAINTS[name]
    mesh = mesh_of(**sizes)
    sharding = NamedSharding(mesh, spec) if has_mesh else spec

    def constrained(w, x):
        batch = jax.lax.with_sharding_constraint({"x": x, "y": [x]}, sharding)
        return gradient(w, batch["x"])

    workers = dj.Workers(mesh, axis_name="data")
    step, plain = (workers.spmd(f, batch_argnames="x") for f in (constrained, gradient))
    arguments = workers.replicate(WEIGHTS), BATCH
    np.testing.assert_allclose(step(*arguments), plain(*arguments), atol=1e-5)
    if "model" in str(spec):
        assert operations(step, *arguments) < 0.7 * operations(plain, *arguments)


@pytest.mark.parametrize("has_mesh", [True, False])
def test_a_constraint_that_was_imported_by_name_gets_a_remedy(has_mesh):
    workers = dj.Workers(8)
    sharding = workers.sharding if has_mesh else P("workers")
    with pytest.raises(ValueError, match=r"spell the call jax\.lax\.with_sharding"):
        workers.spmd(lambda x: with_sharding_constraint(x, sharding))(BATCH[:8])


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "inner", slow_except([{"data": 2}, None], {"data": 2}), ids=str
)
def test_the_attention_of_linen_may_have_annotations(inner):
    workers = dj.Workers(4, inner=inner)
    init = linen.with_partitioning(linen.initializers.normal(), ("data", None, None))
    layer = linen.DenseGeneral((2, 4), kernel_init=init, use_bias=False)
    params = layer.init(jax.random.key(0), BATCH)
    step = workers.spmd(lambda params, x: layer.apply(params, x), batch_argnames="x")
    found = workers.gather(step(workers.replicate(params), BATCH)).reshape(64, 2, 4)
    np.testing.assert_allclose(found, layer.apply(params, BATCH), atol=1e-6)
