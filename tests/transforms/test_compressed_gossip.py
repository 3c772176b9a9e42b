"""Compressed gossip with missing workers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj


@pytest.mark.each_commit
@pytest.mark.parametrize("weight", [1e-6, 0.25])
def test_a_missing_neighbor_of_any_weight_freezes_the_public_model(weight):
    """Worker 0 is missing, and would miss a change of its neighbor's public model."""
    matrix = [
        [1 - weight, weight, 0, 0],
        [weight, 0.5 - weight, 0.5, 0],
        [0, 0.5, 0.25, 0.25],
        [0, 0, 0.25, 0.75],
    ]
    path = dj.topology.from_matrix(np.array(matrix))
    tx = dj.compressed_gossip(path, dj.compression.identity(), consensus_rate=0.2)

    def public_model(params, active):
        _, state = tx.update(0 * params, tx.init(params), params, active=active)
        return state.public

    step = jax.jit(jax.vmap(public_model, axis_name="workers"))
    np.testing.assert_array_equal(step(jnp.ones(4), jnp.arange(4) > 0), [0, 0, 1, 1])
