"""Messages as frames, and modules that have neither sockets nor clocks."""

import ast
import json
import typing
from pathlib import Path

import numpy as np
import pytest

from decentral_jax.peers import _buffers, _wire
from decentral_jax.peers._wire import Envelope, Form, Kind, Member, Phase

MEMBER = Member(3, "10.0.0.1:7000", 4, 1)
ANSWER = _wire.Answer(Kind.STEP, "name", 7, 5, 1.5, Form.CHANGES, 2, (0, 3))
MESSAGES = [
    _wire.Status(Phase.FOLLOWING, "layout", None, True, False),
    _wire.Request(1, Kind.HANDOVER, 0, 2**62, "held", "layout", ""),
    _wire.Piece(1, ANSWER, 16, b"data"),
    _wire.Ack(1, 20),
    _wire.Cancel(1),
    _wire.Hello(MEMBER, 9, "", "10.0.0.2"),
    _wire.Unreachable(3),
    _wire.Members([_wire.Sighting(MEMBER, 0.5)], True),
    _wire.Query(),
    _wire.Report(2, 0, [("loss", 0.5)], [_wire.ReportedNeighbor(MEMBER, True, 1)]),
]


def test_every_message_arrives_as_it_was():
    assert tuple(map(type, MESSAGES)) == typing.get_args(_wire.Message)
    for message in MESSAGES:
        envelope = Envelope(1, None, message)
        arrived = _wire.decode([*map(bytes, _wire.encode(envelope))])
        assert repr(arrived) == repr([envelope])  # with the same types


def test_a_large_piece_travels_in_frames(monkeypatch):
    monkeypatch.setattr(_wire, "FRAME", 3)
    frames = _wire.encode(Envelope(1, 2, _wire.Piece(1, ANSWER, 16, b"weights")))
    pieces = [x.message[2:] for x in _wire.decode(frames)]
    assert pieces == [(16, b"wei"), (19, b"ght"), (22, b"s")]


def damaged(value):
    """Yields copies of a JSON value with one part of a type that no field has."""
    yield from ({}, 10**400)
    if isinstance(value, list):
        yield [*value, {}]
        for k, item in enumerate(value):
            yield from ([*value[:k], x, *value[k + 1 :]] for x in damaged(item))


def test_a_damaged_message_raises_a_value_error():
    for message in MESSAGES:
        first, *rest = _wire.encode(Envelope(1, 2, message))
        header = json.loads(first)
        cases = [[first, *rest, *[b"more"] * 4], [first[:-1], *rest], [b"[" * 100_000]]
        for name in header:
            changed = (header | {name: x} for x in damaged(header[name]))
            cases += [[json.dumps(x).encode(), *rest] for x in changed]
        for frames in cases:
            with pytest.raises(ValueError, match=r"\w") as caught:
                _wire.decode(frames)
            assert caught.type is not _wire.OtherVersionError


@pytest.mark.parametrize(
    "name",
    [
        "_wire",
        "_transfers",
        "_neighbor",
        "_schedule",
        "_protocol",
        "_last_model",
        "_routes",
        "_membership",
        "_node",
        "_network",
    ],
)
def test_the_logic_has_no_sockets_threads_clocks_or_jax(name):
    text = Path(_wire.__file__).with_name(f"{name}.py").read_text("utf-8")
    imported = set()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            imported |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            imported.add(node.module)
    forbidden = {"socket", "zmq", "threading", "time", "asyncio", "jax", "optax"}
    assert not forbidden & {module.partition(".")[0] for module in imported}


def test_memory_is_used_again_only_when_no_view_of_it_is_left():
    size = 2**16 + 8
    view = _buffers.empty(size).view(np.float32).reshape(2, -1)[1]
    place = view.ctypes.data - size // 2
    assert place % 64 == 0
    assert _buffers.empty(size).ctypes.data != place
    del view
    arrays = [_buffers.empty(size) for _ in range(2)]
    assert place in [x.ctypes.data for x in arrays]
