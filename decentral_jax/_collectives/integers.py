"""Messages of four or eight bits per entry, for `wire_dtype="int4"` and `"int8"`.

Adam does not care about the units of an entry, so the error of each entry is relative
to that entry. A block of consecutive entries has a *grid* of levels that descend from
its largest magnitude, its *top*. An entry's code is its sign, and its nearest level.

The bits of a positive float32, read as an integer, grow like its logarithm. So a level
is the top minus a *depth*, in integers, and all devices decode to the same bits:

    bits  level k has the depth, in octaves      levels
    8     k / 6                                  0 to 125
    4     0.3 k + stretch * (k / 6)^4            0 to 6

Seven levels cannot be dense everywhere. The first stay so, because momentum amplifies
the errors of the largest entries. The last stretch down to the block's small entries.

The highest code is 0, so that Adam leaves unused rows alone, and with a sign it is NaN.
The one before is infinity; with four bits only in blocks that have one. So whatever is
not finite arrives in its place, and harms no other entry.
"""

import functools
import itertools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from decentral_jax._collectives.devices import on_cpu
from decentral_jax._core.varying import barrier

BLOCK = 64  # entries

# Magnitudes of float32, as integers.
OCTAVE = 1 << 23
INFINITY = 0x7F80_0000
NAN = 0x7FC0_0000
# A top is rounded up to the 15 bits of a positive bfloat16.
TOP_SHIFT = 16
LARGEST_TOP = 0x7F7F_0000

LEVELS_PER_OCTAVE = 6  # of eight bits
FIRST_DEPTH = int(0.3 * OCTAVE)  # of four bits
EIGHTH = OCTAVE // 8  # the unit of the stretch
# The levels do not stretch for entries that are deeper, such as those that fade away.
DEEPEST = 24 * OCTAVE
SQUARES_BELOW = 1 << 22  # a block's sum of squared depths, in eighths


class Grids(NamedTuple):
    """The levels of some blocks. The arrays are int32 `[..., 1]`.

    Eight bits have only a top, and always a code for infinity.
    """

    top: jax.Array
    stretch: jax.Array | None = None  # in eighths of an octave
    has_infinity: jax.Array | None = None  # 0 or 1

    @property
    def bits(self) -> int:
        return 8 if self.stretch is None else 4

    @property
    def zero(self) -> int:
        """The code of 0."""
        return 2 ** (self.bits - 1) - 1

    @property
    def lacks_last(self) -> jax.Array | bool:
        """Whether the code before that of 0 stands for infinity."""
        return self.has_infinity is None or self.has_infinity > 0

    def level(self, k: jax.Array | int) -> jax.Array:
        """Returns the magnitude of level k, as an integer."""
        if self.stretch is None:
            depth = k * (OCTAVE // LEVELS_PER_OCTAVE)
        else:
            depth = k * FIRST_DEPTH + k**4 * (self.stretch * (EIGHTH // 6**4))
        return jnp.maximum(self.top - depth, 0)


class Message(NamedTuple):
    """Blocks, as they are sent. Both arrays are bytes, and so can travel together."""

    codes: jax.Array  # shape=(..., BLOCK * bits // 8), dtype=uint8
    # shape=(..., 2), dtype=uint8: the top, with `has_infinity` in place of its sign.
    # Four bits have a third byte, the stretch.
    grids: jax.Array


def encoded(blocks: jax.Array, bits: int) -> Message:
    """Rounds `[..., BLOCK]` entries to the levels that suit them."""
    grids = grids_of(blocks, bits)
    return barrier(message_of(codes_of(blocks, grids), grids))


@functools.partial(jax.jit, static_argnames="dtype")
def decoded(message: Message, dtype: jnp.dtype) -> jax.Array:
    """Returns the blocks of a message, in a dtype of at least 32 bits."""
    codes = message.codes
    low, high, *stretch = (x[..., None] for x in jnp.unstack(message.grids, axis=-1))
    low, high = low.astype(jnp.int32), high.astype(jnp.int32)
    grids = Grids((low | (high & 127) << 8) << TOP_SHIFT)
    if stretch:
        grids = Grids(grids.top, stretch[0].astype(jnp.int32), high >> 7)
        codes = _unpacked(codes)
    return values_of(codes, grids).astype(dtype)


def _unpacked(pairs: jax.Array) -> jax.Array:
    """Returns the low halves of some bytes, followed by the high ones."""
    # A GPU would store a concatenation, and a CPU needs twice as long for a broadcast.
    twice = jnp.concatenate([pairs, pairs], -1) if on_cpu() else jnp.tile(pairs, 2)
    places = lax.broadcasted_iota(jnp.int32, twice.shape, twice.ndim - 1)
    return jnp.where(places < BLOCK // 2, twice & 15, twice >> 4)


@functools.partial(jax.jit, static_argnames="bits")
def grids_of(blocks: jax.Array, bits: int) -> Grids:
    """Returns the grids that suit `[..., BLOCK]` entries."""
    sizes = _magnitudes(blocks)
    # XLA on CPU would store the terms of a plain reduction of over 32 entries.
    halves = jnp.split(jnp.where(sizes < INFINITY, sizes, 0), 2, -1)
    largest = jnp.maximum(*halves).max(-1, keepdims=True)
    top = jnp.minimum(largest + (1 << TOP_SHIFT) - 1, LARGEST_TOP) & -(1 << TOP_SHIFT)
    if bits == 8:
        return barrier(Grids(top))
    # The last level goes to 7/8 of a mean of the depths in which each counts with its
    # square. So a few entries in other units move it, but none that is small by chance.
    depths = largest - sizes
    counts = (sizes > 0) & (depths >= 0) & (depths < DEEPEST)
    eighths = jnp.where(counts, depths >> 20, 0)
    # The high bits of the first sum count the infinities, which saves a pass.
    terms = jnp.where(sizes == INFINITY, SQUARES_BELOW, eighths**2), eighths**3
    zeros, last = (np.int32(0), np.int32(0)), [sizes.ndim - 1]
    sums = lax.reduce(terms, zeros, lambda x, y: (x[0] + y[0], x[1] + y[1]), last)
    squares, cubes = (x[..., None] for x in sums)
    mean = lax.div(cubes, jnp.maximum(squares & SQUARES_BELOW - 1, 1))
    stretch = jnp.maximum((7 * mean >> 3) - 6 * FIRST_DEPTH // EIGHTH, 0)
    return barrier(Grids(top, stretch, (squares >= SQUARES_BELOW).astype(jnp.int32)))


@jax.jit
def codes_of(blocks: jax.Array, grids: Grids) -> jax.Array:
    """Returns the signs and the nearest levels of some entries, in one byte each."""
    sizes, zero = _magnitudes(blocks), grids.zero
    codes = (_nearest_of_few if grids.bits == 4 else _nearest_of_many)(sizes, grids)
    codes = jnp.where(sizes == 0, zero, codes)
    codes = jnp.where((sizes == INFINITY) & grids.lacks_last, zero - 1, codes)
    is_negative = (blocks < 0) & (codes != zero)
    codes = jnp.where(is_negative, codes + zero + 1, codes)
    return jnp.where(sizes > INFINITY, 2 * zero + 1, codes).astype(jnp.uint8)


def _nearest_of_many(sizes: jax.Array, grids: Grids) -> jax.Array:
    """Returns the levels of eight bits."""
    depths = jnp.clip(grids.top - sizes, 0, DEEPEST)  # so that nothing overflows
    levels = (depths * LEVELS_PER_OCTAVE + OCTAVE // 2) >> 23
    last = grids.zero - 2
    is_below_half = levels >= last + LEVELS_PER_OCTAVE
    return jnp.where(is_below_half, grids.zero, jnp.minimum(levels, last))


def _nearest_of_few(sizes: jax.Array, grids: Grids) -> jax.Array:
    """Returns the levels of four bits.

    They are nearest by the difference. By the ratio, an error could exceed its entry,
    and error feedback would then grow.
    """
    halves = [as_float(grids.level(k)) / 2 for k in range(7)]
    borders = [a + b for a, b in itertools.pairwise(halves[:6])]
    borders.append(halves[5] + jnp.where(grids.lacks_last, 0, halves[6]))
    borders.append(jnp.where(grids.lacks_last, halves[5], halves[6]))
    are_below = [(sizes < _magnitudes(x)).astype(jnp.int32) for x in borders]
    return functools.reduce(jnp.add, are_below)


@jax.jit
def values_of(codes: jax.Array, grids: Grids) -> jax.Array:
    """Returns what the results of `codes_of` stand for, in float32."""
    codes, zero = codes.astype(jnp.int32), grids.zero
    signs, levels = codes >> (grids.bits - 1), codes & zero
    sizes = grids.level(levels)
    sizes = jnp.where((levels == zero - 1) & grids.lacks_last, INFINITY, sizes)
    sizes = jnp.where(levels == zero, signs * NAN, sizes)
    return as_float(sizes | signs << 31)


@jax.jit
def message_of(codes: jax.Array, grids: Grids) -> Message:
    """Packs the results of `codes_of`. With four bits, i and i + 32 share a byte."""
    header, length = grids.top >> TOP_SHIFT, 2
    if grids.stretch is not None and grids.has_infinity is not None:
        header, length = header | grids.has_infinity << 15 | grids.stretch << 16, 3
        low, high = jnp.split(codes, 2, -1)
        codes = low | high << 4
    shape = *header.shape[:-1], length
    shifts = 8 * lax.broadcasted_iota(jnp.int32, shape, len(shape) - 1)
    return Message(codes, (header >> shifts & 255).astype(jnp.uint8))


def as_float(magnitudes: jax.Array) -> jax.Array:
    """Returns the float32 that has the bits of an integer."""
    return lax.bitcast_convert_type(magnitudes, jnp.float32)


def _magnitudes(x: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(x.astype(jnp.float32), jnp.int32) & 0x7FFF_FFFF
