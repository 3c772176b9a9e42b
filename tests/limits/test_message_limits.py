"""Listeners ignore messages that are too large, too deep, or malformed, and go on."""

import contextlib
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from decentral_jax._processes import _rendezvous, _watch
from decentral_jax._processes._rendezvous import MAX_MESSAGE_BYTES, encoded, received
from decentral_jax.planning import _reach
from tests.support.ports import free_ports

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


@pytest.mark.slow
def test_process_0_waits_on_after_strange_messages():
    [port] = free_ports(1)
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
    machines = [_reach.Machine(f"{HOST}:{port}") for port in free_ports(2)]
    with _reach.Meeting(machines, 0, {}) as meeting:
        yield meeting


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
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
