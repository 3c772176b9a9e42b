"""Who a peer's neighbors are: those of a fixed list, or all that it hears of.

Both classes take the events of `Routes` and the time, and put the neighbors whose links
have come up or gone down into `changes`.
"""

import dataclasses
import ipaddress
import math
import random
import re
from collections.abc import Iterable, Mapping, Sequence

from decentral_jax._processes._environment import address, host_and_port
from decentral_jax.peers._routes import (
    Connected,
    Disconnected,
    Greeted,
    RouteEvent,
    Routes,
)
from decentral_jax.peers._wire import (
    FRAME,
    Envelope,
    Hello,
    Member,
    Members,
    Sighting,
    Unreachable,
)

REDIAL = 0.5  # seconds between two attempts to reach a listed neighbor
GOSSIP = 1.0  # seconds between two exchanges of who is present
HURRIED_GOSSIP = 0.1  # the same, if there is news
FORGET_AFTER = 10.0  # seconds without news of a peer, after which it has ended
ENTRY_BYTES = 120  # that a member takes in a message at most, besides its address


class Listed:
    """Keeps a connection to each neighbor of a fixed list.

    Args:
      index: The number of this peer.
      addresses: Its address and those of its neighbors, by their numbers.
    """

    def __init__(self, index: int, addresses: Mapping[int, str]):
        self.own = Member(index, addresses[index])
        self.members = {j: Member(j, x) for j, x in addresses.items() if j != index}
        self.changes: list[tuple[int, bool]] = []
        self._dialed_at = -math.inf

    def find(self, peer: int) -> None:
        """Returns no address: only `tick` dials."""

    def keeps(self, peer: int) -> bool:
        return True

    def objection(self, member: Member) -> str:
        # A leftover of an earlier run still dials the addresses of its old neighbors.
        listed = self.members.get(member.peer, member).address
        if member.address == listed:
            return ""
        return (
            f"says that it is peer {member.peer} at {member.address}, which this run "
            f"has at {listed}: end it if it is left of another run, or give all peers "
            "the same list of addresses"
        )

    def take(self, event: RouteEvent, routes: Routes, now: float) -> None:
        if isinstance(event, Connected | Disconnected) and event.peer in self.members:
            self.changes.append((event.peer, isinstance(event, Connected)))

    def tick(self, routes: Routes, now: float) -> None:
        if now >= self._dialed_at + REDIAL:
            self._dialed_at = now
            for peer, member in self.members.items():
                if not routes.is_connected(peer):
                    routes.dial(member.address, peer, now)


@dataclasses.dataclass
class _Seen:
    """What is known of another peer."""

    member: Member
    heard_at: float  # by anybody; if it is not present, the time at which it was lost
    is_present: bool = False


class Joined:
    """Finds all other peers through any one of them.

    Each second, a peer exchanges with a random other one when each was last heard of.
    So news reaches all of them, although each has few connections.

    A peer behind a router learns from the others at which address they see it. In case
    they cannot reach it there, it also names a relay.

    Args:
      index: The number of this peer.
      listening: The address at which it listens, or "".
      announced: The address to tell others in place of what it would find out.
      seeds: Addresses of peers that may be running.
      rng: Chooses with whom to exchange.
    """

    def __init__(
        self,
        index: int,
        listening: str,
        announced: str | None,
        seeds: Sequence[str],
        rng: random.Random,
    ):
        self.own = Member(index, announced or listening)
        self.changes: list[tuple[int, bool]] = []
        self._listening = listening
        self._may_learn_address = bool(listening) and not announced
        self._is_address_proven = False  # whether somebody has reached it there
        self._seeds = seeds
        self._rng = rng
        self._seen: dict[int, _Seen] = {}
        self._told_at = -math.inf
        self._has_news = False

    @property
    def members(self) -> dict[int, Member]:
        """The other peers that are present."""
        return {j: seen.member for j, seen in self._seen.items() if seen.is_present}

    def find(self, peer: int) -> Member | None:
        seen = self._seen.get(peer)
        return seen.member if seen else None

    def keeps(self, peer: int) -> bool:
        return peer == self.own.relay

    def objection(self, member: Member) -> str:
        """Returns none: whoever has the key belongs to the run."""
        return ""

    def move(self, listening: str) -> None:
        """Notes that this machine has another address."""
        self._listening = listening
        if self._may_learn_address:
            self._is_address_proven = False
            self._revise(self.own._replace(address=listening))

    def take(self, event: RouteEvent, routes: Routes, now: float) -> None:
        match event:
            case Greeted(hello, dialed) if hello.member.peer >= 0:  # no observer
                is_new = hello.member.peer not in self.members
                member = hello.member
                if not dialed and member.relay is None:
                    # It names a relay only after this greeting. Others may hear of it
                    # before that, and would find no way to it.
                    member = member._replace(relay=self.own.peer)
                self._learn(Sighting(member, 0.0), now)
                self._learn_own_address(hello)
                self._choose_relay(routes)
                if dialed and is_new:  # It may know others that nobody here does.
                    self._tell(hello.member.peer, routes, now)
            case Disconnected(peer, was_in_use):
                self._choose_relay(routes)
                if was_in_use and peer in self._seen:
                    self._tell(peer, routes, now)  # which shows whether it has ended
            case Unreachable(peer) if peer in self._seen:
                self._lose(self._seen[peer], now)
            case Envelope(sender, _, message):
                if seen := self._seen.get(sender):
                    self._learn(Sighting(seen.member, 0.0), now)
                if isinstance(message, Members):
                    for sighting in message.sightings:
                        self._learn(sighting, now)
                    if message.is_question:
                        self._tell(sender, routes, now, is_question=False)

    def tick(self, routes: Routes, now: float) -> None:
        if now < self._told_at + (HURRIED_GOSSIP if self._has_news else GOSSIP):
            return
        self._told_at = now
        self._has_news = False
        for peer, seen in self._seen.items():
            # On a slow link, heartbeats show more often than messages that it is there.
            if seen.is_present and routes.is_connected(peer):
                seen.heard_at = now
            elif now > seen.heard_at + FORGET_AFTER:
                self._lose(seen, now)
        present = list(self.members)
        if present:
            self._tell(self._rng.choice(present), routes, now)
        for other in self._elsewhere(len(present)):
            if other not in ("", self._listening):
                routes.dial(other, None, now)

    def _elsewhere(self, num_present: int) -> list[str]:
        """Returns addresses at which peers may be that nobody here knows.

        They may have begun or returned there. All peers together look about once per
        second, however many they are.
        """
        former = [x.member.address for x in self._seen.values() if not x.is_present]
        candidates = self._rng.choice([self._seeds, former or self._seeds])
        chosen = self._rng.choice(candidates)
        if not num_present:
            return [*self._seeds, chosen]
        return [chosen] if self._rng.random() < 2 / (num_present + 1) else []

    def _tell(
        self, peer: int, routes: Routes, now: float, *, is_question: bool = True
    ) -> None:
        present = list(self.members.values())
        self._rng.shuffle(present)
        sightings = [Sighting(self.own, 0.0)]
        for member in fitting(present):
            age = now - self._seen[member.peer].heard_at
            sightings.append(Sighting(member, round(age, 2)))
        routes.send(peer, Members(sightings, is_question), now)

    def _learn(self, sighting: Sighting, now: float) -> None:
        member, age = sighting
        if member.peer == self.own.peer or not 0 <= age <= FORGET_AFTER:
            return
        seen = self._seen.get(member.peer) or _Seen(member, -math.inf)
        is_known = seen.member == member and seen.is_present
        if not (is_known or is_sound(member)):
            return
        self._seen[member.peer] = seen
        if member.revision > seen.member.revision:
            seen.member = member
            self._has_news = True
        # Of a peer that is lost, only what was heard afterward counts.
        if now - age > seen.heard_at:
            seen.heard_at = now - age
            if not seen.is_present:
                seen.is_present = True
                self._has_news = True
                self.changes.append((member.peer, True))

    def _lose(self, seen: _Seen, now: float) -> None:
        if seen.is_present:
            seen.is_present = False
            seen.heard_at = now
            self.changes.append((seen.member.peer, False))

    def _choose_relay(self, routes: Routes) -> None:
        """Names a peer that others can dial, because this one could."""
        if self.own.relay is None or not routes.is_connected(self.own.relay):
            relay = next(iter(routes.dialed_peers), None)
            self._revise(self.own._replace(relay=relay))

    def _learn_own_address(self, hello: Hello) -> None:
        """Takes the address at which another peer has reached or seen this one."""
        if not self._may_learn_address:
            return
        if _is_remote(hello.dialed) and hello.dialed != self._listening:
            self._is_address_proven = True
            self._revise(self.own._replace(address=hello.dialed))
        # Peers may see it at different addresses. That of the next relay counts.
        elif self.own.relay is None and not self._is_address_proven:
            _, port = host_and_port(self._listening, "bind")
            if _is_remote(guess := address(hello.seen_host, port)):
                self._revise(self.own._replace(address=guess))

    def _revise(self, own: Member) -> None:
        if own != self.own:
            self.own = own._replace(revision=own.revision + 1)
            self._has_news = True


Membership = Listed | Joined


def fitting(members: Iterable[Member]) -> list[Member]:
    """Returns the first members, as many as fit into half a frame."""
    room = FRAME // 2
    chosen = []
    for member in members:
        room -= ENTRY_BYTES + len(member.address)
        if room < 0:
            break
        chosen.append(member)
    return chosen


def is_sound(member: Member) -> bool:
    """Returns whether a member that another peer names can be one."""
    return member.peer >= 0 and (not member.address or _is_address(member.address))


def _is_address(text: str) -> bool:
    pattern = r"([\w.-]{1,253}|\[[\w:.%]{2,64}\]):(\d{1,5})"
    found = re.fullmatch(pattern, text, re.ASCII)
    return found is not None and int(found[2]) <= 65535


def _is_remote(text: str) -> bool:
    """Returns whether text is an address that means the same on other machines."""
    if not _is_address(text):
        return False
    host, _ = host_and_port(text, "an address")
    try:
        return not ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host != "localhost"
