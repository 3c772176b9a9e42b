"""Sums of bfloat16 over workers with inner axes, at which XLA on CPU would abort."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec

import decentral_jax as dj

pytestmark = pytest.mark.slow

HUBS = {"hub": 2, "worker": 2}
# An all-reduce in a branch and in every step, a weighted one, and a reduce-scatter.
CASES = {
    "diloco": (dj.diloco(0.5, period=2), 4),
    "all_reduce_sgd": (dj.all_reduce_sgd(0.5), 4),
    "folded": (dj.all_reduce_sgd(0.5), 8),
    "complete": (dj.d_psgd(0.5, dj.topology.complete(4)), 4),
    "hl_sgd": (dj.hl_sgd(0.5, 2, tau=1, q=2, shares=[[0.125, 0.375]] * 2), HUBS),
}


@pytest.mark.parametrize("name", CASES)
def test_the_steps_are_those_without_inner_axes(name):
    tx, shape = CASES[name]

    def train(params, target):
        def step(carry, _):
            updates, state = tx.update(carry[0] - target, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        return lax.scan(step, (params, tx.init(params)), length=4)[0][0]

    def run(workers, **options):
        params = workers.replicate(jnp.ones((4, 2), jnp.bfloat16), **options)
        targets = np.arange(workers.num_workers).reshape(workers.shape)
        targets = workers.shard(targets.astype(jnp.bfloat16))
        return np.float32(workers.gather(workers.spmd(train)(params, targets)))

    split = run(dj.Workers(shape, inner={"fsdp": 2}), specs=PartitionSpec("fsdp"))
    whole = run(dj.Workers(shape, devices=jax.devices()[:4]))
    np.testing.assert_allclose(split, whole, rtol=2e-2)
