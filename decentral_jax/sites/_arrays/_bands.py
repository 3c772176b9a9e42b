"""How a model is divided for the flat rule. This is part of format 3.

Slabs, fragments, parts, and sections are as in `_fragments`. But a leaf's tiles are
those of `dj.flat_exchange`, and nothing cuts them.

- A *band* is the tiles of a matrix that have the same rows. It is stored row by row,
  with the zeros that fill its tiles.
- A fragment's vector has its slabs, sorted by the shape of their bands.
- A *piece* is successive bands of one shape. Zeros fill the last piece of each shape.
  In a change, a piece is the arrays of a `flat_rule.Change` in turn, each for all of
  its tiles. In a mean, the tiles' agreements follow.
"""

import collections
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from decentral_jax._rules.flat_rule import message_bytes
from decentral_jax._rules.tiles import Tiling
from decentral_jax.sites._arrays._fragments import (
    FragmentLayout,
    Sizes,
    cuts_of_leaf,
    into_parts,
)


class Band(NamedTuple):
    """The shape of a band."""

    height: int
    across: int  # tiles
    width: int  # of a tile

    @property
    def size(self) -> int:
        return math.prod(self)


class BandSlab(NamedTuple):
    """The indices from `start` to `stop` of a leaf's first axis; a scalar has one."""

    leaf: int
    start: int
    stop: int
    shape: tuple[int, ...]
    tiling: Tiling  # of its own entries, of which only the numbers count
    band: Band
    offset: int = 0  # in the vector of its fragment

    @property
    def size(self) -> int:
        """Its entries with the zeros."""
        matrices, rows, columns = self.tiling
        height, _, width = self.band
        down, across = math.ceil(rows / height), math.ceil(columns / width)
        return matrices * down * height * across * width

    def in_vector(self, vector: np.ndarray) -> np.ndarray:
        """Returns a view of the slab's entries, as `[matrices, rows, columns]`."""
        matrices, rows, columns = self.tiling
        width = math.ceil(columns / self.band.width) * self.band.width
        stored = vector[self.offset : self.offset + self.size]
        return stored.reshape(matrices, -1, width)[:, :rows, :columns]


class BandPiece(NamedTuple):
    """Successive bands in the vector of a fragment."""

    offset: int
    bands: int
    band: Band

    @property
    def tiles(self) -> int:
        return self.bands * self.band.across

    def in_vector(self, vector: np.ndarray) -> np.ndarray:
        """Returns a view, `[bands, height, across, width]`."""
        entries = vector[self.offset : self.offset + self.bands * self.band.size]
        return entries.reshape(self.bands, *self.band)

    def nbytes(self, *, is_mean: bool = False) -> int:
        height, _, width = self.band
        return self.tiles * message_bytes(height, width, is_mean=is_mean)


BandLayout = FragmentLayout[BandSlab, BandPiece]


def divide(shapes: Sequence[Sequence[int]], sizes: Sizes) -> list[BandLayout]:
    """Returns the fragments of leaves; a small model may have fewer than planned."""
    by_fragment = collections.defaultdict(list)
    entries = collections.Counter()  # by the shape of a band
    for number, slab in _slabs([tuple(x) for x in shapes], sizes):
        by_fragment[number].append(slab)
        entries[slab.band] += slab.size
    counts = {
        band: sizes.per_piece(band.size, total, len(by_fragment))
        for band, total in entries.items()
    }
    return [_layout(slabs, counts, sizes) for slabs in by_fragment.values()]


def _slabs(
    shapes: list[tuple[int, ...]], sizes: Sizes
) -> Iterator[tuple[int, BandSlab]]:
    """Yields the slabs, each after the number of its fragment."""
    total, done = sum(map(math.prod, shapes)), 0
    for leaf, shape in enumerate(shapes):
        if not math.prod(shape):
            continue
        whole = Tiling.of(shape)
        (_, across), (height, width) = whole.grid, whole.tile
        # A leaf can be cut where an index of its first axis begins a band.
        if len(shape) <= 1:
            band, unit = Band(1, 1, width), width
        elif whole.matrices > 1:
            band, unit = Band(height, across, width), 1
        else:
            rows_per_index = whole.rows // shape[0]
            band = Band(height, across, width)
            unit = math.lcm(height, rows_per_index) // rows_per_index
        for number, start, stop in cuts_of_leaf(shape, unit, done, total, sizes):
            own_shape = (stop - start, *shape[1:]) if shape else ()
            size = math.prod(own_shape)
            if len(shape) <= 1:
                tiling = Tiling(1, 1, size)
            elif whole.matrices > 1:
                tiling = whole._replace(matrices=size // (whole.rows * whole.columns))
            else:
                tiling = whole._replace(rows=size // whole.columns)
            yield number, BandSlab(leaf, start, stop, own_shape, tiling, band)
        done += math.prod(shape)


def _layout(slabs: list[BandSlab], counts: dict[Band, int], sizes: Sizes) -> BandLayout:
    placed, pieces, size = [], [], 0
    ordered = sorted(slabs, key=lambda x: x.band)
    for band, group in itertools.groupby(ordered, lambda x: x.band):
        start, piece_size = size, counts[band] * band.size
        for slab in group:
            placed.append(slab._replace(offset=size))
            size += slab.size
        size += (start - size) % piece_size
        offsets = range(start, size, piece_size)
        pieces += [BandPiece(offset, counts[band], band) for offset in offsets]
    return FragmentLayout(placed, into_parts(pieces, size, sizes), size)
