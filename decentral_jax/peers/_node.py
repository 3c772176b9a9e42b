"""Joins the protocol, the membership, and the routes of one peer.

A node still has no sockets, threads, or clocks. `_transport` runs it on real ones.
"""

from collections.abc import Iterable, Mapping

from decentral_jax.peers import _wire
from decentral_jax.peers._membership import Membership, fitting
from decentral_jax.peers._protocol import Protocol
from decentral_jax.peers._routes import Routes, WireEvent, Wires
from decentral_jax.peers._wire import (
    Envelope,
    ProtocolMessage,
    Query,
    Report,
    ReportedNeighbor,
)


class Node:
    """One peer in a network.

    Attributes:
      step: The step that `python -m decentral_jax.peers` shows.
      metrics: The numbers that it shows.
    """

    def __init__(self, protocol: Protocol, membership: Membership, wires: Wires):
        self.protocol = protocol
        self.membership = membership
        self.step = 0
        self.metrics: Mapping[str, float] = {}
        self._routes = Routes(wires, membership, session=protocol.process)

    def take(self, events: Iterable[WireEvent], now: float) -> None:
        """Handles events, and sends all that the protocol has to say."""
        self._settle(now)
        for event in events:
            self._routes.take(event, now)
            self._settle(now)

    def tick(self, now: float) -> None:
        """Does what is due. Call it about ten times per second."""
        self._routes.tick(now)
        self.membership.tick(self._routes, now)
        self._change_links(now)
        self.protocol.tick(now)
        self._settle(now)

    def _settle(self, now: float) -> None:
        """Passes on what the parts have for each other, until nothing is left."""
        events = self._routes.events
        outbox = self.protocol.outbox
        while events or outbox:
            if events:
                event = events.pop(0)
                self.membership.take(event, self._routes, now)
                # A message may be the first sign of its sender.
                self._change_links(now)
                if isinstance(event, Envelope):
                    self._deliver(event, now)
            else:
                peer, message = outbox.pop(0)
                if self.protocol.neighbors[peer].is_up:
                    self._routes.send(peer, message, now)

    def _change_links(self, now: float) -> None:
        while self.membership.changes:
            self.protocol.link_changed(*self.membership.changes.pop(0), now)

    def _deliver(self, envelope: Envelope, now: float) -> None:
        sender, _, message = envelope
        if isinstance(message, ProtocolMessage):
            self.protocol.receive(sender, message, now)
        elif isinstance(message, Query):
            self._routes.send(sender, self._report(sender), now)

    def _report(self, observer: int) -> Report:
        neighbors = []
        for member in fitting(self.membership.members.values()):
            neighbor = self.protocol.neighbors[member.peer]
            step = neighbor.answer.step if neighbor.answer else None
            neighbors.append(ReportedNeighbor(member, neighbor.is_up, step))
        metrics = [(str(name), value) for name, value in self.metrics.items()]
        report = Report(self.step, self.protocol.received, metrics, neighbors)
        (frame,) = _wire.encode(Envelope(self.protocol.index, observer, report))
        # A relay takes no more than one frame.
        is_direct = self._routes.is_connected(observer)
        if len(frame) <= (_wire.MAX_REPORT_BYTES if is_direct else _wire.FRAME):
            return report
        return report._replace(metrics=[("metrics, too many to show", len(metrics))])
