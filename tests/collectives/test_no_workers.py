"""The remedies for a program in which nothing runs once per worker."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, PartitionSpec

import decentral_jax as dj


def mesh():
    return jax.make_mesh((4, 2), ("data", "model"), axis_types=(AxisType.Auto,) * 2)


@pytest.mark.parametrize("axis_name", ["workers", "data"])
def test_a_program_under_jit_learns_of_workers_and_sites(axis_name):
    ways = r"no other name is.*workers\.spmd\(step, batch_argnames.*dj\.sites\.Site"
    with jax.set_mesh(mesh()), pytest.raises(ValueError, match=ways):
        jax.jit(lambda x: dj.average(x, axis_name))(1.0)


@pytest.mark.slow
def test_the_way_to_workers_gives_the_step_of_the_whole_batch():
    tx = dj.all_reduce_sgd(1.0)

    def step(params, state, batch):
        return params + tx.update(batch.mean(), state, params)[0]

    workers, params = dj.Workers(), jnp.zeros(())
    run = workers.spmd(step, batch_argnames="batch")
    found = run(*workers.replicate((params, tx.init(params))), jnp.arange(16.0))
    np.testing.assert_allclose(found, -7.5)


def test_an_axis_that_shard_map_leaves_to_xla_is_not_replaced_by_another():
    def average(*manual):
        spec = PartitionSpec(manual)
        specs = {"in_specs": spec, "out_specs": spec, "axis_names": set(manual)}
        run = jax.shard_map(lambda x: dj.average(x, "data"), **specs)
        return jax.jit(run)(jnp.arange(8.0))

    with jax.set_mesh(mesh()):
        with pytest.raises(ValueError, match="Add it to axis_names"):
            average("model")
        np.testing.assert_allclose(average("data", "model"), [3, 4] * 4)
