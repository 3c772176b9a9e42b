"""Clipping takes the norm of a worker's whole model, or says that it does not."""

import chex
import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj

pytestmark = pytest.mark.usefixtures("standard_promotion")
RNG = np.random.default_rng(0)
GRADS = [
    RNG.standard_normal(shape, np.float32) for shape in ((2, 4, 6), (2, 6), (2, 3))
]
ROWS = jax.P("workers", None, "model"), jax.P("workers", "model")
ALGORITHMS = {
    "all_reduce_sgd": dj.all_reduce_sgd,
    "detag": lambda x: dj.detag(x, dj.topology.path(2), wire_dtype="float32"),
    "detag, local steps": lambda x: dj.detag(x, dj.topology.path(2), local_steps=2),
    "asynchronous": lambda x: dj.asynchronous(x, dj.traces.round_robin(2, 4)),
}


def first_update(tx, grads):
    return tx.update(grads, tx.init(grads), grads)[0]


def split(tx, specs):
    mesh = jax.sharding.Mesh(
        np.reshape(jax.devices()[:4], (2, 2)), ("workers", "model")
    )
    step = dj.mesh_axes(model="model")(lambda grads: first_update(tx, grads))
    mapped = jax.shard_map(step, mesh=mesh, in_specs=(specs,), out_specs=specs)
    return jax.jit(mapped)(GRADS[: len(specs)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "max_norm"),
    [
        ("all_reduce_sgd", 100.0),
        ("detag", 0.5),
        ("detag, local steps", 0.5),
        ("asynchronous", 0.5),
    ],
)
def test_a_split_model_is_clipped_as_optax_clips_the_whole(name, max_norm, warnings):
    def make(clip):
        return ALGORITHMS[name](optax.chain(clip(max_norm), optax.sgd(1.0)))

    def whole(clip):
        step = jax.vmap(lambda x: first_update(make(clip), x), axis_name="workers")
        return jax.device_get(jax.jit(step)(GRADS))

    expected = whole(optax.clip_by_global_norm)
    chex.assert_trees_all_close(whole(dj.clip_by_global_norm), expected, atol=1e-6)
    found = split(make(dj.clip_by_global_norm), [*ROWS, jax.P("workers")])
    chex.assert_trees_all_close(jax.device_get(found), expected, atol=1e-6)
    assert not warnings.text


@pytest.mark.each_commit
@pytest.mark.parametrize("name", ALGORITHMS)
@pytest.mark.parametrize("leaves", [1, 2])
@pytest.mark.parametrize(
    "norm", [optax.clip_by_global_norm(0.5), optax.scale_by_trust_ratio()]
)
def test_optaxs_norm_of_parts_is_refused(norm, leaves, name):
    with pytest.raises(ValueError, match=r"with dj\.clip_by_global_norm"):
        split(ALGORITHMS[name](optax.chain(norm, optax.sgd(1.0))), [*ROWS[:leaves]])


@pytest.mark.medium
@pytest.mark.parametrize("scale", [0.0, 0.1, 10.0])
def test_the_derivative_is_that_of_optax_and_exists_at_zero(scale):
    def derivative(clip):
        jacobian = jax.jacrev(lambda x: first_update(clip(1.0), x))
        return jax.jit(jacobian)(scale * GRADS[2][0])

    expected = derivative(optax.clip_by_global_norm) if scale else np.eye(3)
    np.testing.assert_allclose(derivative(dj.clip_by_global_norm), expected, atol=1e-6)


@pytest.mark.each_commit
def test_zeros_stay_zeros():
    assert not first_update(dj.clip_by_global_norm(1.0), np.zeros(3, "float32")).any()


def test_the_norm_must_be_positive():
    with pytest.raises(ValueError, match="max_norm"):
        dj.clip_by_global_norm(0.0)
