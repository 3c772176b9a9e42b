"""DEF-A with random blocks, in plain optax."""

import math

import jax
import jax.numpy as jnp
import optax
from jax import lax


def def_a(optimizer, ratio, detach=0.3, axis="workers"):
    """Evaluate `shared`. Unlike the library, this also sends the zeros of C(p)."""

    def compress(p, key):
        start = (jax.random.bits(key, dtype="uint32") % p.size).astype(int)
        distance = (jnp.arange(p.size).reshape(p.shape) - start) % p.size
        return jnp.where(distance < math.ceil(p.size / ratio), p, 0)

    def init(params):
        shared = jax.tree.map(jnp.copy, params)
        return jnp.int32(0), shared, optax.tree.zeros_like(params)

    def update(updates, state, params):
        count, shared, residual = state
        key = jax.random.fold_in(jax.random.key(0), count)  # equal on all workers
        p = optax.tree.add(residual, updates)
        sent = jax.tree.map(compress, p, optax.tree.split_key_like(key, p))
        shared = optax.tree.add(shared, lax.pmean(sent, axis))
        residual = optax.tree.sub(p, sent)
        own = optax.tree.add_scale(shared, detach, residual)
        return optax.tree.sub(own, params), (count + 1, shared, residual)

    return optax.chain(optimizer, optax.GradientTransformation(init, update))
