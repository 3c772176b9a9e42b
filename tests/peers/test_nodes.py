"""Membership and routes in simulated time: routers, relays, and peers that end."""

import random

import numpy as np
import pytest

from decentral_jax.peers import _wire
from decentral_jax.peers._membership import Joined, Listed
from decentral_jax.peers._network import Network
from decentral_jax.peers._node import Node
from decentral_jax.peers._protocol import Patience, Protocol
from decentral_jax.peers._routes import Arrived
from decentral_jax.peers._schedule import Pairs
from decentral_jax.peers._transfers import ArrayType, Layout, Snapshot
from decentral_jax.peers._wire import Envelope, Hello, Member, Members, Sighting
from tests.support.peers.switchboard import End, Switchboard
from tests.support.peers.world import complete

LAYOUT = Layout("model", [ArrayType((10_000,), np.dtype("f4"))])
SEED = "10.0.0.0:7000"


class Internet(Network):
    """Machines that are "public", or behind a "cloud" or a "home" router."""

    def __init__(self):
        super().__init__()
        self.board = Switchboard(lambda action, s: self.later(s or 0.03, action))
        self.nodes = {}
        self.used = {}  # the partners that each peer has used in each step
        self._tick()

    def add(self, i, kind="public", *, listed=0, trains=False, process=1, **options):
        host = f"10.0.0.{i}" if kind == "public" else "192.168.0.2"
        public = options.get("public", f"10.0.0.{i}")
        wires = self.board.wires(i, host=host, public=public, is_mapped=kind != "home")
        listening = wires.listen(f"{host}:7000")
        if listed:
            schedule = complete(listed)
            membership = Listed(i, {j: f"10.0.0.{j}:7000" for j in range(listed)})
        else:
            schedule = Pairs()
            announced = options.get("announced")
            membership = Joined(i, listening, announced, [SEED], random.Random(i))
        self.protocols[i] = Protocol(i, schedule, LAYOUT, process)
        self.nodes[i] = node = Node(self.protocols[i], membership, wires)

        def take(event):
            if self.nodes.get(i) is node:
                node.take([event], self.now)
                self.wake(i)

        wires.take = take
        if trains:
            self.launch(i, self._train(i))
        return self

    def end(self, i):
        del self.nodes[i]
        self.programs.pop(i, None)
        self.board.of(i).close_all()

    def live(self, seconds):
        until = self.now + seconds
        self.run(lambda: self.now >= until)
        return self

    def present(self):
        return {i: sorted(node.protocol.present) for i, node in self.nodes.items()}

    def is_united(self):
        return self.present() == {i: sorted({*self.nodes} - {i}) for i in self.nodes}

    def flush(self, peer):
        self.nodes[peer].take([], self.now)

    def _tick(self):
        for i, node in self.nodes.items():
            node.tick(self.now)
            self.wake(i)
        self.later(0.1, self._tick)

    def _train(self, i):
        protocol = self.protocols[i]
        yield protocol.meet(self.now, 0.0), Patience(self.now, 0.0)
        yield 5.0 - self.now
        used = self.used[i] = []
        while True:
            model = [np.zeros(10_000, "f4")]
            exchange = protocol.start(Snapshot(len(used), model), self.now)
            yield 0.5
            decision = yield exchange, Patience(self.now, 10.0)
            used.append([*decision.models])


def internet(*kinds, **options):
    net = Internet()
    for i, kind in enumerate(kinds):
        net.add(i, kind, **options)
    return net


@pytest.mark.slow
def test_everybody_hears_who_is_here_with_few_connections():
    net = internet(*["public"] * 40).live(4)
    assert net.is_united()
    net.end(0)
    assert net.live(20).is_united()
    dials = sum(wires.dials for wires in net.board.all)
    assert net.live(10).is_united()
    assert sum(wires.dials for wires in net.board.all) - dials < 1.2 * 10 * 39
    assert np.mean([len(wires.ends) for wires in net.board.all]) < 15


def test_peers_behind_cloud_routers_announce_their_public_addresses():
    """The first one learns it from those that reach it."""
    net = internet("cloud", "cloud", "public")
    net.add(3, "cloud", announced="gate.test:80").live(3)
    addresses = [node.membership.own.address for node in net.nodes.values()]
    assert addresses == [SEED, "10.0.0.1:7000", "10.0.0.2:7000", "gate.test:80"]
    assert [x.address for x in map(net.nodes[2].membership.find, (0, 1))] == addresses[
        :2
    ]


def test_an_address_that_has_worked_beats_a_guess():
    """Its router sends from another address than that at which it listens."""
    net = internet("cloud", "public")
    net.board.of(0).public = "10.9.9.9"
    assert net.live(20).nodes[0].membership.own.address == SEED


@pytest.mark.slow
def test_peers_behind_any_routers_average_in_every_step():
    net = internet("cloud", "cloud", "home", "home", trains=True).live(40)
    for i, used in net.used.items():
        assert len(used) > 30
        assert all(used)
        assert {j for (j,) in used} == {*range(4)} - {i}
    # Only what the last two send each other passes the first one, in both directions.
    relayed = 2 * net.used[2].count([3]) * 40_000
    own = len(net.used[0]) * 40_000
    assert net.board.of(0).bytes_sent == pytest.approx(own + relayed, rel=0.15)


@pytest.mark.slow
def test_peers_behind_home_routers_find_another_relay():
    net = internet("public", "public", "home", "home", "public", trains=True).live(15)
    net.end(0)
    net.live(15)
    assert net.is_united()
    before = len(net.used[2])
    assert [3] in net.live(15).used[2][before:]


@pytest.mark.parametrize("kinds", [("public", "public"), ("public", "home", "home")])
def test_the_end_of_a_partner_is_noticed_at_once(kinds):
    net = internet(*kinds, trains=True).live(20)
    last = len(kinds) - 1
    net.run(lambda: net.nodes[last - 1].protocol.neighbors[last].download)
    net.end(last)
    assert last not in net.live(1.5).present()[last - 1]


def test_parts_of_a_job_find_each_other_again():
    """Also without the first peer."""
    net = internet(*["public"] * 4).live(5)
    net.end(0)
    net.board.of(3).cut()
    assert net.live(20).present() == {1: [2], 2: [1], 3: []}
    net.board.of(3).is_cut = False
    assert net.live(20).is_united()


def test_a_job_finds_a_first_peer_that_has_returned():
    net = internet(*["public"] * 3).live(5)
    net.end(0)
    net.live(15).add(9, "cloud", public="10.0.0.0")
    assert net.live(20).is_united()


def test_listed_peers_need_only_one_direction():
    net = internet("cloud", "home", "public", listed=3).live(2)
    assert net.is_united()
    dials = net.board.of(0).dials
    assert net.live(20).is_united()
    assert net.board.of(0).dials == dials


def test_a_new_process_replaces_one_whose_connection_lingers():
    net = internet("public", "public", listed=2).live(2)
    changes = []
    net.protocols[0].link_changed = lambda *change: changes.append(change[:2])
    old = net.board.of(1)
    del net.board.listeners["10.0.0.1:7000"]
    net.add(1, listed=2, process=2).live(2)
    assert changes == [(1, False), (1, True)]
    received = []
    net.protocols[0].receive = lambda *message: received.append(message[1])
    for wires, number in (old, 1), (net.board.of(1), 2):
        frames = _wire.encode(Envelope(1, 0, _wire.Cancel(number)))
        wires.send(next(iter(wires.ends)), frames)
    old.cut()
    net.live(1)
    assert [x.number for x in received if isinstance(x, _wire.Cancel)] == [2]
    assert len(changes) == 2


def test_another_peer_at_the_address_of_a_neighbor_is_not_taken_for_it():
    net = Internet().add(0, listed=3).add(2, "cloud", listed=3, public="10.0.0.1")
    net.nodes[2].membership.members.clear()
    assert net.live(5).present() == {0: [], 2: []}
    assert len(net.board.of(0).ends) <= 1


def test_a_connection_on_which_nobody_answers_is_closed():
    net = Internet().add(0, listed=2)
    silent = net.board.wires(1, host="10.0.0.1")
    silent.listen("10.0.0.1:7000")
    (first,) = net.live(1).board.of(0).ends
    (second,) = net.live(11).board.of(0).ends
    assert first is not second


def visitor(net):
    """Returns a function by which a peer with the key sends messages to the first."""
    connection = End(net.board.wires(77))

    def send(message):
        frames = _wire.encode(Envelope(77, None, message))
        net.nodes[0].take([Arrived(connection, frames, "10.0.0.77")], net.now)

    send(Hello(Member(77, ""), 1, "", ""))
    return send


def test_wrong_entries_in_a_list_of_peers_are_ignored():
    net = internet("public").live(1)
    texts = "*:7000", "a b:1", "a:70000", "a", "[::1", "10.0.0.9:7000"
    sightings = [Sighting(Member(10 + k, text), 0.0) for k, text in enumerate(texts)]
    ages = float("nan"), -1.0, 1e9
    sightings += [Sighting(Member(20 + k, "a:1"), age) for k, age in enumerate(ages)]
    sightings += [Sighting(Member(peer, "a:1"), 0.0) for peer in (0, -1)]
    visitor(net)(Members(sightings, False))
    assert net.present() == {0: [15, 77]}


@pytest.mark.slow
def test_messages_about_many_peers_and_metrics_fit_into_a_frame(monkeypatch):
    net = internet("public").live(1)
    send, sent = visitor(net), []
    address = f"{'a' * 250}:65535"
    for first in range(2**31, 2**31 + 1000, 250):
        members = [Member(first + k, address, 2**31, 10**6) for k in range(250)]
        send(Members([Sighting(member, 0.0) for member in members], False))
    net.board.of(0).send = lambda _, frames: sent.append(frames[0])
    net.nodes[0].metrics = {str(i): 0.5 for i in range(100_000)}
    monkeypatch.setattr(_wire, "MAX_REPORT_BYTES", _wire.FRAME)
    for question in Members([], True), _wire.Query():
        send(question)
    members, report = (_wire.decode([frame])[0].message for frame in sent[-2:])
    assert members.sightings[0].member.peer == 0
    assert len(members.sightings) > 300
    assert report.metrics == [("metrics, too many to show", 100_000)]


def test_a_node_repeats_requests_forgets_silent_peers_and_reports():
    net = internet("public").live(1)
    send, sent = visitor(net), []
    net.board.of(0).send = lambda _, frames: sent.append(
        _wire.decode(frames)[0].message
    )
    node = net.nodes[0]
    node.protocol.decide(node.protocol.meet(net.now, 0.0), Patience(0.0, 0.0), net.now)
    node.protocol.start(Snapshot(0, ()), net.now)
    node.take([], net.now)
    assert isinstance(sent[-1], _wire.Request)
    node.metrics = {"loss": 0.5}
    send(_wire.Query())
    (report,) = [x for x in sent if isinstance(x, _wire.Report)]
    assert report[2:] == ([("loss", 0.5)], [(Member(77, "", relay=0), True, None)])
    net.live(2.5)
    assert sum(isinstance(x, _wire.Request) for x in sent) == 3
    send(Members([Sighting(Member(5, "", relay=77), 0.0)], False))
    assert net.present() == {0: [5, 77]}
    assert net.live(12).present() == {0: [77]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["public", "cloud", "home"])
def test_no_link_goes_down_while_peers_join(kind, monkeypatch):
    """Others hear of a peer before it names its relay.

    If one of them then gave it up for a moment, only one of the two would average.
    """
    changes = []
    link_changed = Protocol.link_changed

    def note(self, peer, is_up, now):
        changes.append(is_up)
        link_changed(self, peer, is_up, now)

    monkeypatch.setattr(Protocol, "link_changed", note)
    net = Internet().add(0)
    for i in range(1, 12):
        net.add(i, kind).live(0.1)
    assert net.live(5).is_united()
    assert all(changes)
