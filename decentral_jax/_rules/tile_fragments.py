"""Divides the tiles of `even_tiles` into fragments of one shape.

A fragment of `turns` has a share of every leaf. Most leaves have too few tiles for
that, so here a fragment is successive tiles, and touches only a few leaves.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._rules.even_tiles import Matrices, tile_width
from decentral_jax._rules.flat_rule import message_bytes


class Box(NamedTuple):
    """Adjacent tiles of one leaf. Zeros fill those that reach beyond its matrices."""

    leaf: int
    matrices: Matrices
    height: int  # of a tile
    width: int
    grid: tuple[range, ...]  # which matrices, and which tiles down and across

    @property
    def rows(self) -> int:
        """The rows of all its tiles."""
        return self.height * math.prod(map(len, self.grid))

    def take(self, leaf: jax.Array) -> jax.Array:
        """Returns its entries of a leaf, as the leaf stores them."""
        return lax.slice(jnp.reshape(leaf, self.matrices.stored_shape), *self._corners)

    def put(self, leaf: jax.Array, entries: jax.Array) -> jax.Array:
        """Returns a leaf with other entries in this box."""
        entries = entries.astype(leaf.dtype)
        if entries.size < leaf.size:
            stored = leaf.reshape(self.matrices.stored_shape)
            entries = lax.dynamic_update_slice(stored, entries, self._corners[0])
        return entries.reshape(leaf.shape)

    def to_rows(self, entries: jax.Array) -> jax.Array:
        """Returns the rows of its entries, tile after tile: `[rows, width]`."""
        count, down, across = map(len, self.grid)
        if self.matrices.is_transposed:
            entries = entries.mT
        filled = resized(entries, (count, down * self.height, across * self.width))
        tiles = filled.reshape(-1, self.height, across, self.width).swapaxes(1, 2)
        return tiles.reshape(self.rows, self.width)

    def from_rows(self, rows: jax.Array) -> jax.Array:
        """Undoes `to_rows`."""
        count, down, across = map(len, self.grid)
        tiles = rows.reshape(-1, across, self.height, self.width).swapaxes(1, 2)
        filled = tiles.reshape(count, down * self.height, across * self.width)
        if self.matrices.is_transposed:
            filled = filled.mT
        return resized(filled, [b - a for a, b in zip(*self._corners, strict=True)])

    def split(self, room: int) -> tuple["Box", "Box"]:
        """Cuts its first axis that can be cut, after at most `room` rows if it can."""
        axis = next(k for k, indices in enumerate(self.grid) if len(indices) > 1)
        indices = self.grid[axis]
        cut = max(room * len(indices) // self.rows, 1)

        def part(own: range) -> Box:
            return self._replace(grid=(*self.grid[:axis], own, *self.grid[axis + 1 :]))

        return part(indices[:cut]), part(indices[cut:])

    @property
    def _corners(self) -> tuple[list[int], list[int]]:
        """Where its entries start and stop, along the axes of `stored_shape`."""
        tile = 1, self.height, self.width
        axes = (0, 2, 1) if self.matrices.is_transposed else (0, 1, 2)
        starts = [self.grid[k].start * tile[k] for k in axes]
        stops = [self.grid[k].stop * tile[k] for k in axes]
        return starts, [*map(min, stops, self.matrices.stored_shape)]


class Panels:
    """The tiles of a model, the tallest first, in panels as tall as those.

    Attributes:
      count: Number of panels.
      height: Rows of a panel.
      width: Entries of a row.
    """

    def __init__(self, shapes: Sequence[tuple[int, ...]]):
        leaves = {k: Matrices.of(x) for k, x in enumerate(shapes) if math.prod(x)}
        self.width = width = tile_width([*leaves.values()])
        boxes = [
            Box(
                k,
                leaf,
                leaf.tile_height(width),
                width,
                (*map(range, leaf.grid(width)),),
            )
            for k, leaf in leaves.items()
        ]
        self._boxes = sorted(boxes, key=lambda box: -box.height)
        self.height = max((box.height for box in boxes), default=1)
        self.count = math.ceil(sum(box.rows for box in boxes) / self.height)

    def rows_per_fragment(self, fragments: int) -> int:
        return math.ceil(self.count / fragments) * self.height

    def nbytes(self, fragments: int) -> int:
        """Returns the bytes of a fragment's change, plus those of its mean."""
        rows = self.rows_per_fragment(fragments)
        # Each row of the mean also has its agreement, in bfloat16.
        return 2 * message_bytes(rows, self.width) + 2 * rows

    def divided(self, fragments: int) -> list[list[Box]]:
        """Returns the boxes of each fragment. The last fragments may have room left."""
        waiting = self._boxes[::-1]
        result = [[] for _ in range(fragments)]
        for boxes in result:
            room = self.rows_per_fragment(fragments)
            while room and waiting:
                box = waiting.pop()
                if box.rows <= room:
                    boxes.append(box)
                    room -= box.rows
                else:
                    waiting += reversed(box.split(room))
        return result


def tile_numbers(boxes: Sequence[Box], rows: int) -> jax.Array:
    """Returns a number for each row of a fragment, equal among those of a tile."""
    numbers = jnp.arange(rows, dtype=jnp.int32)
    heights = jnp.ones_like(numbers)
    for height in sorted({box.height for box in boxes}):
        end = sum(box.rows for box in boxes if box.height >= height)
        heights = jnp.where(numbers < end, height, heights)
    return numbers - lax.rem(numbers, heights)


def resized(array: jax.Array, shape: Sequence[int]) -> jax.Array:
    """Crops the end of each axis, or fills it with zeros."""
    array = lax.slice(array, [0] * array.ndim, [*map(min, array.shape, shape)])
    if array.shape == tuple(shape):
        return array
    return jnp.pad(array, [(0, a - b) for a, b in zip(shape, array.shape, strict=True)])
