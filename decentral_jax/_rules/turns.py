"""Fragments of equal shapes, so that one compiled step can exchange any of them."""

import collections
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from decentral_jax._collectives.devices import computed_before_use
from decentral_jax._core.numbers import PyTree, widened
from decentral_jax._rules.block_rule import Blocks

# A leaf with fewer blocks per fragment is joined with others before it is divided.
FEWEST_BLOCKS = 16
# The factor by which the padding of many fragments may lengthen the period.
PADDING_ALLOWED = 1.25

Fragment = list[jax.Array]  # see `Turns`


class _Unit(NamedTuple):
    """Leaves whose blocks are divided into fragments together."""

    leaves: tuple[int, ...]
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
            return _Unit(tuple(numbers), count, math.ceil(count / fragments))

        self._groups = [[unit(x) for x in units.values()] for units in members.values()]

    def take(
        self, tree: PyTree, turn: jax.Array
    ) -> tuple[Fragment, Callable[[Fragment], PyTree]]:
        """Returns a fragment in at least float32, and a function that replaces it.

        That function returns the tree with another fragment, cast to the tree's dtypes.
        """
        leaves, structure = jax.tree.flatten(tree)
        wholes = {x: self._joined(leaves, x) for units in self._groups for x in units}

        def of_unit(unit: _Unit) -> jax.Array:
            start, is_inside = _window(unit, turn)
            blocks = lax.dynamic_slice_in_dim(wholes[unit], start, unit.each)
            return jnp.where(is_inside, blocks.astype(widened(blocks.dtype)), 0)

        def replace(fragment: Fragment) -> PyTree:
            # XLA would copy a leaf that is overwritten before all reads have ended.
            olds, fragment = computed_before_use(([*wholes.values()], fragment))
            old = dict(zip(wholes, olds, strict=True))
            results = list(leaves)
            for units, array in zip(self._groups, fragment, strict=True):
                *parts, _ = jnp.split(array, np.cumsum([unit.each for unit in units]))
                for unit, new in zip(units, parts, strict=True):
                    whole = _replaced(old[unit], unit, turn, new)
                    ends = np.cumsum([self._blocks[i].count for i in unit.leaves])
                    arrays = jnp.split(whole, ends[:-1])
                    for i, x in zip(unit.leaves, arrays, strict=True):
                        results[i] = _as_leaf(x, self._blocks[i], leaves[i])
            return structure.unflatten(results)

        return [self._padded([*map(of_unit, x)]) for x in self._groups], replace

    def _padded(self, parts: list[jax.Array]) -> jax.Array:
        """Joins blocks, and fills them to a multiple of the number of workers."""
        blocks = jnp.concatenate(parts)
        return jnp.pad(blocks, ((0, -len(blocks) % self._num_workers), (0, 0)))

    def _joined(self, leaves: Sequence[jax.Array], unit: _Unit) -> jax.Array:
        """Returns all blocks of a unit; in half precision if all leaves have that."""
        arrays = [_as_blocks(leaves[i], self._blocks[i]) for i in unit.leaves]
        if len({x.dtype for x in arrays}) > 1:
            arrays = [x.astype(widened(x.dtype)) for x in arrays]
        return jnp.concatenate(arrays)


def entry_bits(leaf: jax.Array) -> int:
    """Returns the bits of an entry in an all-reduce; those of float64 count as 32."""
    return min(32, 8 * jnp.result_type(leaf).itemsize)


def shortest_turns(
    nbytes: Callable[[int], int], budget: float, shortest: int
) -> tuple[int, int]:
    """Returns a period, and fragments that send at most `budget` bytes per step.

    `nbytes` gives the bytes of a fragment from their number. The period is at least
    `shortest`, with which one fragment must meet the budget.
    """
    longest = math.floor(PADDING_ALLOWED * shortest)
    for stride in range(1, shortest):
        counts = range(math.ceil(shortest / stride), longest // stride + 1)
        if counts and nbytes(counts[-1]) <= stride * budget:
            fragments = next(k for k in counts if nbytes(k) <= stride * budget)
            return stride * fragments, fragments
    return shortest, 1


def turn_after(steps_done: jax.Array, stride: int, fragments: int) -> jax.Array:
    """Returns the fragment that is under way, if one leaves every `stride` steps."""
    return (steps_done // stride - 1) % fragments


def steps_left(steps_done: jax.Array, num_steps: int | None) -> float | jax.Array:
    """Returns the remaining steps of a run; infinity if its length is unknown."""
    return (
        math.inf if num_steps is None else float(num_steps) - steps_done.astype(float)
    )


def _window(unit: _Unit, turn: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns where a fragment's slice of a unit starts, and which blocks are its own.

    A slice that would end beyond the unit starts earlier, among other blocks.
    """
    first = turn * unit.each
    start = jnp.minimum(first, unit.count - unit.each)
    return start, start + jnp.arange(unit.each, dtype=turn.dtype)[:, None] >= first


def _replaced(
    whole: jax.Array, unit: _Unit, turn: jax.Array, new: jax.Array
) -> jax.Array:
    """Returns all blocks of a unit, with new ones for a fragment."""
    start, is_inside = _window(unit, turn)
    old = lax.dynamic_slice_in_dim(whole, start, unit.each)
    new = jnp.where(is_inside, new.astype(old.dtype), old)
    return lax.dynamic_update_slice_in_dim(whole, new, start, 0)


def _as_blocks(leaf: jax.Array, blocks: Blocks) -> jax.Array:
    rows = jnp.reshape(leaf, (blocks.rows, blocks.row_length))
    if blocks.padding:
        rows = jnp.pad(rows, ((0, 0), (0, blocks.padding)))
    return rows.reshape(blocks.count, blocks.length)


def _as_leaf(array: jax.Array, blocks: Blocks, like: jax.Array) -> jax.Array:
    rows = array.reshape(blocks.rows, -1)[:, : blocks.row_length]
    return rows.reshape(jnp.shape(like)).astype(jnp.result_type(like))
