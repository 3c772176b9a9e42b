"""Our form of DeTAG on a ring, with exact messages, in plain optax."""

import jax
import optax
from jax import lax


def detag(optimizer, rounds, eta, axis="workers"):
    """The library also refreshes, guards against spikes, and may mix more lazily."""

    def mix(z):
        n = lax.axis_size(axis)
        left = lax.ppermute(z, axis, [(i, (i + 1) % n) for i in range(n)])
        right = lax.ppermute(z, axis, [(i, (i - 1) % n) for i in range(n)])
        return (left + z + right) / 3

    def gossip(z):
        before = z
        for _ in range(rounds):
            z, before = (1 + eta) * mix(z) - eta * before, z
        return z

    def init(params):
        return 0, optax.tree.zeros_like(params), optimizer.init(params)

    def update(grads, state, params):
        count, correction, inner = state
        tracker = jax.tree.map(lambda g, c: gossip(g + c), grads, correction)
        # The first gradient leaves no correction.
        correction = jax.tree.map(lambda y, g: (count > 0) * (y - g), tracker, grads)
        steps, inner = optimizer.update(tracker, inner, params)
        updates = jax.tree.map(lambda x, u: mix(x + u) - x, params, steps)
        return updates, (count + 1, correction, inner)

    return optax.GradientTransformation(init, update)
