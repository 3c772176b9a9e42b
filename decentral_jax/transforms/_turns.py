"""Fragments of equal shapes, so that one compiled step can exchange any of them."""

import collections
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from decentral_jax._core.numbers import widened
from decentral_jax.transforms._block_rule import Blocks, message_bytes

# A leaf with fewer blocks per fragment is joined with others before it is divided.
FEWEST_BLOCKS = 16
# The factor by which the padding of many fragments may lengthen the period.
PADDING_ALLOWED = 1.25


class _Unit(NamedTuple):
    """Leaves whose blocks are divided into fragments together."""

    leaves: list[int]
    count: int  # of all their blocks
    each: int  # blocks per fragment; the last fragments may have fewer, or none


class Turns:
    """Divides leaves into fragments, each of which has an equal share of every unit.

    A fragment is a list of arrays of blocks, one for each length and dtype of a block.
    Each has a multiple of `num_workers` blocks, and zeros where it has no block.

    Args:
      leaves: Arrays, or their shapes and dtypes.
      fragments: Number of fragments.
      num_workers: Number of workers, among which a fragment is divided for merging.
    """

    def __init__(self, leaves: Sequence[jax.Array], fragments: int, num_workers: int):
        self._blocks = [Blocks.of(jnp.shape(x)) for x in leaves]
        self._num_workers = num_workers
        members = collections.defaultdict(lambda: collections.defaultdict(list))
        for i, (x, blocks) in enumerate(zip(leaves, self._blocks, strict=True)):
            if blocks.count:
                kind = blocks.length, widened(jnp.result_type(x)).name
                is_small = blocks.count < FEWEST_BLOCKS * fragments
                members[kind][None if is_small else i].append(i)

        def unit(numbers: list[int]) -> _Unit:
            count = sum(self._blocks[i].count for i in numbers)
            return _Unit(numbers, count, math.ceil(count / fragments))

        self._lengths = [length for length, _ in members]
        self._groups = [[unit(x) for x in units.values()] for units in members.values()]

    @property
    def nbytes(self) -> int:
        """The bytes of a fragment's compressed change, plus those of its mean."""
        n = self._num_workers
        counts = [math.ceil(sum(x.each for x in units) / n) for units in self._groups]
        return sum(
            n * message_bytes(count, length, is_mean=is_mean)
            for count, length in zip(counts, self._lengths, strict=True)
            for is_mean in (False, True)
        )

    def take(self, leaves: Sequence[jax.Array], turn: jax.Array) -> list[jax.Array]:
        """Returns a fragment, in at least float32."""

        def of_unit(unit: _Unit) -> jax.Array:
            start, is_inside = _window(unit, turn)
            whole = self._joined(leaves, unit)
            blocks = lax.dynamic_slice_in_dim(whole, start, unit.each)
            return jnp.where(is_inside, blocks.astype(widened(blocks.dtype)), 0)

        arrays = [jnp.concatenate([*map(of_unit, units)]) for units in self._groups]
        return [jnp.pad(x, ((0, -len(x) % self._num_workers), (0, 0))) for x in arrays]

    def put(
        self,
        leaves: Sequence[jax.Array],
        turn: jax.Array,
        fragment: Sequence[jax.Array],
    ) -> list[jax.Array]:
        """Returns the leaves with another fragment, cast to their dtypes."""
        results = list(leaves)
        for units, array in zip(self._groups, fragment, strict=True):
            *parts, _ = jnp.split(array, np.cumsum([unit.each for unit in units]))
            for unit, new in zip(units, parts, strict=True):
                start, is_inside = _window(unit, turn)
                whole = self._joined(leaves, unit)
                old = lax.dynamic_slice_in_dim(whole, start, unit.each)
                new = jnp.where(is_inside, new.astype(old.dtype), old)
                whole = lax.dynamic_update_slice_in_dim(whole, new, start, 0)
                ends = np.cumsum([self._blocks[i].count for i in unit.leaves])
                for i, x in zip(unit.leaves, jnp.split(whole, ends[:-1]), strict=True):
                    results[i] = _as_leaf(x, self._blocks[i], leaves[i])
        return results

    def _joined(self, leaves: Sequence[jax.Array], unit: _Unit) -> jax.Array:
        """Returns all blocks of a unit; in half precision if all leaves have that."""
        arrays = [_as_blocks(leaves[i], self._blocks[i]) for i in unit.leaves]
        if len({x.dtype for x in arrays}) > 1:
            arrays = [x.astype(widened(x.dtype)) for x in arrays]
        return jnp.concatenate(arrays)


def fitting_turns(
    leaves: Sequence[jax.Array], num_workers: int, budget: float, least_period: int
) -> tuple[int, int]:
    """Returns a period, and fragments that send at most `budget` bytes per step.

    Each step has a fragment of its own, unless padding would then waste many bytes.
    A model that is mostly padding even as one fragment exceeds the budget.
    """

    def nbytes(fragments: int) -> int:
        return Turns(leaves, fragments, num_workers).nbytes

    shortest = math.ceil(nbytes(1) / budget) if budget else 1
    if shortest > 2 * least_period:
        return least_period, 1
    shortest = max(shortest, least_period)
    longest = math.floor(PADDING_ALLOWED * shortest)
    for stride in range(1, shortest):
        counts = range(math.ceil(shortest / stride), longest // stride + 1)
        if counts and nbytes(counts[-1]) <= stride * budget:
            fragments = next(k for k in counts if nbytes(k) <= stride * budget)
            return stride * fragments, fragments
    return shortest, 1


def _window(unit: _Unit, turn: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns where a fragment's slice of a unit starts, and which blocks are its own.

    A slice that would end beyond the unit starts earlier, among other blocks.
    """
    first = turn * unit.each
    start = jnp.minimum(first, unit.count - unit.each)
    return start, start + jnp.arange(unit.each, dtype=turn.dtype)[:, None] >= first


def _as_blocks(leaf: jax.Array, blocks: Blocks) -> jax.Array:
    rows = jnp.reshape(leaf, (blocks.rows, blocks.row_length))
    if blocks.padding:
        rows = jnp.pad(rows, ((0, 0), (0, blocks.padding)))
    return rows.reshape(blocks.count, blocks.length)


def _as_leaf(array: jax.Array, blocks: Blocks, like: jax.Array) -> jax.Array:
    rows = array.reshape(blocks.rows, -1)[:, : blocks.row_length]
    return rows.reshape(jnp.shape(like)).astype(jnp.result_type(like))
