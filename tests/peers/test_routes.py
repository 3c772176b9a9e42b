"""One peer's routes and membership, fed by hand."""

import random

import pytest

from decentral_jax.peers import _wire
from decentral_jax.peers._membership import Joined, Listed
from decentral_jax.peers._routes import (
    Arrived,
    Closed,
    Connected,
    Disconnected,
    Opened,
    Routes,
)
from decentral_jax.peers._wire import (
    Cancel,
    Envelope,
    Hello,
    Member,
    Members,
    Sighting,
    Unreachable,
)

OWN, SEED = "10.0.0.0:7", "10.0.0.9:7"


class Rig:
    """Peer 0 and its wires. A dialed connection is its address and a number."""

    def __init__(self, *members, membership=None, listening=OWN, announced=None):
        joined = Joined(0, listening, announced, [SEED], random.Random(0))
        self.membership = membership or joined
        self.routes = Routes(self, self.membership, session=1)
        self.now = 0.0
        self.dialed = []
        self.closed = []
        self.sent = []
        self.events = []
        self.learn(*members)

    def dial(self, address):
        self.dialed.append((address, len(self.dialed)))
        return self.dialed[-1]

    def send(self, connection, frames):
        self.sent.append((connection, _wire.decode(frames)[0].message))

    def close(self, connection):
        self.closed.append(connection)

    def settle(self):
        while self.routes.events:
            self.events.append(self.routes.events.pop(0))
            self.membership.take(self.events[-1], self.routes, self.now)
        return self

    def take(self, event):
        self.routes.take(event, self.now)
        return self.settle()

    def hear(self, connection, sender, message, receiver=None):
        frames = _wire.encode(Envelope(sender, receiver, message))
        return self.take(Arrived(connection, frames, "10.0.0.5"))

    def greet(self, connection, peer, receiver=None, dialed="", seen=""):
        member = self.membership.find(peer) or Member(peer, f"10.0.0.{peer}:7")
        self.take(Opened(connection))
        return self.hear(connection, peer, Hello(member, 1, dialed, seen), receiver)

    def learn(self, *members, age=0.0):
        message = Members([Sighting(member, age) for member in members], False)
        self.membership.take(Envelope(99, 0, message), self.routes, self.now)
        return self

    def tell(self, peer, *numbers):
        for number in numbers:
            self.routes.send(peer, Cancel(number), self.now)
        return self.settle()

    def told(self, kind=Cancel):
        found = [x for x in self.sent if isinstance(x[1], kind)]
        self.sent = [x for x in self.sent if x not in found]
        return found

    def wait(self, seconds):
        self.now += seconds
        self.routes.tick(self.now)
        return self.settle()

    def gossip(self, seconds):
        for _ in range(round(10 * seconds)):
            self.now += 0.1001
            self.membership.tick(self.routes, self.now)
        return self

    def addresses(self):
        return [address for address, _ in self.dialed]


ONE, TWO = Member(1, "10.0.0.1:7"), Member(2, "10.0.0.2:7", relay=1)


def test_messages_wait_for_the_greeting_and_take_the_first_connection_to_open():
    rig = Rig(ONE, TWO).tell(1, 1, 2).tell(2, 3)
    assert not rig.told()
    assert rig.addresses() == [ONE.address, TWO.address]
    rig.greet("accepted", 1).greet(rig.dialed[0], 1)
    assert rig.told() == [("accepted", Cancel(1)), ("accepted", Cancel(2))]


@pytest.mark.slow
def test_a_peer_that_cannot_be_dialed_is_reached_by_its_relay_for_a_while():
    rig = Rig(ONE, TWO).greet("relay", 1).tell(2, 1)
    assert rig.take(Closed(rig.dialed[0])).tell(2, 2).told() == [
        ("relay", Cancel(1)),
        ("relay", Cancel(2)),
    ]
    assert rig.wait(61).tell(2, 3).addresses() == [TWO.address] * 2
    rig = Rig(ONE, TWO._replace(address="")).wait(100).tell(2, 1)
    assert rig.addresses() == [ONE.address]


def test_a_peer_without_any_way_is_lost_once_and_dialed_again_later():
    rig = Rig(ONE).tell(1, 1, 2, 3)
    rig.take(Closed(rig.dialed[0]))
    assert (rig.events, len(rig.dialed)) == ([Unreachable(1)], 1)
    assert len(rig.tell(1, 4).dialed) == 2
    assert rig.tell(77, 5).events[-1] == Unreachable(77)


def test_an_observer_is_answered_the_way_that_it_has_come():
    for end in Closed("relay"), None:
        rig = Rig().greet("relay", 1).hear("relay", -5, Cancel(0), 0)
        assert rig.tell(-5, 1).told() == [("relay", Cancel(1))]
        if end:
            rig.take(end)
        else:
            rig.hear("relay", 1, Unreachable(-5))
        assert not rig.tell(-5, 2).told()


@pytest.mark.slow
def test_a_connection_stays_open_while_it_is_used_in_either_direction():
    rig = Rig(ONE, TWO).tell(1, 0).tell(2, 0)
    relay, other = rig.dialed
    rig.greet(relay, 1).wait(4).greet(other, 2)
    rig.wait(4).tell(2, 1).wait(4).hear(other, 2, Cancel(2)).wait(4)
    assert not rig.closed
    assert rig.wait(2).closed == [other]
    assert Disconnected(2, was_in_use=False) in rig.events
    assert len(rig.dialed) == 2


def test_a_connection_that_ends_in_use_is_tried_again():
    assert Rig().greet("accepted", 1).take(Closed("accepted")).addresses() == [
        ONE.address
    ]
    assert not Rig().greet("accepted", -5).take(Closed("accepted")).dialed


def test_itself_and_a_greeting_for_another_peer_make_no_connection():
    rig = Rig().greet("first", 0).greet("second", 1, receiver=7)
    assert not rig.events
    rig = Rig(ONE).tell(1, 1)
    assert rig.greet(rig.dialed[0], 3).events == [Unreachable(1)]
    assert rig.closed == rig.dialed
    rig = Rig().gossip(0.1)
    assert not rig.take(Closed(rig.dialed[0])).events
    assert len(rig.gossip(1.0).dialed) == 2


def test_other_versions_get_one_warning_each_and_a_greeting(caplog):
    rig = Rig()
    for version in 1, 1, *range(3, 30):
        rig.take(Arrived("accepted", [b'{"version": %d}' % version], "10.0.0.5"))
    assert len(set(caplog.messages)) == len(caplog.messages) == 10
    assert len(rig.told(Hello)) == 29


def test_a_listed_peer_dials_twice_per_second_and_has_no_other_neighbors():
    rig = Rig(membership=Listed(0, {0: OWN, 1: ONE.address}))
    for _ in range(10):
        rig.gossip(0.1).take(Closed(rig.dialed[-1]))
    assert len(rig.dialed) == 2
    assert Connected(5) in rig.greet("accepted", 5).events
    assert not rig.membership.changes


def test_a_peer_gossips_at_once_with_whom_it_dials_and_then_each_second():
    rig = Rig().gossip(0.1)
    assert len(rig.greet(rig.dialed[0], 1).told(Members)) == 1
    assert len(rig.gossip(3.5).told(Members)) == 4
    # News goes out sooner: of a peer, of its new address, and of this peer's.
    for news in (
        lambda: rig.greet("accepted", 2),
        lambda: rig.learn(ONE._replace(revision=1)),
        lambda: rig.membership.move("10.0.0.8:7"),
    ):
        news()
        assert len(rig.gossip(0.2).told(Members)) == 1


def test_a_peer_is_forgotten_unless_somebody_hears_from_it():
    """One has a connection, and the messages of another one come by that."""
    three = Member(3, "10.0.0.3:7")
    rig = Rig(TWO, three).greet("accepted", 1).gossip(8)
    rig.hear("accepted", 3, Cancel(0), 0)
    rig.greet("second", 4).gossip(4)
    assert sorted(rig.membership.members) == [1, 3, 4]
    assert sorted(rig.gossip(11).membership.members) == [1, 4]
    # What others have heard before that does not bring it back.
    assert 3 not in rig.learn(three, age=9.0).membership.members
    assert 3 in rig.learn(three, age=0.0).membership.members


def test_a_peer_without_others_dials_all_seeds_but_not_itself():
    seeds = [OWN, "a:1", "b:1", "c:1"]
    rig = Rig(membership=Joined(0, OWN, None, seeds, random.Random(0))).gossip(0.1)
    assert rig.addresses() == seeds[1:]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ["1.1.1.1:7", "gate:9", "10.0.0.8:8", "3.3.3.3:8"]),
        ({"announced": "given:1"}, ["given:1"] * 4),
        ({"listening": ""}, [""] * 3),
    ],
)
def test_the_address_that_a_peer_announces(options, expected):
    rig, found = Rig(ONE, TWO, **options).tell(1, 0).tell(2, 0), []
    first, second = rig.dialed
    # Loopback and its own address say nothing. Only its relay's view counts.
    for k, dialed in enumerate(["localhost:7", "127.0.0.1:7", OWN]):
        rig.greet(k, 3, dialed=dialed)
    rig.greet(first, 1, seen="1.1.1.1").greet(second, 2, seen="2.2.2.2")
    found.append(rig.membership.own.address)
    found.append(rig.greet("accepted", 4, dialed="gate:9").membership.own.address)
    rig.membership.move("10.0.0.8:8")
    found.append(rig.membership.own.address)
    rig.take(Closed(second)).take(Closed(first))
    found.append(rig.greet(rig.dialed[-1], 1, seen="3.3.3.3").membership.own.address)
    assert found[: len(expected)] == expected


def test_an_address_that_has_worked_survives_a_new_relay():
    rig = Rig(ONE).greet("accepted", 4, dialed="gate:9").tell(1, 0)
    assert (
        rig.greet(rig.dialed[0], 1, seen="1.1.1.1").membership.own.address == "gate:9"
    )


@pytest.mark.slow
def test_a_connection_is_idle_from_its_greeting_on():
    rig = Rig(membership=Listed(0, {0: OWN}))
    rig.membership.keeps = lambda _: False
    rig.routes.dial(SEED, None, 0.0)
    assert not rig.wait(4).greet(rig.dialed[0], 1).wait(4).closed


def test_of_too_many_peers_each_list_names_others():
    rig = Rig(*(Member(k, f"{'a' * 250}:1") for k in range(2, 600))).greet(
        "accepted", 1
    )
    for _ in range(2):
        rig.hear("accepted", 1, Members([], True))
    first, second = ({s.member for s in x.sightings} for _, x in rig.told(Members))
    assert first != second


def test_a_connection_to_a_known_peer_brings_no_further_gossip():
    rig = Rig(ONE).tell(1, 0)
    assert not rig.greet(rig.dialed[0], 1).told(Members)
