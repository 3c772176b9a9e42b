"""The few tests with real sockets: addresses, strangers, versions, and the table."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import pytest
import zmq
from zmq.utils import monitor

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax.peers import _addresses, _key, _routes, _sockets, _wire
from tests.support.peers.together import ALONE, N, together
from tests.support.waiting import LONGEST_WAIT

pytestmark = pytest.mark.usefixtures("real_sockets")
PAIR = dj.topology.complete(2)


WATCH = [sys.executable, "-m", "decentral_jax.peers"]


@pytest.mark.slow
def test_running_peers_can_be_watched():
    """The command finds all peers through one of them, and prints a row for each."""
    asked, addresses = threading.Barrier(N), []

    def program(peer, i):
        peer.metrics["loss"] = jnp.float32(0.25 + i)
        mixed = peer.start(peer.params).mixed()
        peer.start(mixed).mixed()
        addresses.append(peer.address)
        asked.wait(60)
        if i == 0:
            command = [*WATCH, peer.address]
            out = subprocess.run(command, capture_output=True, text=True, check=True)
            live = subprocess.Popen(
                command, env={**os.environ, "FORCE_COLOR": "1"}, stdout=subprocess.PIPE
            )
            # The first table has a row per peer, a header, and three lines.
            first = [live.stdout.readline() for _ in range(N + 4)]
            live.send_signal(signal.SIGINT)
            live.communicate(timeout=10)
            asked.wait(60)
            return out.stdout, b"".join(first).decode(), live.returncode
        asked.wait(60)
        return None

    (once, live, code), *_ = together(
        program, addresses=[launch._free_addresses(N)] * N
    )
    rows = [line.strip("│").split("│") for line in once.splitlines() if "│" in line]
    rows = [[cell.strip() for cell in row] for row in rows]
    assert [row[:4] for row in rows] == [
        [str(i), "1", "", f"{0.25 + i}"] for i in range(N)
    ]
    assert [row[5:] for row in rows] == [
        ["0" if abs(i - j) % 2 else "" for j in range(N)] for i in range(N)
    ]
    assert "loss" in live
    assert code == 0


@pytest.mark.slow
def test_missing_peers_are_shown():
    """Of a path of five peers, one never existed, so that two parts remain."""
    path, addresses = dj.topology.path(5), launch._free_addresses(5)
    asked = threading.Barrier(4)

    def run(i):
        options = {"index": i, "addresses": addresses, "meet": 1.0, "timeout": 0.1}
        with dj.peers.Peer(jnp.zeros(2), path, **options) as peer:
            peer.start(peer.params).mixed()
            asked.wait(60)
            out = None
            if i == 0:
                command = [*WATCH, *addresses]
                out = subprocess.run(command, capture_output=True, text=True)
            asked.wait(60)
            return out

    with ThreadPoolExecutor(4) as threads:
        out = next(threads.map(run, [0, 1, 3, 4])).stdout
    rows = [line for line in out.splitlines() if "│" in line]
    assert ["gone" in row for row in rows] == [False, True, False, True, False]
    assert ["does not answer" in row for row in rows] == [i == 2 for i in range(5)]
    assert "in 2 parts" in out


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_peers_listen_only_on_loopback():
    """Sockets in state 0A listen; 0100007F is 127.0.0.1."""

    def program(peer, i):
        port = f"{int(peer.address.split(':')[1]):04X}"
        peer.start(peer.params).mixed()
        lines = Path("/proc/net/tcp").read_text().splitlines()
        lines += Path("/proc/net/tcp6").read_text().splitlines()
        fields = [line.split() for line in lines]
        return [f[1] for f in fields if f[3] == "0A" and f[1].endswith(port)], port

    for found, port in together(program, addresses=[launch._free_addresses(N)] * N):
        assert found == [f"0100007F:{port}"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "number", "message"),
    [
        ("127.0.0.1:0 , ", " 0", None),
        ("[::1]:0", "0", None),
        ("tcp://127.0.0.1:0", "0", "PEERS must consist of .*, got 'tcp://127.0.0.1:0'"),
        ("127.0.0.1", "0", "PEERS must consist of .*, got '127.0.0.1'"),
        ("127.0.0.1:70123", "0", "port up to 65535, .*, got '127.0.0.1:70123'"),
        ("127.0.0.1:0", "node0", "DECENTRAL_JAX_PEER must be an integer, got 'node0'"),
    ],
)
def test_addresses_from_the_environment(monkeypatch, peers, number, message):
    """Otherwise, ZeroMQ would refuse them without a reason, or use another port."""
    if "::1" in peers and not Path("/proc/net/if_inet6").exists():
        pytest.skip("needs IPv6")
    monkeypatch.setenv("DECENTRAL_JAX_PEERS", peers)
    monkeypatch.setenv("DECENTRAL_JAX_PEER", number)
    if message is None:
        with dj.peers.Peer(jnp.zeros(2), ALONE["topology"]) as peer:
            peer.start(peer.params).mixed()
        return
    with pytest.raises(ValueError, match=message):
        dj.peers.Peer(jnp.zeros(2), ALONE["topology"])


@pytest.mark.slow
def test_an_address_to_listen_on():
    given = {"index": 0, "addresses": ["peer.example:7000"]}
    with dj.peers.Peer(
        jnp.zeros(2), ALONE["topology"], bind="127.0.0.1:0", **given
    ) as peer:
        assert peer.address == "peer.example:7000"
    for name, options in (
        ("bind", given | {"bind": "127.0.0.1"}),
        ("each address", given | {"addresses": ["peer.example"]}),
    ):
        with pytest.raises(ValueError, match=f"{name} must consist of a host and a"):
            dj.peers.Peer(jnp.zeros(2), ALONE["topology"], **options)


def test_a_peer_that_fails_frees_its_address(tmp_path):
    (tmp_path / "file").touch()
    given = {"index": 0, "addresses": launch._free_addresses(1)}
    for _ in range(2):
        with pytest.raises(OSError, match="file"):
            dj.peers.Peer(
                jnp.zeros(2),
                dj.topology.complete(1),
                record=tmp_path / "file" / "inside",
                **given,
            )


def connected(stack, address, *, as_peer):
    """Returns a socket of ZeroMQ that connects to an address."""
    context = stack.enter_context(zmq.Context())
    context.linger = 0
    # Monitors inherit these. A socket that was refused would wait forever.
    context.rcvtimeo = 20_000
    context.sndtimeo = 20_000
    client = stack.enter_context(context.socket(zmq.DEALER))
    if as_peer:
        _key.protect_client(client, _key.key_pair())
    if address:
        client.connect(f"tcp://{address}")
    return client


@pytest.mark.slow
def test_other_programs_cannot_send_to_a_peer():
    """ZeroMQ would buffer a message of any number of frames."""
    given = ALONE | {"addresses": launch._free_addresses(1)}
    with dj.peers.Peer(jnp.zeros(2), **given) as peer, contextlib.ExitStack() as stack:
        client = connected(stack, None, as_peer=False)
        events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        with client.get_monitor_socket(events) as watcher:
            client.connect(f"tcp://{peer.address}")
            event = monitor.recv_monitor_message(watcher)["event"]
            client.disable_monitor()
    assert event == zmq.EVENT_DISCONNECTED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("message", "version"), [([0, 0, 0, 0, "model"], 1), ({"version": 3}, 3)]
)
def test_another_version_is_refused_by_name(message, version, caplog):
    """The answer tells it this peer's version. Nonsense before it changes nothing."""
    given = ALONE | {"addresses": launch._free_addresses(1)}
    with dj.peers.Peer(jnp.zeros(2), **given) as peer, contextlib.ExitStack() as stack:
        client = connected(stack, peer.address, as_peer=True)
        for nonsense in b"", b"{", b"[" * 4000, b'{"version": 2, "type": []}':
            client.send(nonsense)
        client.send_json(message)
        assert client.recv_json()["version"] == _wire.VERSION
        peer.start(peer.params).mixed()
    (warning,) = caplog.messages
    assert f"speaks version {version} of the peers' protocol" in warning


@pytest.mark.slow
def test_a_frame_that_is_too_large_ends_its_connection():
    given = ALONE | {"addresses": launch._free_addresses(1)}
    with dj.peers.Peer(jnp.zeros(2), **given) as peer, contextlib.ExitStack() as stack:
        client = connected(stack, peer.address, as_peer=True)
        with client.get_monitor_socket(zmq.EVENT_DISCONNECTED) as watcher:
            client.send(bytes(2 * _wire.FRAME))
            assert watcher.poll(20_000)
            client.disable_monitor()


@pytest.mark.slow
def test_the_end_of_an_accepted_connection_is_noticed():
    """ZeroMQ does not say which one has ended."""
    server, client = _sockets.Sockets(0), _sockets.Sockets(1)
    address = server.listen("127.0.0.1:0")
    connections = [client.dial(address) for _ in range(2)]
    events, limit = [], time.monotonic() + 20

    def wait_for(count):
        while len(events) < count:
            assert time.monotonic() < limit
            events.extend(server.poll(0.01))
            client.poll(0.0)

    for count, connection in enumerate(connections, 1):
        client.send(connection, [b"hello"])
        wait_for(count)
    client.close(connections[1])
    wait_for(3)
    for sockets in server, client:
        sockets.close_all(0.0)
    assert events[0].host == "127.0.0.1"
    assert events[2:] == [_routes.Closed(events[1].connection)]


@pytest.mark.slow
def test_a_slow_name_delays_nobody(monkeypatch):
    """Names are looked up beside the connections, also those with only IPv6."""
    is_over, look_up = threading.Event(), socket.getaddrinfo
    addresses = launch._free_addresses(2)

    def slowly(host, port, **options):
        if host == "absent.test":
            is_over.wait(60)
            raise socket.gaierror
        if host == "six.test":
            return [(socket.AF_INET6, 0, 0, "", ("::1", port, 0, 0))]
        return look_up(host.replace("near.test", "127.0.0.1"), port, **options)

    monkeypatch.setattr(socket, "getaddrinfo", slowly)
    monkeypatch.setenv("DECENTRAL_JAX_KEY", "1a" * 32)
    assert _addresses.resolve("six.test:80") == "[::1]:80"
    names = [x.replace("127.0.0.1", "near.test") for x in addresses] + ["absent.test:1"]

    def run(i):
        given = {"index": i, "addresses": names, "bind": addresses[i], "meet": 1.0}
        with dj.peers.Peer(np.zeros(2), dj.topology.ring(3), **given) as peer:
            while len(peer.trace) < 3 or not peer.trace[-1].steps:
                assert peer.step < 1000
                peer.start(peer.params).mixed()
                time.sleep(0.02)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(run, range(2)))
    is_over.set()


FIRST_FRAMES = """
import threading, time, zmq
from decentral_jax.peers._sockets import Sockets

opened, open_socket, both = [], zmq.Context.socket, threading.Barrier(2)

def slowly(context, kind, *args, **kwargs):
    if kind == zmq.PUSH:
        opened.append(kind)
        time.sleep(0.3)
    return open_socket(context, kind, *args, **kwargs)

def peer(index):
    sockets = Sockets(index)
    both.wait()
    zmq.Frame(bytes(2**20), copy=False)
    sockets.close_all(0.0)

zmq.Context.socket = slowly
threads = [threading.Thread(target=peer, args=[i]) for i in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(len(opened))
"""


@pytest.mark.slow
def test_peers_that_send_their_first_large_frames_at_once_lose_no_socket():
    """pyzmq frees such frames through one socket per process."""
    command = [sys.executable, "-c", FIRST_FRAMES]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LONGEST_WAIT)
    assert (done.stdout, done.stderr) == ("1\n", "")
