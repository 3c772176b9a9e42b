"""Derivatives are finite where a square root meets 0; see also `test_contexts.py`."""

import jax
import numpy as np

import decentral_jax as dj


def test_amsgrad_with_an_entry_that_has_no_gradient():
    tx = dj.amsgrad(1.0, b2=0.75, eps=0.5)

    def step(factor):
        grads = factor * np.float32([0, 1])
        return tx.update(grads, tx.init(grads))[0].sum()  # -factor / (factor + 1)

    np.testing.assert_allclose(jax.jit(jax.grad(step))(1.0), -0.25, rtol=1e-5)


def test_a_penalty_on_the_consensus_distance_of_equal_models():
    gradient = jax.grad(lambda x: dj.consensus_distance(x) ** 2)
    found = jax.jit(jax.vmap(gradient, axis_name="workers"))(np.ones((4, 2), "f4"))
    np.testing.assert_array_equal(found, 0)
