"""Runs a `Node` on real sockets, in a thread of its own, with the real clock."""

import contextlib
import errno
import math
import random
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Self

from decentral_jax._processes._environment import address, host_and_port
from decentral_jax._processes._rendezvous import is_loopback, local_host
from decentral_jax.peers._addresses import own_host, resolve
from decentral_jax.peers._membership import Joined, Listed, Membership
from decentral_jax.peers._node import Node
from decentral_jax.peers._protocol import Adopt, Exchange, Mix, Patience, Protocol, Wait
from decentral_jax.peers._sockets import Sockets, zmq
from decentral_jax.peers._wire import Phase

TICK = 0.1  # seconds
MOVE_CHECK = 1.0  # seconds between two looks whether this machine's address has changed
LINGER = 1.0  # seconds for the last messages, at most


class Transport:
    """Serves a peer's neighbors alongside its program.

    Attributes:
      listening: The address at which it listens, or "".
    """

    def __init__(
        self,
        protocol: Protocol,
        membership: Membership,
        sockets: Sockets,
        listening: str,
    ):
        self.node = Node(protocol, membership, sockets)
        self._sockets = sockets
        self.listening = listening
        self._changed = threading.Condition()  # guards the node
        self._is_stopping = False
        self._thread = threading.Thread(
            target=self._run, name="decentral_jax peer", daemon=True
        )
        self._thread.start()

    @classmethod
    def listed(
        cls, protocol: Protocol, addresses: Mapping[int, str], bind: str | None
    ) -> Self:
        """Starts a peer of a fixed list, given its and its neighbors' addresses."""
        with _sockets_of(protocol) as sockets:
            own = bind or addresses[protocol.index]
            ipv6 = own.startswith("*") and any("[" in x for x in addresses.values())
            listening = ""
            try:
                for place in [bind] if bind else _places_for(own, addresses.values()):
                    listening = sockets.listen(place, ipv6=ipv6)
            except zmq.ZMQError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                raise zmq.ZMQError(
                    error.errno,
                    f"{own} is in use: if a peer of an earlier run is left there, end "
                    "it, and start all peers of this run again, because they may have "
                    "copied its model. Otherwise, choose another port.",
                ) from error
            return cls(protocol, Listed(protocol.index, addresses), sockets, listening)

    @classmethod
    def joining(
        cls,
        protocol: Protocol,
        seeds: Sequence[str],
        bind: str | None,
        announce: str | None,
    ) -> Self:
        """Starts a peer that finds the others."""
        with _sockets_of(protocol) as sockets:
            listening = ""
            if bind:
                # It may listen on all addresses, but others need one.
                host, port = host_and_port(sockets.listen(bind), "bind")
                listening = address(own_host(seeds[0], host), port)
            elif bind is None:
                listening = _listen_near(sockets, seeds)
            joined = Joined(protocol.index, listening, announce, seeds, random.Random())
            return cls(protocol, joined, sockets, listening)

    @property
    def turned_away(self) -> set[str]:
        """See `Sockets`."""
        return self._sockets.turned_away.copy()

    @contextlib.contextmanager
    def protocol(self) -> Iterator[Protocol]:
        """Lends the protocol to the program, and then sends what it has to say."""
        with self._changed:
            protocol = self.node.protocol
            unsent = len(protocol.outbox)  # for which the thread has been woken
            yield protocol
            if len(protocol.outbox) > unsent:
                self._sockets.wake()

    def decide(self, exchange: Exchange, patience: Patience) -> Mix | Adopt:
        """Waits for the protocol's decision."""
        with self._changed:
            while True:
                now = time.monotonic()
                with self.protocol() as protocol:
                    decision = protocol.decide(exchange, patience, now)
                if not isinstance(decision, Wait):
                    return decision
                self._changed.wait(min(decision.until - now, threading.TIMEOUT_MAX))

    def close(self, patience: Patience) -> None:
        """Waits until the neighbors have what they need, and then disconnects."""
        if self._is_stopping:
            return
        try:
            with self.protocol() as protocol:
                exchange = protocol.close(time.monotonic())
            self.decide(exchange, patience)
        except Exception:
            if self.node.protocol.phase is not Phase.FAILED:
                raise
        finally:
            self._is_stopping = True
            self._sockets.wake()
            self._thread.join()

    def _run(self) -> None:
        """Receives and answers until the peer closes, or anything raises."""
        ticked_at = -math.inf
        checked_at = time.monotonic()
        try:
            is_last_turn = False
            while not is_last_turn:
                is_last_turn = self._is_stopping
                seconds = 0.0 if is_last_turn else ticked_at + TICK - time.monotonic()
                events = self._sockets.poll(max(seconds, 0.0))
                with self._changed:
                    now = time.monotonic()
                    self.node.take(events, now)
                    if now >= checked_at + MOVE_CHECK:
                        checked_at = now
                        self._follow_host()
                    if now >= ticked_at + TICK:
                        ticked_at = now
                        self.node.tick(now)
                    if self.node.protocol.has_news:
                        self.node.protocol.has_news = False
                        self._changed.notify_all()
        except Exception as cause:
            with self._changed:
                protocol = self.node.protocol
                error = RuntimeError(
                    f"peer {protocol.index} can no longer exchange models, because of "
                    f"{cause!r}: start it again, and it takes its neighbors' model."
                )
                error.__cause__ = cause
                protocol.fail(error, time.monotonic())
                self._changed.notify_all()
        finally:
            self._sockets.close_all(LINGER)

    def _follow_host(self) -> None:
        """Listens at the new address of this machine, if it has changed."""
        membership = self.node.membership
        if not isinstance(membership, Joined) or not self.listening:
            return
        host, port = host_and_port(self.listening, "an address")
        # The network may be down, and the socket may listen on all addresses.
        with contextlib.suppress(OSError, zmq.ZMQError):
            if (new_host := own_host(self.listening, host)) != host:
                self.listening = address(new_host, port)
                membership.move(self.listening)
                self._sockets.listen(self.listening)


@contextlib.contextmanager
def _sockets_of(protocol: Protocol) -> Iterator[Sockets]:
    """Yields new sockets, and closes them only after an error."""
    sockets = Sockets(protocol.index)
    try:
        yield sockets
    except BaseException:
        sockets.close_all(0.0)
        raise


def _places_for(own: str, listed: Iterable[str]) -> list[str]:
    """Returns where to listen for those who dial this peer's address in the list.

    A router may map that to a private address, and many machines resolve their own name
    to a loopback address. The peer then takes the address from which it reaches others.
    """
    name, port = host_and_port(own, "an address")
    if host := local_host(name):
        return [address(host, port)]
    places = []
    with contextlib.suppress(OSError):
        if is_loopback(host_and_port(numeric := resolve(own), "an address")[0]):
            places.append(numeric)  # for peers on the same machine
    for target in own, *listed:
        with contextlib.suppress(OSError):
            if not is_loopback(host := own_host(target)):
                return [*places, address(host, port)]
    if not places:
        raise ValueError(
            f"{own} is not an address of this machine, which has no route to it: check "
            "the number of this peer. If it is right, pass bind, with an IP address of "
            f"this machine and the port {port}."
        )
    return places


def _listen_near(sockets: Sockets, seeds: Sequence[str]) -> str:
    """Listens at the first seed that is free on this machine, or at its own address.

    It prefers the seed's port: this may be the first peer, behind a router.
    """
    for seed in seeds:
        with contextlib.suppress(zmq.ZMQError):
            return sockets.listen(seed)
    host = own_host(seeds[0])
    _, port = host_and_port(seeds[0], "join")
    with contextlib.suppress(zmq.ZMQError):
        return sockets.listen(address(host, port))
    return sockets.listen(address(host, 0))
