"""Peers that find each other by one address, come and go, and form pairs."""

import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax.peers import _links, _presence, _schedule, _sockets
from decentral_jax.peers.__main__ import Observer
from decentral_jax.peers._schedule import pairs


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


@pytest.mark.parametrize("agree", [True, False])
def test_pairs_keep_the_mean(agree):
    """Also as long as not all of them know who is there."""
    [address], begin = launch._free_addresses(1), threading.Barrier(5)

    def run(i):
        with joined(address, meet=30.0) as peer:
            begin.wait(30)
            if not agree:
                present = peer._schedule._present
                # In each other step, one of the peers does not know another one.
                peer._schedule._present = lambda: sorted(present())[
                    i == peer.step % 10 :
                ]
            first = peer.step
            x = mix(peer, np.full(2, float(i)), lambda peer: peer.step >= first + 80)
            return x, heard(peer, 80)

    with ThreadPoolExecutor(5) as threads:
        found, times = zip(*threads.map(run, range(5)), strict=True)
    np.testing.assert_allclose(np.mean(found, 0), 2, rtol=1e-5)
    np.testing.assert_allclose(found, 2, atol=0.1)
    assert min(times) > 30


@pytest.mark.quick
@pytest.mark.parametrize("joins", [True, False])
def test_a_late_request_gets_the_model_of_its_step(monkeypatch, joins):
    """Its partner has averaged with this peer, and has gone on with another one."""
    edges = [(0, 1), (1, 2), (1, 2), (1, 2), (0, 1), (0, 2)]
    matrices = np.tile(np.eye(3), (len(edges), 1, 1))
    for matrix, edge in zip(matrices, edges, strict=True):
        matrix[np.ix_(edge, edge)] = 0.5
    topology = dj.topology.schedule(list(map(dj.topology.Topology, matrices)))
    addresses, numbers = launch._free_addresses(3), {}
    begin, gone_on = threading.Barrier(3), threading.Event()

    def partners(_, step):
        a, b = (numbers[i] for i in edges[step])
        return {a: b, b: a}

    monkeypatch.setattr(_schedule, "pairs", partners)

    def run(i):
        fixed = {"topology": topology, "index": i, "addresses": addresses}
        with joined(addresses[0]) if joins else joined(None, **fixed) as peer:
            numbers[i], links, limit = peer.index, peer._links, time.monotonic() + 30
            while len(links.present) < 2 and time.monotonic() < limit:
                time.sleep(0.01)
            if i == 0:
                ask = links._ask
                links._ask = lambda *link: not gone_on.is_set() or ask(*link)
            begin.wait(30)
            x, kept = np.full(2, 4.0**i), []
            for step in range(len(edges)):
                while (i, step) == (2, 5) and links._lacks(numbers[1], 3):
                    assert time.monotonic() < limit
                    time.sleep(0.01)
                pending = peer.start(x)
                if (i, step) == (1, 3):
                    gone_on.set()
                kept.append({each.step for each in links.offers.owed.values()})
                x = pending.mixed()
            return x[0], kept

    with ThreadPoolExecutor(3) as threads:
        found, kept = zip(*threads.map(run, range(3)), strict=True)
    expected = np.linalg.multi_dot(matrices[::-1]) @ [1, 4, 16]
    np.testing.assert_allclose(found, expected, rtol=1e-6)
    # It keeps the model until it has arrived.
    assert [0 in each for each in kept[1][3::2]] == [True, False]
    assert not kept[2][5]  # also if it does not meet this partner again


@pytest.mark.parametrize(("number", "lead"), [(2, 2), (3, 4), (5, 8), (9, 12)])
def test_a_short_lead_does_not_mean_that_a_peer_is_behind(number, lead):
    """The neighbor may have had other partners, because it knew of other peers."""
    peers = range(number)
    step = next(s for s in range(1000) if pairs(peers, s + 1).get(0) == 1)
    schedule = _schedule.Pairs(lambda: peers)
    behind = [schedule.is_behind(0, step, 1, step + each) for each in range(20)]
    assert behind == [each >= lead for each in range(20)]


def test_peers_come_and_go():
    """Also the one whose address the others know."""
    [address], end = launch._free_addresses(1), threading.Event()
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


def test_everybody_hears_who_is_here(monkeypatch):
    """Although each one tells only one other per second."""
    now, running, number = [0.0], {}, 50
    clock = SimpleNamespace(monotonic=lambda: now[0])
    monkeypatch.setattr(_presence, "time", clock)

    def exchange(self, address):
        if (other := running.get(address)) is not None:
            # As after their way as JSON.
            other.learn({str(j): each for j, each in self.known().items()})
            self.learn({str(j): each for j, each in other.known().items()})

    monkeypatch.setattr(_presence.Presence, "_connect", exchange)
    here = [set() for _ in range(number)]

    def live(seconds):
        for _ in range(10 * seconds):
            now[0] += 0.1
            for each in list(running.values()):
                each.spread()

    for i in range(number):
        address = f"127.0.0.1:{i + 1}"

        def notice(peer, address, known=here[i]):
            (known.add if address else known.remove)(peer)

        join = ["127.0.0.1:1"]
        sockets = SimpleNamespace(listening=address, follow_host=lambda: None)
        running[address] = _presence.Presence(sockets, i, join, notice)
    live(3)
    assert all(known == {*range(number)} - {i} for i, known in enumerate(here))
    del running["127.0.0.1:1"]
    live(30)
    assert all(known == {*range(1, number)} - {i} for i, known in enumerate(here) if i)


def test_peers_connect_only_to_partners(monkeypatch):
    for module in (_links, _presence):
        monkeypatch.setattr(module, "KEEP", 0.1)
    [address], number = launch._free_addresses(1), 12
    all_there = threading.Barrier(number)

    def run(i):
        with joined(address, meet=30.0) as peer:
            x = np.full(2, float(i))
            while len(peer._links.present) < number - 1:
                time.sleep(0.1)
            all_there.wait(60)
            connections = []
            for _ in range(20):
                pending = peer.start(x)
                time.sleep(0.2)
                x = pending.mixed()
                connections.append(len(peer._links.sockets.connections))
            return heard(peer), np.mean(connections[-5:]), len(peer._models._models)

    with ThreadPoolExecutor(number) as threads:
        times, connections, models = zip(*threads.map(run, range(number)), strict=True)
    assert min(times) > 5
    assert np.mean(connections) < 5
    assert max(models) < 4


def test_peers_meet_where_another_program_was_before():
    """ZeroMQ alone would not try again after an answer that no peer sends."""

    def run(address):
        with joined(address, meet=30.0) as peer:
            mix(peer, peer.params, lambda peer: heard(peer) > 2)
            return peer.address

    with ThreadPoolExecutor(1) as threads:
        with socket.create_server(("127.0.0.1", 0)) as server:
            address = f"127.0.0.1:{server.getsockname()[1]}"
            first = threads.submit(run, address)
            with server.accept()[0] as connection:
                connection.recv(1000)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        assert run(address) == address
        assert first.result() != address


@pytest.mark.parametrize("host", [None, "0.0.0.0"])
def test_a_peer_that_finds_nobody_says_so(caplog, monkeypatch, host):
    """It names an address at which others could reach it."""
    [address] = launch._free_addresses(1)

    def own_host(toward, last):
        """Returns an address that only peers at `join` can reach."""
        return "127.0.0.1" if toward == address else "127.0.0.9"

    for module in (_links, _sockets):
        monkeypatch.setattr(module, "own_host", own_host)
    bind = host and address.replace("127.0.0.1", host)
    with joined([address], meet=0.1, bind=bind) as peer:
        np.testing.assert_array_equal(peer.start(peer.params).mixed(), 0)
    assert f"peer at {address} trains alone, because nobody answers" in caplog.text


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


def test_a_peer_may_move_to_another_address(monkeypatch):
    """Others then find it there, although it has never ended."""
    [address], both = launch._free_addresses(1), threading.Barrier(2)
    moves, done = {}, set()

    def own_host(toward, last, usual=_sockets.own_host):
        if (sockets := moves.pop(toward, None)) is None:
            return usual(toward, last)
        sockets.server.unbind(f"tcp://{toward}")
        return "127.0.0.2"

    monkeypatch.setattr(_sockets, "own_host", own_host)

    def run(i):
        with joined(address, meet=30.0) as peer:
            both.wait(60)
            x = mix(peer, peer.params, lambda peer: heard(peer) > 8)
            if i == 0:
                moves[peer._links.sockets.listening] = peer._links.sockets
            both.wait(60)

            def found(peer):
                [link] = peer._links._links.values()
                if "127.0.0.2" in f"{link.address} {peer._links.sockets.listening}":
                    done.add(i)
                return len(done) == 2

            mix(peer, x, found)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(run, range(2)))


def test_peers_behind_routers_meet_by_one_that_others_reach():
    """They do not listen. If that one ends, they go on by another one."""
    [address], numbers, wait = launch._free_addresses(1), {}, threading.Barrier(4).wait
    done = [set(), set()]

    def meet_all(peer, x, others, done):
        peer.trace.clear()

        def met(peer):
            if others <= {j for each in peer.trace for j in each.steps}:
                done.add(peer.index)
            return done > others

        return mix(peer, x, met)

    def run(i):
        with joined(address, 2.0, meet=30.0, bind=None if i < 2 else "") as peer:
            numbers[i] = peer.index
            wait(60)
            x = np.full(2, float(i))
            x = meet_all(peer, x, {*numbers.values()} - {peer.index}, done[0])
            assert ("@" in peer._links.sockets.listening) == (i > 1)
            if i == 0:
                observer = Observer([address])
                states = observer.states(10.0)
                observer._context.destroy()
                assert sorted(states) == sorted(numbers.values())
                assert all(states.values())
                return
            meet_all(peer, x, {numbers[j] for j in (1, 2, 3) if j != i}, done[1])

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(run, range(4)))
