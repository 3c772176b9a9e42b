"""The all-reduce of four or eight bits, which is a form of `dj.average_gradients`.

Each worker owns one part of the model. With the gradient g, the residual e, and the
rounding Q of `_collectives/integers.py`, a step takes two hops:

    1. Each worker sends each owner q = Q(g + e / 2), and keeps e = g + e - q.
    2. Each owner sends everybody q = Q(m + e / 2), and keeps e = m + e - q.

Here, m is the mean of what the owner has received, and of its own exact gradient. An
owner sends its own part only in the second hop, so one residual serves both.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.blocks import in_blocks
from decentral_jax._collectives.devices import are_split
from decentral_jax._collectives.integers import (
    BLOCK,
    Message,
    as_float,
    codes_of,
    decoded,
    grids_of,
    message_of,
    values_of,
)
from decentral_jax._collectives.packing import parts_of
from decentral_jax._core.numbers import PyTree, advance, saturated, wide, wide_zeros
from decentral_jax._core.varying import barrier, grouped, varying_axes
from decentral_jax.transforms._base._checked import checked
from decentral_jax.transforms._base._worker_shares import weighted_gradients
from decentral_jax.transforms._error_feedback._def import ResidualState
from decentral_jax.transforms._error_feedback._promptness import with_promptness


class _Sent(NamedTuple):
    """What a worker sends in one hop, and what it keeps."""

    message: Message
    residual: jax.Array


def rounded_mean(
    bits: int, axis_name: AxisName
) -> optax.GradientTransformationExtraArgs:
    """Constructs the transformation, from checked arguments."""

    def init_fn(params: optax.Params) -> ResidualState:
        # Lookahead has two trees of parameters, and gradients only for one.
        has_two = isinstance(params, optax.LookaheadParams)
        residual = jax.tree.map(wide_zeros, params.fast if has_two else params)
        return ResidualState(jnp.zeros([], jnp.int32), residual, ())

    def update_fn(
        updates, state, params, *, active=None, worker_weight=None, **extra_args
    ):
        axis = WorkerAxis.bind(axis_name)
        gradients = jax.tree.map(wide, updates)
        gradients = weighted_gradients(gradients, worker_weight, axis_name, active)
        gradients, residuals = axis.varying((gradients, state.residual))
        cut, restore = in_blocks(gradients, residuals)
        blocks = _two_hops(cut(gradients), cut(residuals), bits, axis)
        means, residuals = map(restore, blocks)
        means = jax.tree.map(lambda x, g: saturated(x, g.dtype), means, updates)
        return means, state._replace(count=advance(state.count), residual=residuals)

    mean = checked(
        "average_gradients",
        init_fn,
        update_fn,
        like="residual",
        needs_params=False,
        active=True,
        weighted=True,
    )

    def without_params(updates, state, params=None, **extra_args):
        return mean.update(updates, state, None, **extra_args)

    return with_promptness(mean._replace(update=without_params), True)


def _two_hops(
    gradients: list[jax.Array], residuals: list[jax.Array], bits: int, axis: WorkerAxis
) -> tuple[list[jax.Array], list[jax.Array]]:
    """Returns the means and the next residuals. All arrays are `[blocks, BLOCK]`."""
    n = axis.size
    is_own = jnp.arange(n, dtype=axis.index.dtype)[:, None, None] == axis.index

    def in_parts(x: jax.Array) -> jax.Array:
        """Returns `[n, blocks, BLOCK]`, of which worker i owns row i."""
        padded = jnp.pad(x, [(0, -len(x) % n), (0, 0)])
        return padded.reshape(n, len(padded) // n, BLOCK)

    def own(x: jax.Array) -> jax.Array:
        return lax.dynamic_index_in_dim(x, axis.index, keepdims=False)

    def whole(x: jax.Array, like: jax.Array) -> jax.Array:
        return lax.collapse(x, 0, 2)[: len(like)]

    # The first hop brings each part to its owner. The owner's own gradient is not
    # rounded, and its residual waits for the second hop.
    parts = [*map(in_parts, gradients)]
    first = [
        _rounded(jnp.where(is_own, 0, x), in_parts(e), bits)
        for x, e in zip(parts, residuals, strict=True)
    ]
    # An owner joins its parts of all arrays, so that they share their kernels.
    join, split = _joining(parts)
    arrived = axis.all_to_all(join([x.message for x in first], 1))
    own_gradients = join([*map(own, parts)], 0)
    own_residuals = join([own(x.residual) for x in first], 0)

    # The second hop brings each owner's mean to all.
    second = [
        _rounded((decoded(message, x.dtype) / n).sum(0) + x / n, e, bits)
        for message, x, e in zip(arrived, own_gradients, own_residuals, strict=True)
    ]
    gathered = split(axis.gather([x.message for x in second]), 1)
    rests = split([x.residual for x in second], 0)

    means, next_residuals = [], []
    for i, gradient in enumerate(gradients):
        means.append(whole(decoded(gathered[i], gradient.dtype), gradient))
        residual = lax.dynamic_update_index_in_dim(
            first[i].residual, rests[i], axis.index, 0
        )
        next_residuals.append(whole(residual, gradient))
    return means, next_residuals


def _joining(parts: list[jax.Array]) -> tuple[Callable[..., list], Callable[..., list]]:
    """Returns a function that joins the blocks of arrays of one type, and its inverse.

    Both take a list with a tree for each array or group, and the axis of the blocks.
    """
    kinds = [(x.dtype, varying_axes(x)) for x in parts]
    groups = grouped(kinds, [are_split()] * len(parts))

    def join(trees: list[PyTree], axis: int) -> list[PyTree]:
        return [
            jax.tree.map(
                lambda *x: jnp.concatenate(x, axis), *(trees[i] for i in group)
            )
            for group in groups
        ]

    def split(joined: list[PyTree], axis: int) -> list[PyTree]:
        trees = {}
        for tree, group in zip(joined, groups, strict=True):
            leaves, structure = jax.tree.flatten(tree)
            counts = [parts[i].shape[1] for i in group]
            pieces = zip(*(parts_of(x, counts, axis) for x in leaves), strict=True)
            trees.update(zip(group, map(structure.unflatten, pieces), strict=True))
        return [trees[i] for i in range(len(parts))]

    return join, split


def _rounded(x: jax.Array, residual: jax.Array, bits: int) -> _Sent:
    """Returns the message of some blocks with error feedback, and the next residual."""
    grids = grids_of(x, bits)
    # What a spike has left must not outweigh the gradients that follow it.
    bound = as_float(grids.top).astype(x.dtype)
    owed = jnp.clip(residual, -bound, bound)
    # An unused entry sends 0, for Adam's sake. Its residual waits for its next use.
    is_used = x != 0
    # The whole residual would add noise at the frequencies at which a momentum swings.
    codes = codes_of(jnp.where(is_used, x + owed / 2, 0), grids)
    rest = x - values_of(codes, grids).astype(x.dtype) + owed
    rest = jnp.where(is_used & jnp.isfinite(rest), rest, residual)
    codes, rest = barrier((codes, rest))
    return _Sent(message_of(codes, grids), rest)
