"""Peers with a key exchange models only with each other, and nobody reads them."""

import contextlib
import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import zmq

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax.peers.__main__ import main
from decentral_jax.peers._key import key_pair
from decentral_jax.peers._observer import Observer

KEY = "DECENTRAL_JAX_KEY"
KEYS = {"none": None, "one": "1a" * 32, "other": "2b" * 32}
PAIR = dj.topology.complete(2)
# Finite numbers in more than a frame, and easy to find in what travels.
MARK = b"these are weights..."
MODEL = np.frombuffer(MARK * 20_000, np.float32)

pytestmark = pytest.mark.usefixtures("real_sockets")


def set_key(monkeypatch, name):
    monkeypatch.delenv(KEY, raising=False)
    if KEYS[name] is not None:
        monkeypatch.setenv(KEY, KEYS[name])


def eavesdropped(target, heard):
    """Returns an address that forwards to another one, and keeps what passes."""
    listener = socket.create_server(("127.0.0.1", 0))

    def copy(source, sink):
        with contextlib.suppress(OSError), source, sink:
            while data := source.recv(65536):
                heard.append(data)
                sink.sendall(data)

    def accept():
        host, port = target.split(":")
        with listener:
            near, far = listener.accept()[0], socket.create_connection((host, port))
        for pair in ((near, far), (far, near)):
            threading.Thread(target=copy, args=pair, daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["none", "one"])
def test_an_eavesdropper_reads_nothing_with_a_key(monkeypatch, name):
    """Only one of the peers reaches the other, and that is enough for both."""
    set_key(monkeypatch, name)
    addresses, heard = launch._free_addresses(3), []
    # Nobody listens at the second peer's address.
    seen = [eavesdropped(addresses[0], heard), addresses[2]]
    given = {"topology": PAIR, "addresses": seen}
    with (
        dj.peers.Peer(MODEL, index=0, bind=addresses[0], meet=0.0, **given) as first,
        dj.peers.Peer(MODEL, index=1, bind=addresses[1], **given) as second,
    ):
        for pending in first.start(MODEL), second.start(0 * MODEL):
            np.testing.assert_allclose(pending.mixed(), MODEL / 2)
    text = b"".join(heard)
    assert len(text) > 2 * MODEL.nbytes
    assert [word in text for word in (MARK, b"Request")] == [name == "none"] * 2


@pytest.mark.slow
def test_strangers_get_nothing_and_disturb_nobody(monkeypatch):
    """Without the key, with another one, with half of it, and without ZeroMQ."""
    set_key(monkeypatch, "other")
    other = key_pair()
    set_key(monkeypatch, "one")
    key, addresses = key_pair(), launch._free_addresses(2)
    both = threading.Barrier(3)

    def train(i):
        given = {"index": i, "addresses": addresses, "timeout": 30.0}
        with dj.peers.Peer(np.zeros(2), dj.topology.complete(2), **given) as peer:
            x = peer.params
            both.wait(30)
            while peer.step < 30:
                x = peer.start(x + i).mixed()
                time.sleep(0.03)
            return [each.steps for each in peer.trace]

    with (
        ThreadPoolExecutor(2) as threads,
        zmq.Context() as context,
        contextlib.ExitStack() as stack,
    ):
        results = [threads.submit(train, i) for i in range(2)]
        both.wait(30)
        strangers = []
        for server, own in ((None, None), (other[0], other), (key[0], other)):
            stranger = stack.enter_context(context.socket(zmq.DEALER))
            stranger.setsockopt(zmq.LINGER, 0)
            stranger.setsockopt(zmq.IDENTITY, b"1")  # as if it were the neighbor
            if own is not None:
                stranger.curve_publickey, stranger.curve_secretkey = own
                stranger.curve_serverkey = server
            stranger.connect(f"tcp://{addresses[0]}")
            for message in ("state", [0, 0, 0, 0, "model"], [2**60]):
                # A socket that has been refused by now would wait forever to send.
                with contextlib.suppress(zmq.Again):
                    stranger.send(json.dumps(message).encode(), zmq.NOBLOCK)
            strangers.append(stranger)
        host, port = addresses[0].split(":")
        for data in (b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 100, bytes(100_000)):
            raw = stack.enter_context(socket.create_connection((host, port)))
            with contextlib.suppress(OSError):
                raw.sendall(data)
        answers = [stranger.poll(300) for stranger in strangers]
        for i, result in enumerate(results):
            assert result.result() == [{1 - i: step} for step in range(30)]
    assert answers == [0, 0, 0]


def wait_until(condition):
    limit = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < limit
        time.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "reasons"),
    [
        (("one", "none"), ("the other side does not have its", "only others have a")),
        (("one", "other"), ("the other side does not have its",) * 2),
    ],
    ids=str,
)
def test_peers_with_other_keys_say_so(monkeypatch, caplog, names, reasons):
    """They exchange models as soon as the keys are the same."""
    addresses = launch._free_addresses(2)
    expected = [
        f"without a connection of peer {i}: {reason} {KEY}"
        for i, reason in enumerate(reasons)
    ]

    def peer(i, name, meet):
        set_key(monkeypatch, name)
        return dj.peers.Peer(np.zeros(2), PAIR, index=i, addresses=addresses, meet=meet)

    with peer(0, names[0], 0.0) as first:
        with peer(1, names[1], 0.0):
            wait_until(lambda: all(text in caplog.text for text in expected))
        with peer(1, names[0], 30.0) as second:
            for pending in first.start(np.zeros(2)), second.start(np.ones(2)):
                np.testing.assert_array_equal(pending.mixed(), 0.5)
    assert [caplog.text.count(text) for text in expected] == [1, 1]


@pytest.mark.slow
def test_a_newcomer_with_another_key_is_told_of_it(monkeypatch, caplog):
    """ZeroMQ tells the reason only to the side that listens."""
    [address] = reserved = launch._free_addresses(1)
    set_key(monkeypatch, "one")
    with dj.peers.Peer(np.zeros(2), join=reserved, meet=0.0):
        set_key(monkeypatch, "other")
        dj.peers.Peer(np.zeros(2), join=address, meet=1.5).close()
    assert (
        f"{address} ends each connection, as a peer with another {KEY}" in caplog.text
    )


@pytest.mark.slow
def test_only_with_the_key_can_peers_be_watched(monkeypatch):
    set_key(monkeypatch, "one")
    given = {"index": 0, "addresses": launch._free_addresses(1)}
    with dj.peers.Peer(np.zeros(2), dj.topology.complete(1), **given) as peer:
        for name in KEYS:
            set_key(monkeypatch, name)
            with Observer([peer.address]) as observer:
                steps = [state["step"] for state in observer.states(10).values()]
            assert steps == [0] * (name == "one")


@pytest.mark.slow
@pytest.mark.parametrize("text", ["", "secret", "1a" * 31, "1g" * 32, "1a" * 33])
def test_wrong_keys_are_refused_without_naming_them(monkeypatch, capsys, text):
    """An empty one may come from a missing file."""
    monkeypatch.setenv(KEY, text)
    given = {"index": 0, "addresses": ["127.0.0.1:0"]}
    message = f"{KEY} must be 64 hexadecimal digits"
    with pytest.raises(ValueError, match=message) as caught:
        dj.peers.Peer(np.zeros(2), dj.topology.complete(1), **given)
    with pytest.raises(SystemExit, match="2"):
        main(["127.0.0.1:1"])
    for said in (str(caught.value), capsys.readouterr().err):
        assert message in said
        assert not text or text not in said


def test_the_command_prints_new_keys(monkeypatch, capsys):
    monkeypatch.setenv("DECENTRAL_JAX_PEERS", "ignored")
    for _ in range(2):
        main(["key"])
    one, two = capsys.readouterr().out.splitlines()
    assert one != two
    monkeypatch.setenv(KEY, f"{one}\n")
    assert key_pair()
