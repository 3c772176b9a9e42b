"""Multi-Level Local SGD, in plain optax."""

import jax
import jax.numpy as jnp
import optax
from jax import lax


def mll_sgd(rate, hub_matrix, tau, q, p=1.0):
    """Unlike the library, this sends in every tick, and discards what is not due."""

    def update(grads, count, params):
        hub = lax.axis_index("hub")
        shape = lax.axis_size("hub"), lax.axis_size("worker")
        key = jax.random.fold_in(jax.random.key(0), count)
        operating = jax.random.uniform(key, shape, "float32") < p
        theta = operating[hub, lax.axis_index("worker")]
        tick = count + 1

        def step(old, g):
            x = jnp.where(theta, old - rate * g, old)
            z = lax.pmean(x, "worker")
            weights = jnp.asarray(hub_matrix)[hub]
            mixed = jnp.tensordot(weights, lax.all_gather(z, "hub"), 1)
            z = jnp.where(tick % (q * tau) == 0, mixed, z)
            return jnp.where(tick % tau == 0, z, x) - old

        return jax.tree.map(step, params, grads), tick

    return optax.GradientTransformation(lambda params: jnp.int32(0), update)
