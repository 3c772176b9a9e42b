"""D-GraB with one pair per worker and step, in plain optax."""

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.flatten_util import ravel_pytree


def next_pair(state):
    """Returns the two examples whose gradients `update` takes next, stacked."""
    step, order, _, _ = state
    return order.reshape(-1, 2)[step]


def d_grab(num_examples, axis="workers"):
    """Unlike the library, this sends each whole difference to every worker."""

    def init(params):
        orders = jnp.arange(num_examples), jnp.arange(num_examples)
        return jnp.int32(0), *orders, jnp.zeros_like(ravel_pytree(params)[0])

    def update(grads, state, params=None):
        step, order, following, r = state
        own, _ = ravel_pytree(jax.tree.map(lambda g: g[0] - g[1], grads))
        signs = []
        for d in lax.all_gather(own, axis):
            signs.append(jnp.where(r @ d <= 0, 1, -1))
            r = r + signs[-1] * d
        sign = jnp.stack(signs)[lax.axis_index(axis)]
        front, back = jnp.where(sign > 0, next_pair(state), next_pair(state)[::-1])
        following = following.at[step].set(front).at[-1 - step].set(back)
        step = (step + 1) % (num_examples // 2)
        order, r = optax.tree.where(step == 0, (following, 0 * r), (order, r))
        mean = lax.pmean(jax.tree.map(lambda g: g.mean(0), grads), axis)
        return mean, (step, order, following, r)

    return optax.GradientTransformation(init, update)
