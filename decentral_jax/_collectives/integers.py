"""Messages of four or eight bits per entry, for `wire_dtype="int4"` and `"int8"`.

A block of consecutive entries shares a scale, and each entry is rounded to a multiple
of it, from -7 to 7 or from -127 to 127. Unlike the levels of `compression.quantize`,
these include 0, so that Adam leaves unused rows alone.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._collectives.devices import are_split
from decentral_jax._collectives.packing import BUCKET_BYTES, concatenated, parts_of
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.varying import barrier, grouped, varying_axes

BLOCK = 64  # entries
# It has the range of float32, so that neither small nor large gradients need a floor.
SCALE = jnp.bfloat16


class Message(NamedTuple):
    """Blocks, as they are sent. Both arrays are bytes, and so can travel together."""

    levels: jax.Array  # shape=(..., BLOCK * bits // 8), dtype=uint8
    scales: jax.Array  # shape=(..., 2), dtype=uint8


def _top_level(bits: int) -> int:
    return 2 ** (bits - 1) - 1


def scales_of(blocks: jax.Array, bits: int) -> jax.Array:
    """Returns the distance between two levels, for each block along the last axis."""
    return jnp.abs(blocks).max(-1) / _top_level(bits)


def encoded(blocks: jax.Array, bits: int) -> Message:
    """Rounds `[..., BLOCK]` entries of at least float32.

    An infinity arrives in its place, with zeros in the rest of its block. A NaN spreads
    to all entries of its block that are not 0. A guard in the optimizer thus sees both.
    """
    top = _top_level(bits)
    scales = barrier(scales_of(blocks, bits).astype(SCALE))
    # The divisor is what the receivers multiply by.
    divisors = scales.astype(blocks.dtype)[..., None]
    # For a block of zeros, 0 / 0 would stop a run under `jax_debug_nans`.
    ratios = blocks / jnp.where(divisors == 0, 1, divisors)
    is_lost = jnp.isnan(ratios)  # also of infinity by infinity
    levels = jnp.where(is_lost, jnp.sign(jnp.nan_to_num(blocks, nan=1)), ratios)
    codes = (jnp.round(levels).clip(-top, top) + top).astype(jnp.uint8)
    if bits == 4:
        low, high = jnp.split(codes, 2, -1)
        codes = low | high << 4
    return barrier(Message(codes, lax.bitcast_convert_type(scales, jnp.uint8)))


def decoded(message: Message, dtype: jnp.dtype) -> jax.Array:
    """Returns the blocks of a message, in a dtype of at least 32 bits."""
    codes = message.levels
    bits = 8 * codes.shape[-1] // BLOCK
    if bits == 4:
        # On CPUs, concatenating the two halves after their shifts takes twice as long.
        twice = jnp.concatenate([codes, codes], -1)
        shifts = lax.iota(jnp.uint8, BLOCK) // (BLOCK // 2) * 4
        codes = twice >> jnp.broadcast_to(shifts, twice.shape) & 15
    levels = codes.astype(dtype) - _top_level(bits)
    scales = lax.bitcast_convert_type(message.scales, SCALE).astype(dtype)
    # The scale may be infinite.
    return jnp.where(levels == 0, 0, levels * scales[..., None])


def in_blocks(*trees: PyTree) -> tuple[Callable[[PyTree], list], Callable[..., PyTree]]:
    """Returns a function that cuts such a tree into blocks, and one that undoes that.

    The first returns arrays `[blocks, BLOCK]`, in which small leaves are joined. Each
    leaf is padded with zeros, so that it shares no scale with another one. A complex
    number takes two entries.
    """
    leaves, structure = jax.tree.flatten(trees[0])
    shapes = [*map(jnp.shape, leaves)]
    are_complex = [*map(jnp.iscomplexobj, leaves)]
    sizes = [jnp.size(x) * (1 + jnp.iscomplexobj(x)) for x in leaves]
    counts = [math.ceil(size / BLOCK) for size in sizes]
    kinds = [
        tuple((jnp.result_type(x), varying_axes(x)) for x in arrays)
        for arrays in zip(*map(structure.flatten_up_to, trees), strict=True)
    ]
    are_alone = [are_split() or 4 * BLOCK * count >= BUCKET_BYTES for count in counts]
    groups = grouped(kinds, are_alone)

    def blocks_of(leaf: jax.typing.ArrayLike) -> jax.Array:
        entries = jnp.ravel(leaf)
        if jnp.iscomplexobj(entries):
            entries = jnp.concatenate([entries.real, entries.imag])
        if entries.size % BLOCK:
            entries = jnp.pad(entries, (0, -entries.size % BLOCK))
        return entries.reshape(-1, BLOCK)

    def cut(tree: PyTree) -> list[jax.Array]:
        blocks = [*map(blocks_of, structure.flatten_up_to(tree))]
        return [concatenated([blocks[i] for i in group]) for group in groups]

    def restore(arrays: list[jax.Array]) -> PyTree:
        by_number = {}
        for array, group in zip(arrays, groups, strict=True):
            parts = parts_of(array, [counts[i] for i in group], 0)
            for i, part in zip(group, parts, strict=True):
                entries = part.ravel()[: sizes[i]]
                if are_complex[i]:
                    entries = lax.complex(*jnp.split(entries, 2))
                by_number[i] = entries.reshape(shapes[i])
        return structure.unflatten(by_number[i] for i in range(len(shapes)))

    return cut, restore
