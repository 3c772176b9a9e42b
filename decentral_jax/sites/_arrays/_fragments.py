"""How a streamed model is divided, whatever its sharding. This is part of format 2.

- A *slab* is a range of the first axis of a leaf, which belongs to one *fragment*.
  Successive slabs form fragments of about equal sizes.
- A fragment is stored as one float32 vector: its slabs, sorted by the length of their
  blocks (see `Blocks`), and with the zeros that fill these blocks.
- A *piece* is successive blocks of one length, on which the CPU works at once. Zeros
  fill the last piece of each length. In a change, a piece is the planes of a `Message`,
  then its levels. In a mean, the blocks' agreements follow, in bfloat16.
- A *part* is a file with successive pieces.
- A *section* is a file with successive entries of all fragments' vectors. In a
  snapshot, those of the outer momentum follow.
"""

import collections
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

import numpy as np

from decentral_jax._rules import block_rule
from decentral_jax._rules.block_rule import Blocks, Rule, message_bytes

MOST_FRAGMENTS = 8
# Each round has a fixed latency, and more fragments shorten only the time of its bytes.
# The best number grows with the root of the model's size, in units of this one.
FRAGMENT_UNIT = 2**21
# A round that merges its changes takes half as many round trips more. So each site
# reads all changes itself, as long as these have at most so many bytes, and are so few.
UNMERGED_BYTES = 2**19
MOST_SMALL_CHANGES = 8
# These numbers suit 50 Mbit/s with a round trip of 60 ms.
USUAL_REQUEST_BYTES = 375_000
# On any link, a stage of a round also carries the headers and descriptions of all
# sites.
ROUND_BYTES = 8000


class Sizes(NamedTuple):
    """The numbers of the division, in entries unless they count something else."""

    fragments: int
    bits: int = block_rule.BITS
    shortest_row: int = block_rule.SHORTEST_ROW
    longest_block: int = block_rule.LONGEST_BLOCK
    smallest_piece: int = 2**12
    largest_piece: int = 2**17
    pieces: int = 32  # per fragment and length of a block, if their sizes allow that
    # Sites share the merging by parts, so there should be as many as sites. But a small
    # part wastes requests, and a large one takes long to repeat.
    smallest_part: int = 2**18
    largest_part: int = 2**24
    parts: int = 16  # per fragment, if their sizes allow that
    section: int = 2**20
    most_unmerged: int = 2  # changes

    def per_piece(self, length: int, entries: int, fragments: int) -> int:
        """Returns the blocks in a piece, given the model's entries in such blocks.

        All pieces with blocks of one length have one shape, which compiles once.
        """
        usual = entries // (fragments * self.pieces)
        size = min(max(usual, self.smallest_piece), self.largest_piece)
        return max(min(size, entries) // length, 1)


def default_numbers(shapes: Sequence[Sequence[int]]) -> dict[str, Any]:
    """Returns the field "streaming" of the manifest of a new run."""
    return {"sizes": sizes_for(shapes, None)._asdict(), "rule": Rule()._asdict()}


def sizes_for(shapes: Sequence[Sequence[int]], request_bytes: int | None) -> Sizes:
    """Chooses the sizes of a new run; `request_bytes` is a result of `_link.agree`."""
    size = sum(map(math.prod, shapes))
    # On a narrow link, requests are cheap, and so all sizes shrink.
    scale = 1.0
    if request_bytes is not None:
        scale = min((request_bytes + ROUND_BYTES) / USUAL_REQUEST_BYTES, 1.0)
    # With two, a slow site can send one fragment while the other has its round.
    count = min(max(round(math.sqrt(size / FRAGMENT_UNIT / scale)), 2), MOST_FRAGMENTS)
    usual = Sizes(count)
    change_bytes = max(size * usual.bits // 8 // count, 1)
    affordable = min(int(scale * UNMERGED_BYTES) // change_bytes, MOST_SMALL_CHANGES)
    return usual._replace(
        most_unmerged=max(usual.most_unmerged, affordable),
        smallest_part=int(scale * usual.smallest_part),
        # Sites share the upload of the last model by sections.
        section=min(max(int(scale * usual.section), size // 32), usual.section),
    )


class BlockSlab(NamedTuple):
    """The indices from `start` to `stop` of a leaf's first axis; a scalar has one."""

    leaf: int
    start: int
    stop: int
    shape: tuple[int, ...]
    rows: int
    row_length: int
    length: int  # of a block
    offset: int = 0  # in the vector of its fragment

    @property
    def blocks(self) -> int:
        """The number of its blocks."""
        return self.rows * math.ceil(self.row_length / self.length)

    def in_vector(self, vector: np.ndarray) -> np.ndarray:
        """Returns a view of the slab's entries, as `[rows, row_length]`."""
        stored = vector[self.offset : self.offset + self.blocks * self.length]
        return stored.reshape(self.rows, -1)[:, : self.row_length]


class BlockPiece(NamedTuple):
    """Successive blocks in the vector of a fragment."""

    offset: int
    blocks: int
    length: int

    def in_vector(self, vector: np.ndarray) -> np.ndarray:
        entries = vector[self.offset : self.offset + self.blocks * self.length]
        return entries.reshape(self.blocks, self.length)

    def nbytes(self, *, is_mean: bool = False) -> int:
        return message_bytes(self.blocks, self.length, is_mean=is_mean)


class AnyPiece(Protocol):
    """What a layout needs to know of a piece."""

    @property
    def offset(self) -> int:
        """Its place in the vector of its fragment."""
        ...

    def nbytes(self, *, is_mean: bool = False) -> int:
        """Returns its bytes in a change, or in a mean."""
        ...


SlabKind = TypeVar("SlabKind")
PieceKind = TypeVar("PieceKind", bound=AnyPiece)


class FragmentLayout(NamedTuple, Generic[SlabKind, PieceKind]):
    """The slabs and parts of one fragment."""

    slabs: list[SlabKind]
    parts: list[list[PieceKind]]
    size: int  # of its vector

    def part_bytes(self, *, is_mean: bool = False) -> list[int]:
        return [sum(x.nbytes(is_mean=is_mean) for x in part) for part in self.parts]


BlockLayout = FragmentLayout[BlockSlab, BlockPiece]


def divide(shapes: Sequence[Sequence[int]], sizes: Sizes) -> list[BlockLayout]:
    """Returns the fragments of leaves; a tiny model may have fewer than planned."""
    if sizes.bits != block_rule.BITS:
        raise ValueError(
            f"the run has changes of {sizes.bits} bits, which this version of "
            "decentral_jax cannot read: install the version that has written it."
        )
    by_fragment = collections.defaultdict(list)
    entries = collections.Counter()  # by the length of a block
    for number, slab in _slabs([tuple(x) for x in shapes], sizes):
        by_fragment[number].append(slab)
        entries[slab.length] += slab.blocks * slab.length
    counts = {
        length: sizes.per_piece(length, total, len(by_fragment))
        for length, total in entries.items()
    }
    return [_layout(slabs, counts, sizes) for slabs in by_fragment.values()]


def _slabs(
    shapes: list[tuple[int, ...]], sizes: Sizes
) -> Iterator[tuple[int, BlockSlab]]:
    """Yields the slabs, each after the number of its fragment."""
    total, done = sum(map(math.prod, shapes)), 0
    for leaf, shape in enumerate(shapes):
        size = math.prod(shape)
        if not size:
            continue
        blocks = Blocks.of(shape, sizes.shortest_row, sizes.longest_block)
        length = shape[0] if shape else 1
        # A leaf can be cut where an index of its first axis begins a block.
        unit = blocks.length if len(shape) == 1 else 1 if blocks.rows > 1 else length
        for number, start, stop in cuts_of_leaf(shape, unit, done, total, sizes):
            own_shape = (stop - start, *shape[1:]) if shape else ()
            rows, row_length = 1, math.prod(own_shape)
            if blocks.rows > 1:
                rows, row_length = row_length // shape[-1], shape[-1]
            slab = BlockSlab(
                leaf, start, stop, own_shape, rows, row_length, blocks.length
            )
            yield number, slab
        done += size


def cuts_of_leaf(
    shape: tuple[int, ...], unit: int, done: int, total: int, sizes: Sizes
) -> Iterator[tuple[int, int, int]]:
    """Yields the fragment, the start, and the stop of each slab of a leaf.

    Its first axis is cut at multiples of `unit`. Of the model's `total` entries, `done`
    come before it.
    """
    size, length = math.prod(shape), shape[0] if shape else 1
    unit_size, units = size // length * unit, math.ceil(length / unit)
    # Each unit belongs to the fragment in which its middle lies.
    middles = done + np.minimum((np.arange(units) + 0.5) * unit_size, size - 0.5)
    numbers = (middles * sizes.fragments // total).astype(int)
    starts = [0, *(np.flatnonzero(np.diff(numbers)) + 1).tolist(), units]
    for first, end in itertools.pairwise(starts):
        yield int(numbers[first]), first * unit, min(end * unit, length)


def _layout(
    slabs: list[BlockSlab], counts: dict[int, int], sizes: Sizes
) -> BlockLayout:
    placed, pieces, size = [], [], 0
    ordered = sorted(slabs, key=lambda x: x.length)
    for length, group in itertools.groupby(ordered, lambda x: x.length):
        start, piece_size = size, counts[length] * length
        for slab in group:
            placed.append(slab._replace(offset=size))
            size += slab.blocks * length
        size += (start - size) % piece_size
        pieces += [
            BlockPiece(x, counts[length], length)
            for x in range(start, size, piece_size)
        ]
    return FragmentLayout(placed, into_parts(pieces, size, sizes), size)


def into_parts(
    pieces: list[PieceKind], size: int, sizes: Sizes
) -> list[list[PieceKind]]:
    """Groups the pieces of a fragment with `size` entries."""
    count = min(sizes.parts, size // sizes.smallest_part)
    count = max(count, math.ceil(size / sizes.largest_part))
    groups = itertools.groupby(pieces, lambda x: x.offset * count // size)
    return [list(part) for _, part in groups]
