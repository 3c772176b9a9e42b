"""What `dj.data_parallel` cannot do raises an error with a remedy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import P, lax

import decentral_jax as dj
from tests.support.meshes import (
    AXIS,
    ROWS,
    assert_close,
    gradient_of,
    layer,
    normal,
    problem,
    rounded,
)


@pytest.mark.parametrize(
    ("fn", "options", "message"),
    [
        ({"w": 1}, {}, "pass model.apply"),
        (layer, {"axis_name": ("a", "b")}, "one axis"),
        (layer, {"wire_dtype": "int16"}, "wire_dtype"),
        (layer, {"wire_dtype": "float8_e4m3fn"}, "wire_dtype"),
    ],
)
def test_bad_arguments(fn, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        dj.data_parallel(fn, **options)


@pytest.mark.parametrize(
    ("finish", "message"),
    [
        (jnp.mean, "result differs between the workers"),
        # This one has as many entries as a worker has rows.
        (lambda y: {"a": y.mean(0)[:8]}, r"result\['a'\] differs between the workers"),
        (lambda y: jnp.eye(len(y)), "pair the"),
        (lambda y: jnp.stack([y, -y], 1).reshape(-1, 128), "flatten or pair"),
    ],
)
def test_a_result_that_is_not_the_originals(mesh, finish, message):
    with pytest.raises(ValueError, match=message):
        jax.jit(rounded(lambda w, x: finish(layer(w, x))))(*problem())


def test_a_batch_without_rows(mesh):
    w, x = problem()
    for batch in None, (x, 1.0), (x, w), np.ones((0, 64)):
        with pytest.raises(ValueError, match="one row per example"):
            rounded(layer)(w, batch)


@pytest.mark.each_commit
def test_an_array_per_example_after_the_batch(mesh):
    def masked(w, x, mask):
        return layer(w, x) * mask

    w, x = problem()
    mask = normal(32, 1, spec=ROWS)
    with pytest.raises(TypeError, match="as a tuple"):
        jax.jit(rounded(masked))(w, x, mask)
    found = jax.jit(rounded(lambda w, batch: masked(w, *batch)))(w, (x, mask))
    assert_close(found, masked(w, x, mask))


def test_shardings_inside_name_only_inner_axes(mesh):
    constrain = jax.reshard if mesh.explicit_axes else lax.with_sharding_constraint

    def with_spec(spec):
        return jax.jit(rounded(lambda w, x: layer(w, constrain(x, spec))))(*problem())

    with pytest.raises(Exception, match=f"Leave '{AXIS}' out"):
        with_spec(ROWS)
    assert_close(with_spec(P("data")), layer(*problem()))


def test_a_gradient_needs_a_batch_that_the_workers_can_share(mesh):
    with pytest.raises(ValueError, match="6 examples, which the 4 workers"):
        gradient_of(rounded(layer))(problem()[0], normal(6, 64))


def test_a_gradient_needs_the_axis(mesh):
    with pytest.raises(ValueError, match=r"which has \['replica', 'data'\]"):
        gradient_of(dj.data_parallel(layer))(*problem())


def test_a_gradient_on_several_devices_needs_a_mesh():
    with pytest.raises(ValueError, match="set_mesh"):
        gradient_of(rounded(layer))(np.ones((2, 3), "f4"), np.ones((8, 2), "f4"))


def test_a_mapped_axis_needs_a_transformation(mesh):
    step = gradient_of(rounded(jnp.multiply))
    mapped = jax.shard_map(step, in_specs=(P(), ROWS), out_specs=P(), check_vma=False)
    with pytest.raises(ValueError, match="all_reduce_sgd"):
        jax.jit(mapped)(normal(64), problem()[1])


@pytest.mark.each_commit
def test_a_stack_of_raw_keys(mesh):
    def draw(_, x, keys):
        return x + jax.random.uniform(keys[1])

    keys = jax.random.split(jax.random.PRNGKey(0), 3)
    with pytest.raises(TypeError, match="wrap_key_data"):
        jax.jit(rounded(draw))((), problem()[1], keys)
    zeros = 0 * problem()[1]
    drawn = jax.jit(rounded(draw))((), zeros, jax.random.wrap_key_data(keys))
    assert len(np.unique(drawn)) == 4


def test_a_second_derivative(mesh):
    w, x = problem()
    with pytest.raises(TypeError, match="use the function without"):
        jax.grad(lambda w: gradient_of(rounded(layer))(w, x).sum())(w)
