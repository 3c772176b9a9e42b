"""Models on their way: what a peer offers, and one upload or download of it.

A model is a list of arrays. It travels as their bytes, in pieces, and the sender stays
at most `WINDOW` bytes ahead of what the receiver has acknowledged. So no queue on the
way, not even a relay's, ever holds a whole model.
"""

import dataclasses
import math
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from decentral_jax.peers import _buffers
from decentral_jax.peers._wire import (
    DATA_FRAMES,
    FRAME,
    Answer,
    Form,
    Kind,
    Piece,
    Request,
)

PIECE = DATA_FRAMES * FRAME
WINDOW = 8 * PIECE
MAX_CHANGES = 1000  # in one answer
# Larger answers begin with a piece without data, which arrives soon on any link.
SMALL_BYTES = FRAME // 16

Arrays = Sequence[Any]  # whatever `np.asarray` takes


class ArrayType(NamedTuple):
    """The shape and the dtype of an array."""

    shape: tuple[int, ...]
    dtype: np.dtype


def bytes_of(array: Any) -> memoryview:
    """Returns the bytes of an array, without a copy if it is on the host."""
    return np.asarray(array).reshape(-1).view(np.uint8).data


def _total_bytes(types: Sequence[ArrayType]) -> int:
    return sum(math.prod(shape) * dtype.itemsize for shape, dtype in types)


class Layout(NamedTuple):
    """The arrays that peers exchange."""

    name: str  # equal for all peers whose models can be mixed
    model: Sequence[ArrayType]
    change: Sequence[ArrayType] = ()  # of one step; none without a compressor
    handover_name: str = ""  # equal for peers with the same outer optimizer
    handover: Sequence[ArrayType] = ()  # none without an outer optimizer

    @property
    def max_changes(self) -> int:
        """The most changes in an answer: more would have more bytes than the model."""
        if not self.change:
            return 0
        fitting = _total_bytes(self.model) // max(_total_bytes(self.change), 1)
        return min(fitting, MAX_CHANGES)


class Snapshot(NamedTuple):
    """A model that a peer offers. Its arrays must not change afterward."""

    step: int
    arrays: Arrays
    change: Arrays | None = None  # what turns the previous snapshot into this one
    weight: float = 1.0  # how much it counts in an average
    # A hash of the arrays, if neighbors may have the same ones. It spares the transfer.
    digest: str = ""
    members: tuple[int, ...] = ()  # see `Answer`
    readers: Collection[int] | None = None  # the peers that may get it; None for all
    # `Protocol` sets the next two fields, and in a step also the partner.
    name: str = ""  # the digest, or a name that no other snapshot has
    process: int = 0
    partner: int | None = None  # the only peer that may use it; None for all


class Offers:
    """The latest snapshot of one kind, and the changes that have led to it."""

    def __init__(self, max_changes: int = 0):
        self.latest: Snapshot | None = None
        # A snapshot with a digest, as long as neighbors may still send changes of it.
        self.origin: Snapshot | None = None
        # Names of successive snapshots, each with the change that has led to it.
        self._chain: deque[tuple[str, Arrays]] = deque(maxlen=max_changes + 1)

    def begin(self, origin: Snapshot) -> None:
        """Sets the model to which the first change applies, without offering it."""
        self.origin = origin
        self._chain.append((origin.name, ()))

    def add(self, snapshot: Snapshot) -> None:
        """Replaces the latest snapshot."""
        is_next = self.latest is None or snapshot.step == self.latest.step + 1
        if snapshot.change is None or not is_next:
            self._chain.clear()
        self._chain.append((snapshot.name, snapshot.change or ()))
        self.latest = snapshot
        if snapshot.digest:
            self.origin = snapshot
        elif self.origin and self._chain[0][0] != self.origin.name:
            self.origin = None

    def changes(self, held: str, snapshot: Snapshot) -> list[Arrays] | None:
        """Returns the changes from a named model to a snapshot, if all are known."""
        names = [name for name, _ in self._chain]
        if held not in names or snapshot.name not in names[names.index(held) :]:
            return None
        places = range(names.index(held) + 1, names.index(snapshot.name) + 1)
        return [self._chain[k][1] for k in places]


class _Cursor:
    """Walks through the bytes of some arrays."""

    def __init__(self, arrays: Arrays):
        self._rest = deque(map(bytes_of, arrays))
        self.size = sum(map(len, self._rest))
        self.offset = 0

    @property
    def contiguous(self) -> int:
        """The number of bytes up to the end of the next array."""
        return len(self._rest[0])

    def advance(self, count: int) -> Iterator[memoryview]:
        """Yields views of the next bytes, as many as there are up to `count`."""
        while count and self._rest:
            view = self._rest.popleft()
            if len(view) > count:
                self._rest.appendleft(view[count:])
                view = view[:count]
            count -= len(view)
            self.offset += len(view)
            yield view


class Upload:
    """The answer to one request, from the sender's side."""

    def __init__(self, number: int, answer: Answer, arrays: Arrays):
        self.number = number
        self.answer = answer
        self._cursor = _Cursor(arrays)
        self.size = self._cursor.size
        self.acknowledged: int | None = None  # bytes; None before any acknowledgment

    def first_pieces(self) -> list[Piece]:
        """Returns the pieces with which the answer begins."""
        announcement = [] if 0 < self.size <= SMALL_BYTES else [self.empty_piece()]
        return announcement + self.next_pieces()

    def next_pieces(self) -> list[Piece]:
        """Returns the pieces for which the window has room."""
        pieces = []
        end = min(self.size, (self.acknowledged or 0) + WINDOW)
        while (offset := self._cursor.offset) < end:
            # Small arrays share a piece, but the rest of a large one is not copied.
            count = max(min(self._cursor.contiguous, PIECE), FRAME)
            views = list(self._cursor.advance(count))
            data = views[0] if len(views) == 1 else b"".join(views)
            pieces.append(Piece(self.number, self.answer, offset, data))
        return pieces

    def empty_piece(self) -> Piece:
        """Returns a piece by which the receiver sees whether it has missed others."""
        return Piece(self.number, self.answer, self._cursor.offset)


@dataclasses.dataclass
class Copy:
    """A neighbor's model at this peer.

    The protocol appends changes, with their steps. Whoever computes with the model
    removes them, and replaces `arrays`.
    """

    arrays: Arrays
    changes: deque[tuple[int, Arrays]] = dataclasses.field(default_factory=deque)


class Held(NamedTuple):
    """A model that has arrived: the copy with its changes up to `answer.step`."""

    answer: Answer
    copy: Copy


class Download:
    """A request and its answer, from the receiver's side.

    Args:
      request: What was asked.
      base: The model that `request.held` names.
      now: The time at which it was asked.
    """

    def __init__(self, request: Request, base: Copy | None, now: float):
        self.request = request
        self.asked_at = now
        self.answer: Answer | None = None  # known from the first piece on
        self.acknowledged = 0
        self._base = base
        self._groups: list[Arrays] = []  # one model, or each of the changes
        self._cursor = _Cursor(())

    @property
    def received(self) -> int:
        """The number of bytes that have arrived."""
        return self._cursor.offset

    @property
    def is_complete(self) -> bool:
        """Whether all bytes have arrived, once there is an answer."""
        return self._cursor.offset == self._cursor.size

    def problem_with(self, piece: Piece, layout: Layout) -> str | None:
        """Returns why no correct peer would send this piece, or None."""
        answer = piece.answer
        end = piece.offset + len(piece.data)
        if answer == self.answer and end <= self._cursor.size:
            return None  # The usual case, which must be quick.
        asked = self.request.kind
        kinds = [asked]
        if asked is Kind.HANDOVER:
            kinds = [asked, Kind.STEP] if layout.handover else [Kind.STEP]
        if answer.kind not in kinds:
            return f"it sent a model of kind {answer.kind}"
        is_of_training = answer.kind in (Kind.STEP, Kind.HANDOVER)
        if is_of_training and not 0 <= answer.step < 2**31:
            return f"it sent the step {answer.step}"
        if not 0 < answer.weight < 2**63:
            return f"it sent the weight {answer.weight}"
        if answer.form is Form.CHANGES and (
            self._base is None or not 0 <= answer.changes <= layout.max_changes
        ):
            return f"it sent {answer.changes} changes"
        if answer.kind is Kind.HANDOVER and answer.form is not Form.WHOLE:
            return "it sent only a part of its state"
        size = sum(map(_total_bytes, self._group_types(answer, layout)))
        if end > size:
            return f"it sent more than {size} bytes"
        return None

    def begin(self, answer: Answer, layout: Layout) -> None:
        """Allocates the arrays of an answer, whose size this peer's layout decides."""
        self.answer = answer
        self._groups = [
            list(map(_empty, types)) for types in self._group_types(answer, layout)
        ]
        self._cursor = _Cursor([x for group in self._groups for x in group])

    def write(self, piece: Piece) -> None:
        """Copies the next piece into the arrays."""
        rest = memoryview(piece.data)
        for view in self._cursor.advance(len(rest)):
            view[:] = rest[: len(view)]
            rest = rest[len(view) :]

    def result(self) -> Held | None:
        """Returns the model of a complete answer, or None if it is withheld."""
        assert self.answer
        if self.answer.form is Form.WITHHELD:
            return None
        if self.answer.form is Form.WHOLE:
            return Held(self.answer, Copy(self._groups[0]))
        assert self._base
        first_step = self.answer.step - self.answer.changes + 1
        self._base.changes.extend(enumerate(self._groups, first_step))
        return Held(self.answer, self._base)

    @staticmethod
    def _group_types(answer: Answer, layout: Layout) -> list[Sequence[ArrayType]]:
        if answer.form is Form.WITHHELD:
            return []
        if answer.form is Form.CHANGES:
            return [layout.change] * answer.changes
        if answer.kind is Kind.OBJECTION:
            return [()]
        return [layout.handover if answer.kind is Kind.HANDOVER else layout.model]


def _empty(like: ArrayType) -> np.ndarray:
    return _buffers.empty(_total_bytes([like])).view(like.dtype).reshape(like.shape)
