"""DEF-A with random blocks, in plain optax."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax


class DefState(NamedTuple):
    """The number of steps, the shared model, and what this worker has not sent."""

    count: jax.Array
    shared: optax.Params
    residual: optax.Updates

    def evaluation_params(self, params):
        """Returns the model for `workers.model`."""
        return self.shared


def def_a(optimizer, ratio, detach=0.3, axis="workers"):
    """Sends one block of each array per step, with one entry in `ratio`."""

    def exchange(p, key):
        """Returns C(p), and its mean over the workers."""
        start = (jax.random.bits(key, dtype="uint32") % p.size).astype(int)
        block = (start + jnp.arange(math.ceil(p.size / ratio))) % p.size
        sent, zeros = p.ravel()[block], jnp.zeros(p.size, p.dtype)
        both = sent, lax.pmean(sent, axis)
        return [zeros.at[block].set(x).reshape(p.shape) for x in both]

    def init(params):
        shared = jax.tree.map(jnp.copy, params)
        return DefState(jnp.int32(0), shared, optax.tree.zeros_like(params))

    def update(updates, state, params):
        count, shared, residual = state
        key = jax.random.fold_in(jax.random.key(0), count)  # equal on all workers
        p = optax.tree.add(residual, updates)
        pairs = jax.tree.map(exchange, p, optax.tree.split_key_like(key, p))
        sent, mean = jax.tree.transpose(jax.tree.structure(p), None, pairs)
        shared = optax.tree.add(shared, mean)
        residual = optax.tree.sub(p, sent)
        own = optax.tree.add_scale(shared, detach, residual)
        return optax.tree.sub(own, params), DefState(count + 1, shared, residual)

    return optax.chain(optimizer, optax.GradientTransformation(init, update))
