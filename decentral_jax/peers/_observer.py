"""Asks running peers for their states, without being one of them."""

import random
import time
from collections.abc import Iterable
from typing import Any, Self

from decentral_jax.peers._membership import is_sound
from decentral_jax.peers._routes import Disconnected, Greeted, Routes
from decentral_jax.peers._sockets import Sockets
from decentral_jax.peers._wire import (
    MAX_REPORT_BYTES,
    Envelope,
    Member,
    Query,
    Report,
    Unreachable,
)

State = dict[str, Any]  # a `Report`, as the table takes it


class Observer:
    """Some addresses are enough for it to find all peers. It is their `Directory`."""

    def __init__(self, addresses: Iterable[str]):
        self.addresses = list(addresses)
        # Peers do not take a negative number for one of theirs.
        self.own = Member(-1 - random.SystemRandom().getrandbits(30), "")
        self._members: dict[int, Member] = {}
        self._sockets = Sockets(self.own.peer, MAX_REPORT_BYTES)
        self._routes = Routes(self._sockets, self, 0, MAX_REPORT_BYTES)
        self._answering: dict[str, int] = {}  # the peers at `addresses`

    def find(self, peer: int) -> Member | None:
        return self._members.get(peer)

    def keeps(self, peer: int) -> bool:
        return True

    def objection(self, member: Member) -> str:
        return ""

    def states(self, seconds: float) -> dict[int, State | None]:
        """Asks all peers at the same time, and waits for some seconds at most.

        Returns the state of each peer by its number, or None if it does not answer.
        Peers that have ended remain.
        """
        routes = self._routes
        now = time.monotonic()
        limit = now + seconds
        routes.tick(now)
        for address in self.addresses:
            if not routes.is_connected(self._answering.get(address, -1)):
                routes.dial(address, None, now)
        states: dict[int, State | None] = {}
        awaited: set[int] = set()
        while True:
            while routes.events:
                match routes.events.pop(0):
                    case Greeted(hello, address) if is_sound(hello.member):
                        self._answering[address] = hello.member.peer
                        self._members.setdefault(hello.member.peer, hello.member)
                    case Unreachable(peer) | Disconnected(peer):
                        awaited.discard(peer)
                    case Envelope(sender, _, Report() as report):
                        awaited.discard(sender)
                        states[sender] = self._take(sender, report)
            for peer in self._members.keys() - states.keys():
                states[peer] = None
                awaited.add(peer)
                routes.send(peer, Query(), now)
            if routes.events:
                continue
            if now >= limit or not (awaited or routes.is_searching):
                return dict(sorted(states.items()))
            events = self._sockets.poll(limit - now)
            now = time.monotonic()
            for event in events:
                routes.take(event, now)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._sockets.close_all(0.0)

    def _take(self, peer: int, report: Report) -> State:
        """Notes where the neighbors in a report are, and returns it as a state."""
        neighbors = {}
        for member, is_connected, step in report.neighbors:
            if is_sound(member):
                known = self._members.setdefault(member.peer, member)
                if member.revision > known.revision:
                    self._members[member.peer] = member
                neighbors[str(member.peer)] = {"connected": is_connected, "step": step}
        return {
            "peer": peer,
            "step": report.step,
            "received": report.received,
            "metrics": dict(report.metrics),
            "neighbors": neighbors,
        }
