"""Peers that find each other by one address, come and go, and form pairs."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.peers import _transport
from decentral_jax.peers._observer import Observer
from decentral_jax.peers._schedule import Pairs, pairs
from tests.support.peers.together import ALONE, new_addresses


@pytest.fixture(autouse=True)
def key(monkeypatch):
    monkeypatch.setenv("DECENTRAL_JAX_KEY", "1a" * 32)


def joined(join, timeout=20.0, **options):
    return dj.peers.Peer(np.zeros(2), join=join, timeout=timeout, **options)


def mix(peer, x, done):
    """Averages with other peers until a condition holds."""
    limit = time.monotonic() + 60
    while not done(peer):
        assert time.monotonic() < limit
        x = peer.start(x).mixed()
        time.sleep(0.01)
    return x


def heard(peer, number=10):
    """Returns how often a peer has averaged in the last steps."""
    return sum(len(each.steps) for each in list(peer.trace)[-number:])


@pytest.mark.parametrize("number", range(1, 8))
def test_everybody_has_a_partner(number):
    """Except for one, if the number is odd. In time, everybody meets everybody."""
    peers, met = [3**k for k in range(number)], set()
    for step in range(200):
        found = pairs(peers, step)
        assert len(found) == number - number % 2
        assert all(a != b and found[b] == a for a, b in found.items())
        met |= set(found.items())
    assert len(met) == number * (number - 1)


@pytest.mark.slow
def test_peers_come_and_go():
    """Also the one whose address the others know."""
    [address], end = new_addresses(1), threading.Event()
    all_there = threading.Barrier(3)

    def run():
        with joined(address, meet=30.0) as peer:
            all_there.wait(60)
            return mix(peer, peer.params + 1, lambda _: end.is_set()), peer.address

    def visit(join, wait=lambda: None):
        with joined(join, meet=30.0) as peer:
            begun = peer.step, peer.params
            wait()
            mix(peer, peer.params, lambda peer: heard(peer) > 5)
            return *begun, peer.address

    with ThreadPoolExecutor(3) as threads:
        first = threads.submit(visit, address, all_there.wait)
        time.sleep(0.5)
        stay = [threads.submit(run) for _ in range(2)]
        *_, at = first.result()
        assert at == address
        for _ in range(2):
            # It knows only its own address, where the others look for it.
            step, params, at = visit(address)
            assert step > 0
            assert at == address
            np.testing.assert_allclose(params, 1, atol=0.6)
        end.set()
        found = [each.result() for each in stay]
    np.testing.assert_allclose(found[0][0], found[1][0], atol=0.1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"topology": dj.topology.ring(3)}, "join must be None with topology"),
        ({"staleness": None}, "join must be None with .* staleness"),
        ({"join": "node1"}, "each address must consist of a host and a port"),
        ({"join": []}, "join must name at least one address"),
    ],
)
def test_what_joining_peers_refuse(options, message):
    with pytest.raises(ValueError, match=message):
        dj.peers.Peer(np.zeros(2), **{"join": "127.0.0.1:1", **options})


def test_joining_needs_a_key(monkeypatch):
    monkeypatch.delenv("DECENTRAL_JAX_KEY")
    with pytest.raises(ValueError, match="join needs a key"):
        joined("127.0.0.1:1")


@pytest.mark.parametrize(("number", "lead"), [(2, 2), (3, 4), (5, 8), (9, 12)])
def test_a_short_lead_does_not_mean_that_a_peer_is_behind(number, lead):
    """The neighbor may have had other partners, because it knew of other peers."""
    others = range(1, number)
    step = next(s for s in range(1000) if pairs(range(number), s + 1).get(0) == 1)
    behind = [Pairs().is_behind(0, step, 1, step + x, others) for x in range(20)]
    assert behind == [x >= lead for x in range(20)]


def wait_for_others(peer, number):
    limit = time.monotonic() + 60
    while len(peer._transport.node.membership.members) < number:
        assert time.monotonic() < limit
        time.sleep(0.01)


@pytest.mark.slow
def test_pairs_keep_the_mean_and_end_with_it():
    """Two of the peers do not listen, and the table shows them, too."""
    [address], together = new_addresses(1), threading.Barrier(5)

    def run(i):
        with joined(address, meet=30.0, bind="" if i > 2 else None) as peer:
            wait_for_others(peer, 4)
            together.wait(30)
            x = mix(peer, np.full(2, float(i)), lambda peer: peer.step >= 40)
            if i == 0:
                with Observer([address]) as observer:
                    assert sum(map(bool, observer.states(10.0).values())) == 5
            return x, heard(peer, 40), peer.finish(np.full(2, float(i)))

    with ThreadPoolExecutor(5) as threads:
        found, times, last = zip(*threads.map(run, range(5)), strict=True)
    np.testing.assert_allclose(np.mean(found, 0), 2, rtol=1e-5)
    np.testing.assert_allclose(found, 2, atol=0.1)
    assert sum(times) == 4 * 40
    assert np.ptp(last) == 0
    np.testing.assert_allclose(last, 2, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "127.0.0.1:7000"),
        ({"bind": "0.0.0.0:7001"}, "127.0.0.1:7001"),
        ({"announce": "gate.example:80"}, "gate.example:80"),
    ],
)
def test_a_peer_that_finds_nobody_says_so(caplog, options, expected):
    """It names the address that it tells others. It prefers the port of the first."""
    with joined("first.example:7000", meet=0.1, **options) as peer:
        assert peer.address == expected
        np.testing.assert_array_equal(peer.start(peer.params).mixed(), 0)
    assert "has never had a connection to first.example:7000" in caplog.text


def test_where_announce_makes_no_sense():
    with pytest.raises(ValueError, match="announce must be None without join"):
        dj.peers.Peer(np.zeros(2), announce="gate.example:80", **ALONE)
    with pytest.raises(ValueError, match='announce must be None with bind=""'):
        joined("127.0.0.1:1", announce="gate.example:80", bind="")


def test_a_listed_peer_cannot_do_without_a_port():
    with pytest.raises(ValueError, match='bind must not be "" without join'):
        dj.peers.Peer(np.zeros(2), bind="", **ALONE)


@pytest.mark.slow
def test_a_peer_follows_its_machine_to_another_address(board, monkeypatch):
    monkeypatch.setattr(_transport, "MOVE_CHECK", 0.0)
    with joined("127.0.0.1:7000", meet=0.0) as peer:
        wires = board.of(peer.index)
        wires.host = wires.public = "10.0.0.2"
        monkeypatch.setattr(_transport, "own_host", lambda *_: "10.0.0.2")
        mix(peer, peer.params, lambda _: "10.0.0.2:7000" in board.listeners)
        peer.start(peer.params).mixed()
        assert peer.address == "10.0.0.2:7000"
