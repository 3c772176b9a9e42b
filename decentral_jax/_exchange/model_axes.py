"""Model axes: those of a user's `shard_map` that split the leaves of one worker.

The types of the arrays tell which leaves they split; see `_core.varying`. What is equal
along a model axis must stay equal.
"""

import math

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._core.numbers import PyTree, wide
from decentral_jax._core.varying import Axes, varying_along, varying_axes


def model_axes(tree: PyTree) -> Axes:
    """Returns the axes along which some of a worker's own leaves vary, but not all."""
    kinds = [kind for kind in map(varying_axes, jax.tree.leaves(tree)) if kind]
    return frozenset().union(*(kind ^ kinds[0] for kind in kinds))


def counted_once(tree: PyTree, axes: Axes) -> PyTree:
    """Scales leaves that devices share, so that a sum over these has a square once."""

    def scaled(x):
        copies = math.prod(map(lax.axis_size, axes - varying_axes(x)))
        return x if copies == 1 else wide(x) / math.sqrt(copies)

    return varying_along(jax.tree.map(scaled, tree), axes)


def model_sum(x: jax.Array, axes: Axes) -> jax.Array:
    """Returns the sum over the devices along some model axes."""
    return lax.psum(varying_along(x, axes), tuple(sorted(axes))) if axes else x


def shared_like(tree: PyTree, like: PyTree, axes: Axes) -> PyTree:
    """Gives leaves that have been joined with others the types of `like` again.

    All devices take the first one's value of a leaf that they share.
    """

    def shared(x, model):
        names = tuple(sorted((axes & varying_axes(x)) - varying_axes(model)))
        if not names:
            return x
        return lax.psum(jnp.where(lax.axis_index(names) == 0, x, 0), names)

    return jax.tree.map(shared, tree, like)
