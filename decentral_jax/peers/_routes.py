"""Finds a connection for each message: one that exists, a new one, or a relay's.

A connection carries messages in both directions, whoever has dialed. So two peers need
a relay only if neither can reach the other, as behind two routers. A relay is a peer to
which the receiver keeps a connection. It can read what it passes on.

Like `_protocol`, this module takes events and the time. `Wires` does the rest.
"""

import dataclasses
import math
import typing
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from decentral_jax._core.wording import printable
from decentral_jax.peers import _wire
from decentral_jax.peers._warnings import warn_of_refusal
from decentral_jax.peers._wire import (
    Data,
    Envelope,
    Hello,
    Member,
    Message,
    OtherVersionError,
    Unreachable,
)

IDLE = 5.0  # seconds for which a dialed connection stays open after its last use
IN_USE = 2.5  # seconds after its last use in which the loss of a connection matters
GREETING = 10.0  # seconds in which the other side must say who it is
DETOUR = 60.0  # seconds for which messages go by a relay after a dial has failed

Connection = Hashable


class Wires(typing.Protocol):
    """Connections, whose events go to `Routes.take`."""

    def dial(self, address: str) -> Connection:
        """Begins to connect. `Opened` or `Closed` will follow."""
        ...

    def send(self, connection: Connection, frames: Sequence[Data]) -> None:
        """Sends a message without waiting. It may get lost if the connection does."""
        ...

    def close(self, connection: Connection) -> None:
        """Ends a connection that `dial` has returned, without an event."""
        ...


class Opened(NamedTuple):
    """A dialed connection is ready."""

    connection: Connection


class Arrived(NamedTuple):
    """Frames have arrived, possibly the first ones of a connection from outside."""

    connection: Connection
    frames: Sequence[Data]
    host: str  # the IP address of the other side


class Closed(NamedTuple):
    """A connection has ended, or could not be made."""

    connection: Connection


WireEvent = Opened | Arrived | Closed


class Directory(typing.Protocol):
    """Where peers are; see `_membership`."""

    @property
    def own(self) -> Member:
        """This peer."""
        ...

    def find(self, peer: int) -> Member | None:
        """Returns where to dial a peer that has no connection, if anywhere."""
        ...

    def keeps(self, peer: int) -> bool:
        """Returns whether a connection to a peer stays open while it is idle."""
        ...

    def objection(self, member: Member) -> str:
        """Returns why a peer that has dialed is not of this run, or ""."""
        ...


# What `Routes` reports, besides each `Envelope` for this peer.


class Greeted(NamedTuple):
    """A new connection leads to a peer."""

    hello: Hello
    address: str  # which this peer has dialed, or "" if the other one has


class Connected(NamedTuple):
    """A peer, or a new process of it, has its first connection."""

    peer: int


class Disconnected(NamedTuple):
    """A peer has lost its last connection."""

    peer: int
    was_in_use: bool


RouteEvent = Envelope | Greeted | Connected | Disconnected | Unreachable


@dataclasses.dataclass(eq=False)
class _Link:
    """A connection, and who is at its other end."""

    connection: Connection
    used_at: float
    address: str = ""  # if this peer has dialed
    peer: int | None = None  # before the greeting, the one that is expected
    session: int | None = None  # known from the greeting on
    opened_at: float = math.inf
    # Frames that wait for the greeting, with the numbers of their receivers.
    queue: list[tuple[int, Sequence[Data]]] = dataclasses.field(default_factory=list)


class Routes:
    """Sends messages to peers by their numbers.

    Args:
      wires: The connections.
      directory: Where peers are.
      session: A random number, which tells this process from its predecessors.
      max_bytes: Most bytes of a message that arrives.

    Attributes:
      events: What has happened. Whoever handles events removes them.
    """

    def __init__(
        self,
        wires: Wires,
        directory: Directory,
        session: int,
        max_bytes: int = _wire.FRAME,
    ):
        self.events: list[RouteEvent] = []
        self._wires = wires
        self._directory = directory
        self._session = session
        self._max_bytes = max_bytes
        self._links: dict[Connection, _Link] = {}
        self._greeted: dict[int, list[_Link]] = {}  # by peer, the oldest first
        self._relayed_by: dict[int, _Link] = {}  # by the sender of a message
        self._failed: dict[int, tuple[str, float]] = {}  # address and time of a dial
        self._refusals: set[str] = set()  # the reasons of which it has warned

    @property
    def is_searching(self) -> bool:
        """Whether it still waits to learn who is at an address that it has dialed."""
        return any(link.peer is None for link in self._links.values())

    @property
    def dialed_peers(self) -> list[int]:
        """The peers that this one has dialed, and is connected to."""
        return [
            j for j, links in self._greeted.items() if any(x.address for x in links)
        ]

    def is_connected(self, peer: int) -> bool:
        """Returns whether a peer has a connection of its own to this one."""
        return peer in self._greeted

    def dial(self, address: str, peer: int | None, now: float) -> None:
        """Connects to a peer at an address; with None, to whoever is there."""
        self._dialing(address, peer, now)

    def send(self, peer: int, message: Message, now: float) -> None:
        """Sends a message, or reports `Unreachable` sooner or later."""
        envelope = Envelope(self._directory.own.peer, peer, message)
        self._route(peer, _wire.encode(envelope), now)

    def take(self, event: WireEvent, now: float) -> None:
        """Handles an event of the wires."""
        link = self._links.get(event.connection)
        match event:
            case Opened() if link:
                link.opened_at = now
                self._greet(link, seen_host="")
            case Closed() if link:
                self._drop(link, now)
            case Arrived():
                self._receive(link or _Link(event.connection, now), event, now)

    def tick(self, now: float) -> None:
        """Closes dialed connections that are idle, or that nobody has answered."""
        for link in [x for x in self._links.values() if x.address]:
            if link.session is None:
                is_over = now > link.opened_at + GREETING
            else:
                assert link.peer is not None
                is_idle = now > link.used_at + IDLE
                is_over = is_idle and not self._directory.keeps(link.peer)
            if is_over:
                self._wires.close(link.connection)
                self._drop(link, now)

    def _route(self, peer: int, frames: Sequence[Data], now: float) -> bool:
        """Sends or queues frames. Returns False if there is no way to the peer."""
        link = self._direct(peer, now)
        member = self._directory.find(peer)
        if link is None and member and member.relay is not None:
            link = self._direct(member.relay, now)
        link = link or self._relayed_by.get(peer)
        if link is None:
            self._give_up(peer)
        elif link.session is None:
            link.queue.append((peer, frames))
        else:
            self._transmit(link, frames, now)
        return link is not None

    def _give_up(self, peer: int) -> None:
        """Reports that a peer is out of reach. The next message dials it again."""
        self._failed.pop(peer, None)
        self._relayed_by.pop(peer, None)
        self.events.append(Unreachable(peer))

    def _current(self, peer: int) -> _Link | None:
        """Returns the oldest connection to the latest process of a peer.

        Always taking the oldest one keeps messages in order.
        """
        links = self._greeted.get(peer, [])
        return next((x for x in links if x.session == links[-1].session), None)

    def _direct(self, peer: int, now: float) -> _Link | None:
        """Returns a connection to a peer, possibly one that is still being made."""
        if link := self._current(peer):
            return link
        member = self._directory.find(peer)
        if member is None or not member.address:
            return None
        address, failed_at = self._failed.get(peer, ("", 0.0))
        if address == member.address and now < failed_at + DETOUR:
            return None
        return self._dialing(member.address, peer, now)

    def _dialing(self, address: str, peer: int | None, now: float) -> _Link:
        for link in self._links.values():
            if (link.address, link.peer) == (address, peer):
                return link
        link = _Link(self._wires.dial(address), now, address, peer)
        self._links[link.connection] = link
        return link

    def _transmit(self, link: _Link, frames: Sequence[Data], now: float) -> None:
        link.used_at = now
        self._wires.send(link.connection, frames)

    def _greet(self, link: _Link, seen_host: str) -> None:
        own = self._directory.own
        # If this peer knows whom it dials, it has the address from that peer itself.
        dialed = link.address if link.peer is None else ""
        hello = Hello(own, self._session, dialed, seen_host)
        envelope = Envelope(own.peer, link.peer, hello)
        self._wires.send(link.connection, _wire.encode(envelope))

    def _receive(self, link: _Link, event: Arrived, now: float) -> None:
        try:
            envelopes = _wire.decode(event.frames, self._max_bytes)
        except OtherVersionError as error:
            self._refuse_version(link, event.host, str(error))
            return
        except ValueError:
            return  # Others may send anything.
        sender, receiver, message = envelopes[0]
        if link.session is None:
            if isinstance(message, Hello):
                self._take_hello(link, message, receiver, event.host, now)
            return
        assert link.peer is not None
        link.used_at = now
        if link.session != self._greeted[link.peer][-1].session:
            return  # The process has a successor.
        if receiver is not None and receiver != self._directory.own.peer:
            self._pass_on(link, receiver, event.frames, now)
        elif isinstance(message, Unreachable):
            if not self.is_connected(message.peer):
                self._give_up(message.peer)
        else:
            if sender != link.peer:
                self._relayed_by[sender] = link
            self.events += envelopes

    def _pass_on(
        self, source: _Link, receiver: int, frames: Sequence[Data], now: float
    ) -> None:
        if target := self._current(receiver):
            self._transmit(target, frames, now)
        else:
            own = self._directory.own.peer
            refusal = Envelope(own, None, Unreachable(receiver))
            self._transmit(source, _wire.encode(refusal), now)

    def _warn(self, host: str, problem: str) -> None:
        if problem not in self._refusals and len(self._refusals) < 10:
            self._refusals.add(problem)
            warn_of_refusal(f"a peer at {printable(host)}", f"it {printable(problem)}")

    def _refuse_version(self, link: _Link, host: str, problem: str) -> None:
        self._warn(host, problem)
        if not link.address:
            self._greet(link, seen_host=host)  # which tells it this peer's version

    def _take_hello(
        self, link: _Link, hello: Hello, receiver: int | None, host: str, now: float
    ) -> None:
        own = self._directory.own.peer
        peer = hello.member.peer
        if not link.address:
            if problem := self._directory.objection(hello.member):
                self._warn(host, problem)
                return
            self._greet(link, seen_host=host)
        # A machine may have the address that another one had before, or its own.
        if peer == own or link.peer not in (None, peer) or receiver not in (None, own):
            if link.address:
                self._wires.close(link.connection)
                self._drop(link, now)
            return
        before = self._current(peer)
        link.peer = peer
        link.session = hello.session
        link.used_at = now
        self._links[link.connection] = link
        self._greeted.setdefault(peer, []).append(link)
        self.events.append(Greeted(hello, link.address))
        self._report_change(peer, before, now)
        for waiting in [x for x in self._links.values() if x.peer == peer]:
            self._route_again(waiting, now)

    def _drop(self, link: _Link, now: float) -> None:
        del self._links[link.connection]
        if link.peer is None:
            return
        if link.session is None:
            self._failed[link.peer] = link.address, now
            self._route_again(link, now)
            return
        before = self._current(link.peer)
        self._greeted[link.peer].remove(link)
        if not self._greeted[link.peer]:
            del self._greeted[link.peer]
        self._relayed_by = {j: x for j, x in self._relayed_by.items() if x is not link}
        self._report_change(link.peer, before, now)

    def _route_again(self, link: _Link, now: float) -> None:
        queue = link.queue
        link.queue = []
        given_up = set()  # or each further message would dial again
        for peer, frames in queue:
            if peer not in given_up and not self._route(peer, frames, now):
                given_up.add(peer)

    def _report_change(self, peer: int, before: _Link | None, now: float) -> None:
        after = self._current(peer)
        if before and after and before.session == after.session:
            return
        if before:
            self.events.append(Disconnected(peer, now < before.used_at + IN_USE))
        if after:
            self.events.append(Connected(peer))
