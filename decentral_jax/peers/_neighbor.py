"""A peer's link to one neighbor: one download and one upload at a time.

A model travels only if somebody asks for it, as soon as the sender has one that is new
enough. With each request, a peer names the model that it holds. If the sender knows all
changes since then, it sends only these.

Messages may get lost. The receiver therefore repeats its request until the answer is
complete, and asks anew if a piece is missing.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from decentral_jax.peers._transfers import (
    SMALL_BYTES,
    WINDOW,
    Copy,
    Download,
    Held,
    Layout,
    Offers,
    Snapshot,
    Upload,
)
from decentral_jax.peers._warnings import warn_of_refusal
from decentral_jax.peers._wire import (
    Ack,
    Answer,
    Cancel,
    Form,
    Kind,
    Phase,
    Piece,
    ProtocolMessage,
    Request,
    Status,
)

REPEAT = 1.0  # seconds after which a request or a question is sent again
# Seconds between two pieces of a model that do not count as silence.
STALL = 10.0


class Want(NamedTuple):
    """The model that a peer needs from a neighbor; see `Request`."""

    kind: Kind
    least: int
    best: int


class Neighbor:
    """What a peer knows of a neighbor, and what it asks of it and owes to it.

    Args:
      index: The neighbor's number.
      layout: The arrays that this peer exchanges.
      numbers: Yields rising numbers.
      send: Sends a message to the neighbor.
    """

    def __init__(
        self,
        index: int,
        layout: Layout,
        numbers: Iterator[int],
        send: Callable[[ProtocolMessage], None],
    ):
        self.index = index
        self.send = send
        self._layout = layout
        self._numbers = numbers
        # From the neighbor: what this peer still needs, and the last model that came.
        self.wanted: Want | None = None
        self.held: Held | None = None
        # To the neighbor: what it must have received before this peer may close.
        self.due: Want | None = None
        self.first_status: Status | None = None  # since the link came up
        self.set_link(is_up=False)

    def set_link(self, is_up: bool) -> None:
        """Forgets all that was under way: it may be another process from now on."""
        self.is_up = is_up
        self.is_late = False  # whether this peer has waited for it in vain
        self.is_refused = False  # whether it has another model, or sends nonsense
        self.status: Status | None = None  # the last one since its last model
        self.answer: Answer | None = None  # the last one that has begun to arrive
        self.download: Download | None = None
        self.request: Request | None = None  # that waits for a model of this peer
        self.turn = 0  # orders the requests of all neighbors by their arrival
        self.upload: Upload | None = None
        # Snapshots that it needs, although this peer may offer later ones meanwhile.
        self.owed: deque[Snapshot] = deque(maxlen=2)
        self.heard_at = -math.inf  # of progress; ahead of now while it is busy
        self._delivered: dict[Kind, int] = {}  # the steps that it has acknowledged
        self._last_request = -1
        # That of a small answer. It waits for a moment, in case a request can carry it.
        self._held_back: Ack | None = None
        self._handed_over: int | None = None  # the step that it gets to adopt
        if is_up:
            self.first_status = None

    @property
    def is_receiving(self) -> bool:
        """Whether a model of the neighbor has begun to arrive."""
        return self.download is not None and self.download.answer is not None

    @property
    def silent_since(self) -> float:
        """The time, possibly in the future, from which a peer's timeout counts."""
        is_sending = self.upload is not None and self.upload.acknowledged is not None
        return self.heard_at + (STALL if is_sending or self.is_receiving else 0.0)

    @property
    def lacks_due(self) -> bool:
        """Whether the neighbor has not yet acknowledged what is due."""
        if self.due is None:
            return False
        return self._delivered.get(self.due.kind, -1) < self.due.least

    def skips(self, step: int) -> bool:
        """Returns whether the neighbor has said that it takes no part in a step."""
        if self.status is None:
            return False
        if self.status.phase in (Phase.FINISHING, Phase.CLOSING, Phase.FAILED):
            return True
        # A leader knows its follower's step first. If it went on until the follower
        # says so, that one could be behind again on each arrival.
        first = self._handed_over if self.status.step is None else self.status.step
        return first is None or first > step

    # The download.

    def ask(self, want: Want, origin: Snapshot | None, now: float) -> None:
        """Sends a new request. `origin` is a model that the neighbor may have, too."""
        name = ""
        base = None
        # Changes pile up while a neighbor is always too late to be used.
        if self.held and len(self.held.copy.changes) <= self._layout.max_changes:
            name = self.held.answer.name
            base = self.held.copy
        elif origin:
            name = origin.name
            base = Copy(origin.arrays)
        layouts = self._layout.name, self._layout.handover_name
        completed = self._held_back.number if self._held_back else -1
        self._held_back = None
        request = Request(next(self._numbers), *want, name, *layouts, completed)
        self.download = Download(request, base, now)
        self.send(request)

    def cancel(self) -> None:
        """Gives up the download, if there is one."""
        if self.download:
            self.send(Cancel(self.download.request.number))
            self.download = None

    def repeat_if_due(self, now: float) -> None:
        """Says again what this peer has asked for, and how much has arrived."""
        if self._held_back:
            self.send(self._held_back)
            self._held_back = None
        download = self.download
        if download and now >= download.asked_at + REPEAT:
            download.asked_at = now
            self.send(download.request)
            if download.received:
                self._acknowledge(download)

    def take(self, piece: Piece, now: float) -> Download | None:
        """Adds a piece to the download, and returns the download if it is complete."""
        download = self.download
        if download is None or piece.number != download.request.number:
            return None
        if problem := download.problem_with(piece, self._layout):
            warn_of_refusal(f"peer {self.index}", problem)
            self.refuse()
            return None
        if download.answer is None:
            self._begin(download, piece.answer, now)
        if (piece.answer, piece.offset) != (download.answer, download.received):
            self.cancel()  # A piece is lost.
            return None
        if piece.data:
            download.write(piece)
            self.heard_at = now
        if download.is_complete:
            if download.received > SMALL_BYTES:
                self._acknowledge(download)
            else:
                self._held_back = Ack(piece.number, download.received)
            self.download = None
            return download
        if not download.received and self._is_too_old(download):
            self.cancel()
        elif not download.received:
            self._acknowledge(download)  # so that the sender knows that it takes part
        elif download.received - download.acknowledged >= WINDOW // 4:
            self._acknowledge(download)
        return None

    def refuse(self) -> None:
        """Asks the neighbor for nothing until its link comes up anew."""
        self.is_refused = True
        self.cancel()

    def _begin(self, download: Download, answer: Answer, now: float) -> None:
        download.begin(answer, self._layout)
        self.answer = answer
        self.heard_at = now
        self.is_late = False
        self.status = None

    def _is_too_old(self, download: Download) -> bool:
        """Returns whether an answer is for a step that this peer has left behind."""
        if download.answer is None or self.wanted is None:
            return False
        is_of_step = download.request.kind is Kind.STEP
        return is_of_step and download.answer.step < self.wanted.least

    def _acknowledge(self, download: Download) -> None:
        download.acknowledged = download.received
        self.send(Ack(download.request.number, download.received))

    # The upload.

    def note_request(self, request: Request) -> bool:
        """Keeps a request until `serve` can answer it. Returns whether it is new."""
        if self.upload and self.upload.number == request.completed:
            self._end_upload(self.upload)
        if request.number > self._last_request:
            self._last_request = request.number
            self.request = request
            self.turn = next(self._numbers)
            self.upload = None
            self.is_late = False
            self._handed_over = None
            return True
        if self.upload and self.upload.number == request.number:
            self.send(self.upload.empty_piece())
        return False

    def note_cancel(self, cancel: Cancel) -> None:
        if cancel.number >= self._last_request:
            self._last_request = cancel.number
            self.request = None
            self.upload = None

    def serve(self, kind: Kind, offers: Offers) -> None:
        """Begins to answer the neighbor's request, if a snapshot is new enough."""
        request = self.request
        assert request
        owed = self.owed if kind is Kind.STEP else ()
        snapshots = [x for x in (offers.latest, *owed) if x and x.step >= request.least]
        if not snapshots:
            return
        snapshot = min(snapshots, key=lambda x: abs(x.step - request.best))
        changes = offers.changes(request.held, snapshot)
        # Two peers average only if both do so, in the same step: that keeps the mean.
        is_withheld = snapshot.partner is not None and (
            (snapshot.partner, snapshot.step) != (self.index, request.best)
        )
        is_withheld |= not (snapshot.readers is None or self.index in snapshot.readers)
        if is_withheld and request.kind is not Kind.HANDOVER:
            form, arrays = Form.WITHHELD, []
        elif changes is None:
            form, arrays = Form.WHOLE, snapshot.arrays
        else:
            form, arrays = Form.CHANGES, [x for change in changes for x in change]
        about = snapshot.name, snapshot.process, snapshot.step, snapshot.weight
        answer = Answer(kind, *about, form, len(changes or ()), snapshot.members)
        if request.kind is Kind.HANDOVER:
            self._handed_over = snapshot.step
        self.request = None
        self.upload = Upload(request.number, answer, arrays)
        for piece in self.upload.first_pieces():
            self.send(piece)

    def note_ack(self, ack: Ack, now: float) -> None:
        """Sends further pieces, or notes that the neighbor has the model."""
        upload = self.upload
        if upload is None or ack.number != upload.number:
            return
        if upload.acknowledged is None or ack.received > upload.acknowledged:
            upload.acknowledged = ack.received
            self.heard_at = now
        if ack.received < upload.size:
            for piece in upload.next_pieces():
                self.send(piece)
        else:
            self._end_upload(upload)

    def _end_upload(self, upload: Upload) -> None:
        self.upload = None
        if upload.answer.form is not Form.WITHHELD:
            self._delivered[upload.answer.kind] = upload.answer.step
            self.release(upload.answer.step)

    def release(self, step: int) -> None:
        """Frees the snapshots up to a step, which the neighbor no longer needs."""
        while self.owed and self.owed[0].step <= step:
            self.owed.popleft()
