"""Cuts leaves of any layout into tiles of one width, by their shapes alone.

The height of each tile divides those of all taller ones. So tiles of any heights fill
*panels* of one shape, and the flat rule compiles only once for a model.

`Matrices` and its numbers are part of format 4 of sites, and must not change.
"""

import collections
import math
from collections.abc import Sequence
from typing import NamedTuple

from decentral_jax._rules.flat_rule import message_bytes
from decentral_jax._rules.tiles import MOST_COLUMNS, MOST_ROWS

# Shorter rows would need about as many bits for their levels as for their entries.
SHORTEST_ROW = 32
# The first of three axes counts layers if another one is this many times as long.
LAYERS_RATIO = 16
# A leaf gets lower tiles if taller ones would add more than this share to its rows.
MOST_EMPTY_ROWS = 0.25


class Matrices(NamedTuple):
    """A leaf as a stack of matrices."""

    count: int
    rows: int
    columns: int
    is_transposed: bool  # whether the leaf stores them column by column

    @classmethod
    def of(cls, shape: Sequence[int]) -> "Matrices":
        """Takes the two longest axes for the inputs and the outputs of a layer.

        The earlier one numbers the rows. Axes before it, such as layers, make a stack.
        Axes after it, such as heads or the positions of a kernel, make the columns.
        """
        sizes = [size for size in shape if size != 1]
        if len(sizes) < 2:
            return cls(1, 1, math.prod(sizes), False)
        axis = min(sorted(range(len(sizes)), key=sizes.__getitem__)[-2:])
        # Stacked adapters may have more layers than their rank.
        if len(sizes) == 3 and LAYERS_RATIO * sizes[0] <= max(sizes):
            axis = 1
        count = math.prod(sizes[:axis])
        rows = sizes[axis]
        columns = math.prod(sizes[axis + 1 :])
        if columns < min(rows, SHORTEST_ROW):
            return cls(count, columns, rows, True)
        return cls(count, rows, columns, False)

    @property
    def stored_shape(self) -> tuple[int, int, int]:
        """The shape that the leaf takes without moving any entry."""
        if self.is_transposed:
            return self.count, self.columns, self.rows
        return self.count, self.rows, self.columns

    def tile_height(self, width: int) -> int:
        """Returns the rows of its tiles, in a model whose tiles have this width."""
        height = min(MOST_ROWS, 8 * math.ceil(width / 8))
        while -self.rows % height > MOST_EMPTY_ROWS * self.rows:
            height = 1 if height % 2 else height // 2
        return height

    def grid(self, width: int) -> tuple[int, int, int]:
        """Returns the number of matrices, and the tiles of each, down and across."""
        down = math.ceil(self.rows / self.tile_height(width))
        return self.count, down, math.ceil(self.columns / width)


def tile_width(leaves: Sequence[Matrices]) -> int:
    """Returns the width with which the rows of a model take the fewest bytes."""
    rows_by_length = collections.Counter()
    for leaf in leaves:
        rows_by_length[leaf.columns] += leaf.count * leaf.rows

    def nbytes(width: int) -> int:
        pairs = rows_by_length.items()
        rows = sum(count * math.ceil(length / width) for length, count in pairs)
        return message_bytes(rows, width)

    return min(range(1, MOST_COLUMNS + 1), key=nbytes)
