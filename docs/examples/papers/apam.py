"""A simulation of APAM, in plain optax."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax


class ApamState(NamedTuple):
    """The master's tick, model, and moments."""

    k: jax.Array
    x: optax.Params
    m: optax.Updates
    v: optax.Updates
    v_hat: optax.Updates

    def evaluation_params(self, params):
        """Returns the model for `workers.model`."""
        return self.x


def apam(rate, arrivals, b1=0.9, b2=0.999, eps=1e-8, axis="workers"):
    """`arrivals` has the worker of each tick."""

    def init(params):
        moments = optax.tree.zeros_like((params, params, params))
        return ApamState(jnp.int32(1), jax.tree.map(jnp.copy, params), *moments)

    def update(grads, state, params):
        k, x, m, v, v_hat = state
        arrives = jnp.asarray(arrivals)[k - 1] == lax.axis_index(axis)
        g = lax.psum(jax.tree.map(lambda g: jnp.where(arrives, g, 0), grads), axis)
        m = jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, m, g)
        v = jax.tree.map(lambda v, g: b2 * v + (1 - b2) * g**2, v, g)
        v_hat = jax.tree.map(jnp.maximum, v_hat, v)
        size = rate * jnp.sqrt(1 - b2**k) / (1 - b1**k)
        x = jax.tree.map(lambda x, m, v: x - size * m / (v**0.5 + eps), x, m, v_hat)
        own = optax.tree.where(arrives, x, params)
        return optax.tree.sub(own, params), ApamState(k + 1, x, m, v, v_hat)

    return optax.GradientTransformation(init, update)
