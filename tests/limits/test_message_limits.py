"""Listeners ignore messages that are too large, too deep, or malformed, and go on."""

import contextlib
import json
import socket
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import zmq

from decentral_jax.peers import __main__ as command
from decentral_jax.peers import _links, _presence
from decentral_jax.peers._messages import FRAME, Answer, Request
from decentral_jax.peers._offers import Offers, Snapshot
from decentral_jax.planning import _reach
from decentral_jax.processes import _rendezvous, _watch
from decentral_jax.processes._rendezvous import MAX_MESSAGE_BYTES, encoded, received

HOST = "127.0.0.1"
DEEP = b"[" * 100_000
STRANGE = [
    DEEP,
    b" " * 2 * MAX_MESSAGE_BYTES,
    b'{"number": 1.0}',
    b'{"number": [1]}',
    b'{"rank": [1], "processes": 2}',
    b'{"rank": 1}',
]


def free_port():
    with socket.create_server((HOST, 0)) as server:
        return server.getsockname()[1]


def connect(port):
    for _ in range(500):
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection((HOST, port), 10)
        time.sleep(0.01)
    raise TimeoutError("nobody listens")


def ask(port, line):
    """Sends a line to a listener, and returns its answer: `{}` if it just closes."""
    with connect(port) as connection, contextlib.suppress(ConnectionError):
        connection.sendall(line + b"\n")
        return received(connection, 10)
    return {}


def test_the_longest_message_arrives_and_leaves_the_next_one():
    longest = {"a": "x" * (MAX_MESSAGE_BYTES - len('{"a": ""}'))}
    with pytest.raises(ValueError, match="limit of 1 MiB"):
        encoded({"ab": longest["a"]})
    sender, receiver = socket.socketpair()
    with sender, receiver, ThreadPoolExecutor(1) as pool:
        pool.submit(sender.sendall, encoded(longest) + encoded({"b": 1}))
        assert received(receiver, 10) == longest
        assert received(receiver, 10) == {"b": 1}


def test_process_0_waits_on_after_strange_messages():
    port = free_port()
    with ThreadPoolExecutor(1) as pool:
        collected = pool.submit(_rendezvous._collect, HOST, port, 2, 10)
        assert [ask(port, line) for line in STRANGE] == [{}] * len(STRANGE)
        with connect(port) as connection:
            connection.sendall(encoded({"rank": 1, "processes": 2}))
            collected.result()[1].close()


@pytest.fixture
def meeting(monkeypatch):
    """Machine 0 of two, which listens on loopback only."""
    monkeypatch.setattr(_reach, "PAUSE", 0.02)
    monkeypatch.setattr(
        _reach, "listening", lambda _, *others: _rendezvous.listening(HOST, *others)
    )
    machines = [_reach.Machine(f"{HOST}:{free_port()}") for _ in range(2)]
    with _reach.Meeting(machines, 0, {}) as meeting:
        yield meeting


def test_the_listener_of_planning_survives_strange_messages(meeting):
    meeting.wait(0, lambda _: None)
    port = meeting.machines[0].port
    assert [ask(port, line) for line in STRANGE] == [{}] * len(STRANGE)
    assert ask(port, b'{"number": 1}')["number"] == 0


def answer_once(server, message):
    server.settimeout(10)
    with server.accept()[0] as connection:
        received(connection, 10)
        connection.sendall(encoded(message))


def test_planning_checks_answers_and_spells_out_their_escapes(meeting):
    other = meeting.machines[1]
    hello = {**meeting._hello(), "versions": "\x1b[2J", "problems": ["\x1b[2J"]}
    changes = {"further": None}, {"further": 10**6}, {"problems": [[]]}, {"ready": None}
    with socket.create_server((HOST, other.port)) as server:
        for change in *changes, {}:
            task = threading.Thread(target=answer_once, args=[server, hello | change])
            task.start()
            other.state = meeting._found(other)
            task.join()
            assert other.state == ("mute" if change else "versions")
    meeting._look_for = lambda _: None
    told = []
    meeting.wait(0, told.append)
    assert [r"\x1b[2J" in line and line.isprintable() for line in told] == [True] * 2


@pytest.mark.quick
@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (DEEP + b"\n", "limit of 200 levels"),
        (b" " * (MAX_MESSAGE_BYTES + 1), "limit of 1 MiB"),
        (b'{"failed": "\\u001b[2J"}\n', r"because \x1b[2J"),
    ],
    ids=["deep", "endless", "escape"],
)
def test_a_job_ends_with_a_readable_reason(data, reason, capfd):
    with (
        socket.create_server((HOST, 0)) as server,
        connect(server.getsockname()[1]) as sender,
        server.accept()[0] as receiver,
        ThreadPoolExecutor(1) as pool,
    ):
        watch = _watch.Watch(0, 2, {1: receiver}, 5, (HOST, 0))
        pool.submit(sender.sendall, data)
        while not watch.reason:  # Without data, the connection times out.
            watch._receive(1)
    watch._explain()
    assert reason in capfd.readouterr().err


def test_a_deep_header_of_a_model_is_refused():
    with pytest.raises(ValueError, match="limit of 200 levels"):
        Answer.read(DEEP)


def test_a_model_travels_if_the_header_of_its_changes_is_too_long():
    offers, model = Offers(0, "name"), [np.zeros(10**6, np.uint8)]
    for step in range(11):
        offers.add(Snapshot(step, model, [np.zeros(1, np.uint8)] * 10_000))
    for held, is_change in (9, True), (0, False):
        header, *_ = offers.answer(Request(10, 10, offers.process, held, "name"))
        assert len(header) <= FRAME
        answer = Answer.read(header)
        assert (answer.is_change, answer.sent) == (is_change, [10])


def test_the_list_of_many_peers_fits_into_a_frame():
    address = f"{2**31}-999@[{':'.join(['ffff'] * 8)}]:65535"
    sockets = types.SimpleNamespace(listening=address)
    presence = _presence.Presence(sockets, 0, [], lambda *_: None)
    presence.learn({str(2**31 + i): (address, 10**9) for i in range(5000)})
    assert next(iter(presence.known())) == 0
    assert len(json.dumps(presence.known())) <= FRAME


def test_a_peer_with_too_many_metrics_says_so(monkeypatch):
    monkeypatch.setattr(_links, "MAX_STATE_BYTES", 1000)
    links = _links.Links(0, {0: f"{HOST}:0"}, None, "name", [4])
    links.shown["metrics"] = {str(i): 0.5 for i in range(1000)}
    state = json.loads(links._state())
    links.close({}, 0)
    assert state["metrics"] == {"metrics, too many to show": 1000}


def test_the_table_of_peers_ignores_what_is_not_a_state(caplog):
    state = {"peer": 0, "step": 3, "received": 0, "metrics": {}, "neighbors": {}}
    changes = {"step": "[/]"}, {"received": 10**400}, {"metrics": {"a": []}}
    strange = [DEEP, b"[]", *(json.dumps(state | x).encode() for x in changes)]
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        server.rcvtimeo = 10_000
        observer = command.Observer(
            [f"{HOST}:{server.bind_to_random_port(f'tcp://{HOST}')}"]
        )
        try:
            assert observer.states(0) == {}
            # Only the first question surely arrives: the observer queues at most one.
            asker, _ = server.recv_multipart()
            for answer in *strange, json.dumps(state).encode():
                server.send_multipart([asker, answer])
                assert observer.states(10) == ({} if answer in strange else {0: state})
        finally:
            observer._context.destroy()
    (warning,) = caplog.messages
    assert "not the state of a peer: it is nested deeper" in warning
