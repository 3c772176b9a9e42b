"""Where a peer listens, when it needs a key, and whose model it does not copy."""

import socket
import time

import numpy as np
import pytest
import zmq

import decentral_jax as dj
from decentral_jax.peers import _transport

KEY = "DECENTRAL_JAX_KEY"
PAIR = dj.topology.complete(2)
HERE, THERE = "127.0.0.1:7000", "127.0.0.1:7001"


@pytest.mark.parametrize(
    ("addresses", "bind"),
    [
        (["192.0.2.1:7000", THERE], None),
        ([HERE, "192.0.2.1:7000"], None),
        ([HERE, "node.test:7000"], None),
        ([HERE, THERE], "0.0.0.0:7000"),
        ([HERE, THERE], "[::]:7000"),
        ([HERE, THERE], "*:7000"),
    ],
)
def test_beyond_loopback_a_peer_needs_a_key(addresses, bind, board, monkeypatch):
    monkeypatch.delenv(KEY, raising=False)
    with pytest.raises(ValueError, match=r"python -m decentral_jax\.peers key"):
        dj.peers.Peer(np.zeros(2), PAIR, index=0, addresses=addresses, bind=bind)
    assert not board.all


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ("localhost", ["127.0.0.1"]),
        ("192.0.2.1", ["10.0.0.1"]),  # that of a router
        ("debian", ["127.0.1.1", "10.0.0.1"]),
    ],
)
def test_a_peer_never_listens_on_all_addresses(own, expected, monkeypatch):
    look_up = socket.getaddrinfo

    def resolve(host, *others, **options):
        return look_up(host.replace("debian", "127.0.1.1"), *others, **options)

    def own_host(toward):
        return "127.0.0.1" if "debian" in toward else "10.0.0.1"

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(_transport, "own_host", own_host)
    places = _transport._places_for(f"{own}:7000", ["10.0.0.2:7000"])
    assert places == [f"{host}:7000" for host in expected]


@pytest.mark.medium
def test_an_address_without_a_route_asks_for_bind(monkeypatch):
    monkeypatch.setenv(KEY, "1a" * 32)
    given = {"index": 0, "addresses": ["192.0.2.1:7000", THERE]}
    with pytest.raises(ValueError, match="pass bind, with an IP address"):
        dj.peers.Peer(np.zeros(2), PAIR, **given)
    dj.peers.Peer(np.zeros(2), PAIR, bind=HERE, meet=0.0, **given).close()


@pytest.fixture
def leftover():
    """Peer 1 of an earlier run, which has trained, and still dials peer 0."""
    given = {"index": 1, "addresses": [HERE, THERE], "meet": 0.0}
    with dj.peers.Peer(np.ones(2), PAIR, **given) as peer:
        for _ in range(5):
            peer.start(peer.params).mixed()
        yield peer


def test_a_new_peer_learns_that_a_leftover_has_its_address(leftover):
    with pytest.raises(zmq.ZMQError, match="a peer of an earlier run"):
        dj.peers.Peer(np.zeros(2), PAIR, index=1, addresses=[HERE, THERE])


@pytest.mark.each_commit
def test_a_leftover_at_another_address_is_not_obeyed(leftover, caplog):
    addresses = [HERE, "127.0.0.1:7002"]
    given = {"topology": PAIR, "addresses": addresses}
    with dj.peers.Peer(np.zeros(2), index=0, meet=1.5, **given) as first:
        assert (first.step, *first.params) == (0, 0, 0)
        with dj.peers.Peer(np.zeros(2), index=1, **given) as second:
            time.sleep(1)  # in which the leftover dials again
            for pending in first.start(np.zeros(2)), second.start(np.full(2, 8.0)):
                np.testing.assert_array_equal(pending.mixed(), 4)
    assert caplog.text.count("end it if it is left of another run") == 1
