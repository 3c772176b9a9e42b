"""Keeps spikes, NaN, and infinity out of running sums of gradients.

Some algorithms add a gradient to such a sum before their optimizer can clip or skip it.
NaN would stay there forever, and so would the rounding errors of a spike. So a spike,
and each entry that is not finite, goes around the sum, straight to the optimizer, which
treats it as it would after an all-reduce. Nobody has to know whether the optimizer has
a guard, and the mean of what the workers' optimizers get is still the mean gradient.

The *size* of a gradient is the largest magnitude of its finite entries.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._collectives.devices import are_split, computed_once
from decentral_jax._collectives.inner import splitting_axes
from decentral_jax._core.numbers import PyTree, wide
from decentral_jax._core.varying import declared_equal, varying_axes

# A spike has more than so many times the upper quartile of the recent sizes. In
# float32, a smaller gradient leaves errors of about 1e-4 of that quartile.
SPIKE_RATIO = 1000
# The number of recent sizes. After a quarter as many spikes, their size is ordinary.
WINDOW = 64
# The first gradient has none to be compared with. This is the range of float16.
LARGEST_FIRST = 65504


def no_sizes() -> jax.Array:
    """Returns the recent sizes before the first step."""
    return jnp.zeros(WINDOW, jnp.float32)


def screened(
    gradients: PyTree, recent_sizes: Any, axis: WorkerAxis
) -> tuple[jax.Array, jax.Array]:
    """Returns whether a gradient is no spike, and the next recent sizes."""
    recent_sizes = lax.stop_gradient(jnp.asarray(recent_sizes))
    size = size_of(gradients, jnp.zeros_like(recent_sizes[0]), axis)
    is_known = recent_sizes > 0
    known = is_known.sum(dtype=jnp.int32)
    dwarfed = (is_known & (size > SPIKE_RATIO * recent_sizes)).sum(dtype=jnp.int32)
    is_spike = jnp.where(known > 0, 4 * dwarfed > 3 * (known - 1), size > LARGEST_FIRST)
    # Zeros, as of a batch of padding, say nothing about the usual size.
    recorded = jnp.concatenate([size[None], recent_sizes[:-1]])
    return computed_once(~is_spike), jnp.where(size > 0, recorded, recent_sizes)


def admitted(is_ordinary: jax.Array, tree: PyTree) -> PyTree:
    """Returns what enters a running sum: the finite entries of the tree, or zeros."""
    return jax.tree.map(
        lambda x: jnp.where(is_ordinary & jnp.isfinite(x), x, jnp.zeros_like(x)), tree
    )


def plus_withheld(is_ordinary: jax.Array, signal: PyTree, gradients: PyTree) -> PyTree:
    """Adds what was not admitted of a gradient to what the optimizer gets."""

    def add(y: jax.Array, g: jax.Array) -> jax.Array:
        return jnp.where(is_ordinary & jnp.isfinite(g), y, y + wide(g))

    return jax.tree.map(add, signal, gradients)


def size_of(tree: PyTree, least: Any, axis: WorkerAxis) -> jax.Array:
    """Returns the size of a worker's tree in float32, or `least` if that is larger."""
    leaves = jax.tree.leaves(lax.stop_gradient(tree))
    # Leaves of one shape share a kernel, unless they may be split in different ways.
    groups: dict[Any, list[jax.Array]] = {}
    for i, y in enumerate(leaves):
        sizes = jnp.abs(y).astype(jnp.float32)
        groups.setdefault(i if are_split() else y.shape, []).append(sizes)
    joined = (functools.reduce(_larger_finite, x) for x in groups.values())
    largest = [jnp.where(jnp.isfinite(x), x, 0).max(initial=0) for x in joined]
    size = functools.reduce(jnp.maximum, largest, lax.stop_gradient(least))
    # Devices that share a leaf must treat it alike, and so need one size.
    others = varying_axes(size) - varying_axes(least) - set(axis.mesh)
    shared = {name for x in leaves for name in others - varying_axes(x)}
    if names := tuple(sorted({*splitting_axes(), *shared})):
        size = lax.pmax(size, names)
    # Along other axes of a user's map, each part or run does with its own size.
    return declared_equal(size, others)


def _larger_finite(x: jax.Array, y: jax.Array) -> jax.Array:
    """Is `jnp.maximum`, but takes what is not finite only if both are so."""
    # If each array were masked by itself, XLA on CPU would store all of them.
    return jnp.where(jnp.isfinite(x) & ((x > y) | ~jnp.isfinite(y)), x, y)
