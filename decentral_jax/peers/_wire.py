"""The messages of peers, and how they are written as frames.

The first frame is a JSON object with the protocol's version, the message's type, its
sender and receiver, and its fields. A `Piece` has its data in further frames.
"""

import enum
import functools
import json
import types
import typing
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from decentral_jax._core import bounded_json

# A message that states no version has version 1.
VERSION = 2
# Most bytes of a frame. A connection counts as dead if no whole frame arrives in time,
# so that larger ones would need a faster link.
FRAME = 256 * bounded_json.KIB
# Most frames with the data of a message. Each message costs its receiver a wake-up.
DATA_FRAMES = 4
# Most bytes of a `Report`, which only `python -m decentral_jax.peers` receives.
MAX_REPORT_BYTES = 16 * bounded_json.MIB
LARGEST = 2**63  # integers in messages are smaller

Data = bytes | memoryview


class Phase(enum.StrEnum):
    """The states of a peer. `_protocol.TRANSITIONS` says which follows which."""

    MEETING = enum.auto()  # is new, and asks what its neighbors do
    TRAINING = enum.auto()  # exchanges a model in each step
    ALONE = enum.auto()  # has lost all neighbors, and trains without them
    RETURNED = enum.auto()  # was alone, and asks what its neighbors have done meanwhile
    FOLLOWING = enum.auto()  # downloads a neighbor's model, in order to adopt it
    FINISHING = enum.auto()  # agrees with the others on one last model
    CLOSING = enum.auto()  # delivers what neighbors still need
    FAILED = enum.auto()  # raises an error at each call


class Kind(enum.StrEnum):
    """What a peer offers."""

    STEP = enum.auto()  # its model in a step
    HANDOVER = enum.auto()  # the model and the outer state for a peer that follows it
    PARTIAL = enum.auto()  # the mean of some last models; see `_last_model`
    RESULT = enum.auto()  # the mean of all last models
    OBJECTION = enum.auto()  # no model, but whether that mean lacks a peer


class Form(enum.StrEnum):
    """How a model travels."""

    WHOLE = enum.auto()
    CHANGES = enum.auto()  # of the model that the receiver holds; possibly none
    WITHHELD = enum.auto()  # not at all, because it is meant for another partner


# Messages of `_protocol`.


class Status(NamedTuple):
    """What a peer does. It answers a question, or a request that has to wait."""

    phase: Phase
    layout: str  # see `_transfers.Layout.name`
    step: int | None  # in which it takes part; None if it does not know yet
    is_busy: bool  # whether it waits for a model that is on its way
    is_question: bool  # whether it wants the receiver's status


class Request(NamedTuple):
    """Asks for a model. It replaces the sender's earlier requests."""

    number: int  # rises with each new request, and stays if one is repeated
    kind: Kind
    least: int  # the least step that will do
    best: int  # of several steps, the closest to this one is wanted
    held: str  # the name of a model that the asking peer has, or ""
    layout: str  # see `_transfers.Layout.name`
    handover_layout: str
    completed: int = -1  # an earlier request whose answer has arrived, as by an `Ack`


class Answer(NamedTuple):
    """Describes the model that a request gets."""

    kind: Kind
    name: str
    process: int  # see `Heard.processes`
    step: int
    weight: float
    form: Form
    changes: int  # their number; they belong to successive steps that end at `step`
    members: tuple[int, ...] = ()  # the peers in a mean, or on an objection's path


class Piece(NamedTuple):
    """Some bytes of an answer. One without data only shows how far the sender is."""

    number: int  # of the request
    answer: Answer
    offset: int
    data: Data = b""


class Ack(NamedTuple):
    """Says how many bytes of an answer have arrived, which makes room for more."""

    number: int
    received: int


class Cancel(NamedTuple):
    """Withdraws a request."""

    number: int


# Messages of `_routes` and `_membership`.


class Member(NamedTuple):
    """Where a peer can be reached."""

    peer: int
    address: str  # "" if it does not listen
    relay: int | None = None  # a peer to which it keeps a connection
    revision: int = 0  # rises when the peer changes the other fields


class Hello(NamedTuple):
    """The first message on a connection, in both directions."""

    member: Member
    session: int  # tells successive processes with the same peer number apart
    dialed: str  # the address at which the sender has reached the receiver, or ""
    seen_host: str  # the IP address from which the receiver has connected, or ""


class Unreachable(NamedTuple):
    """The answer of a relay that has no connection to the receiver of a message."""

    peer: int


class Sighting(NamedTuple):
    """A peer, and the seconds since anybody has heard from it."""

    member: Member
    age: float


class Members(NamedTuple):
    """The peers that the sender believes to be present, including itself."""

    sightings: list[Sighting]
    is_question: bool  # whether it wants the receiver's list


# Messages of `python -m decentral_jax.peers`.


class Query(NamedTuple):
    """Asks for a `Report`."""


class ReportedNeighbor(NamedTuple):
    """What a peer knows of a neighbor."""

    member: Member
    is_connected: bool
    step: int | None  # of its last model


class Report(NamedTuple):
    """A peer's row in the table."""

    step: int
    received: int
    metrics: list[tuple[str, float]]
    neighbors: list[ReportedNeighbor]


ProtocolMessage = Status | Request | Piece | Ack | Cancel
Message = ProtocolMessage | Hello | Unreachable | Members | Query | Report
_TYPES = {kind.__name__: kind for kind in typing.get_args(Message)}


class Envelope(NamedTuple):
    """A message with the numbers of its sender and of its receiver."""

    sender: int
    receiver: int | None  # None for whoever is at the other end of the connection
    message: Message


class OtherVersionError(ValueError):
    """A message is of another version of the protocol."""

    def __init__(self, version: int):
        super().__init__(
            f"speaks version {version} of the peers' protocol, and this peer version "
            f"{VERSION}: install the same version of decentral_jax on all machines"
        )


def encode(envelope: Envelope) -> list[Data]:
    """Returns the frames of a message."""
    message = envelope.message
    is_piece = isinstance(message, Piece)
    header = {
        "version": VERSION,
        "type": type(message).__name__,
        "sender": envelope.sender,
        "receiver": envelope.receiver,
        "fields": message[:-1] if is_piece else message,
    }
    data = memoryview(message.data if is_piece else b"")
    frames = [data[start : start + FRAME] for start in range(0, len(data), FRAME)]
    return [json.dumps(header).encode(), *frames]


def decode(frames: Sequence[Data], max_bytes: int = FRAME) -> list[Envelope]:
    """Inverts `encode`. Anything may arrive, so it checks the type of every field.

    Returns one message; or, of a `Piece`, one per frame of data, which spares a copy.

    Raises:
      OtherVersionError: If the message is JSON, but not of this version.
      ValueError: If the frames are not a message.
    """
    header = bounded_json.loads(bytes(frames[0]), max_bytes)
    version = header.get("version", 1) if isinstance(header, dict) else 1
    if version != VERSION:
        raise OtherVersionError(_reader(int)(version))
    kind = _TYPES.get(_reader(str)(header.get("type")))
    fields = header.get("fields")
    if kind is None or not isinstance(fields, list):
        raise ValueError("it has no known type")
    if len(frames) > 1 + DATA_FRAMES * (kind is Piece):
        raise ValueError(f"it has {len(frames)} frames")
    sender = _reader(int)(header.get("sender"))
    receiver = header.get("receiver")
    receiver = None if receiver is None else _reader(int)(receiver)
    if kind is not Piece:
        return [Envelope(sender, receiver, _reader(kind)(fields))]
    number, answer, offset, _ = _reader(Piece)([*fields, b""])
    envelopes = []
    for data in frames[1:] or [b""]:
        envelopes.append(
            Envelope(sender, receiver, Piece(number, answer, offset, data))
        )
        offset += len(data)
    return envelopes


@functools.cache
def _reader(annotation: Any) -> Callable[[Any], Any]:
    """Returns a function that gives a JSON value a type, or raises a ValueError."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)

    def check(value: Any, kind: type) -> Any:
        if type(value) is not kind or (kind is int and not -LARGEST < value < LARGEST):
            raise ValueError(f"a field is not of type {annotation}")
        return value

    def read_fields(value: Any, readers: list[Callable[[Any], Any]]) -> list[Any]:
        pairs = zip(readers, check(value, list), strict=True)
        return [read(field) for read, field in pairs]

    if annotation == Data:  # which is a frame, and no JSON value
        return lambda value: value
    if origin is types.UnionType:  # with None
        read_first = _reader(arguments[0])
        return lambda value: None if value is None else read_first(value)
    if origin is list:
        return lambda value: list(map(_reader(arguments[0]), check(value, list)))
    if origin is tuple and arguments[-1] is Ellipsis:
        return lambda value: tuple(map(_reader(arguments[0]), check(value, list)))
    if origin is tuple:
        return lambda value: tuple(read_fields(value, list(map(_reader, arguments))))
    if issubclass(annotation, tuple):
        readers = list(map(_reader, typing.get_type_hints(annotation).values()))
        return lambda value: annotation(*read_fields(value, readers))
    if issubclass(annotation, enum.Enum):
        return lambda value: annotation(check(value, str))
    if annotation is float:
        return lambda value: value if type(value) is float else float(check(value, int))
    return functools.partial(check, kind=annotation)
