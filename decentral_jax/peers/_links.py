"""Messages between peers: each one asks its neighbors for their models.

A peer answers a request as soon as its model is new enough. So a model travels only if
somebody asks for it, at most one at a time in each direction of a link, and a peer that
is slow or gone delays nothing but its own answers. ZeroMQ sends and receives in threads
of its own, and reconnects by itself.

With each request, a peer says which model it holds. If the other one still knows all
changes since then, it sends only these. So nothing has to be repaired after a loss.
"""

import dataclasses
import functools
import json
import logging
import random
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from decentral_jax._core.wording import printable
from decentral_jax.peers._messages import (
    ANY,
    FRAME,
    MAX_STATE_BYTES,
    NONE,
    NOTHING,
    Answer,
    News,
    Request,
    arrays_of,
    decoded,
)
from decentral_jax.peers._offers import Offers, Snapshot
from decentral_jax.peers._presence import KEEP, Presence
from decentral_jax.peers._relays import Outward, identity, passed_on
from decentral_jax.peers._sockets import Connection, Sockets, own_host
from decentral_jax.processes._environment import address, host_and_port

logger = logging.getLogger(__name__)

SOURCES = 3  # peers that a newcomer asks for a model, if it does not have a fixed list


@dataclasses.dataclass
class _Link:
    """What the thread of `Links` knows of a neighbor."""

    address: str
    connection: Connection | None = None
    used: float = 0.0  # time of the last request or answer
    connected: bool = False  # or present, if peers find each other
    asked: bool = False  # whether an answer is outstanding
    wanted: tuple[int, int] | None = None  # least and best step of the model to ask for
    held: tuple[int, int] = NOTHING  # process and step of the last model that arrived
    # What has arrived since the last `wait`.
    news: list[News] = dataclasses.field(default_factory=list)


class Links:
    """Serves the models of this peer, and fetches those of its neighbors.

    `addresses` has those of this peer, which may `bind` another one, and of its
    neighbors. It accepts models of its own name, whose arrays have as many bytes as
    `sizes` says, or changes of `change_sizes`. See `Sockets` for `silence`.

    With addresses to `join`, all peers that `Presence` finds are neighbors, but it
    connects only to those that it asks for a model. It then listens on the first of
    these addresses that is free on this machine, or on its own one.
    """

    def __init__(
        self,
        index: int,
        addresses: Mapping[int, str],
        bind: str | None,
        model: str,
        sizes: list[int],
        change_sizes: Sequence[int] = (),
        silence: float = 5.0,
        join: Sequence[str] = (),
    ):
        self._index, self._model = index, model
        self._sizes, self._change_sizes = sizes, list(change_sizes)
        bound = address(*host_and_port(bind, "bind")) if bind else None
        listens = [bound] if bound else [*join, addresses[index]]
        ipv6 = any("[" in x for x in (*listens, *addresses.values()))
        self.sockets, self._outward = Sockets(index, ipv6, silence), None
        if join and bind == "":
            self._outward = Outward(self.sockets, index, self._hear)
        else:
            self.sockets.watch(self.sockets.listen(listens), self._hear)
        if join and bind:
            # It may listen on all addresses, but others need one.
            host, port = host_and_port(self.sockets.listening, "bind")
            self.sockets.listening = address(own_host(join[0], host), port)
        # What this thread and the others share; `_changed` is its lock.
        self._changed = threading.Condition()
        self._links: dict[int, _Link] = {}
        self._has_trained = False  # whether it ever offered a model of a step
        self._error: Exception | None = None  # ends the next `wait`
        # Steps of the models that neighbors have received, by their identities.
        self._arrived: dict[bytes, int] = {}
        # Requests of other peers that wait for a newer model, by their identities.
        self._waiting: dict[bytes, Request] = {}
        self.received = 0  # bytes
        # What `python -m decentral_jax.peers` shows of this peer.
        self.shown: dict[str, Any] = {"peer": index, "step": 0, "metrics": {}}
        self.forget()
        self._presence = None
        for peer in addresses.keys() - {index}:
            connection = self._connect(peer, addresses[peer])
            self._links[peer] = _Link(addresses[peer], connection, wanted=(ANY, -1))
        if join:
            self._presence = Presence(self.sockets, index, join, self._find)
        self._closed = False
        self._thread = threading.Thread(
            target=self._run, name="decentral_jax peer", daemon=True
        )
        self._thread.start()

    def _connect(self, peer: int, address: str) -> Connection:
        """Returns a connection to a neighbor."""
        notice = self._presence.reached if self._presence else self._notice
        take, notice = (functools.partial(x, peer) for x in (self._take, notice))
        own, once = identity(self._index, address), self._presence is not None
        return Connection(self.sockets, address, take, notice, own, once)

    def _identity(self, peer: int) -> bytes:
        """Returns the identity of a neighbor's connection to this peer."""
        return (f"{peer}/{self._index}" if self._outward else str(peer)).encode()

    def _lacks(self, peer: int, step: int) -> bool:
        """Returns whether a neighbor is there, and has no model from a step on."""
        arrived = self._arrived.get(self._identity(peer), NONE)
        return self._links[peer].connected and arrived < step

    @property
    def returned(self) -> bool:
        """Whether this peer has been alone, and has a neighbor again."""
        return self.alone and bool(self.present)

    def forget(self) -> None:
        """Forgets all models, so that this peer begins like a new one."""
        with self._changed:
            # Whether this peer has trained without any neighbor. It then answers
            # nobody, so that the others do not follow it.
            self.alone = False
            self.offers = Offers(self._index, self._model)
            self._arrived.clear()
            for link in self._links.values():
                link.held, link.news, link.wanted = NOTHING, [], None

    @property
    def expected(self) -> int:
        """Number of neighbors whose models a peer needs to begin with them."""
        if not self._presence:
            return len(self._links)
        there = [link for link in self._links.values() if link.connected]
        return sum(link.wanted is not None or link.held != NOTHING for link in there)

    @property
    def present(self) -> set[int]:
        """Numbers of the neighbors that are connected."""
        return {peer for peer, link in self._links.items() if link.connected}

    @property
    def gone(self) -> set[int]:
        """Numbers of the neighbors that are not connected."""
        return {peer for peer, link in self._links.items() if not link.connected}

    @property
    def training(self) -> set[int]:
        """Numbers of the neighbors that wait for the model of a step."""
        asking = {j: self._waiting.get(self._identity(j)) for j in self._links}
        return {peer for peer, each in asking.items() if each and each.least >= 0}

    def offer(
        self, snapshot: Snapshot, ask: Mapping[int, int], best: int | None = None
    ) -> None:
        """Replaces the model that this peer serves, and asks neighbors for theirs.

        `ask` has the least step of the model to ask for, by the neighbor's number. Of
        several models, the neighbor sends the one whose step is closest to `best`, by
        default that of the snapshot.
        """
        with self._changed:
            self.offers.add(snapshot)
            owed = self.offers.owed.items()
            self.offers.owed = {j: x for j, x in owed if self._lacks(j, x.step)}
            self._has_trained |= self.offers.trains
            best = snapshot.step if best is None else best
            for peer, step in ask.items():
                self._links[peer].wanted = step, best
            self.sockets.wake()

    def wait(
        self, done: Callable[[Mapping[int, int]], bool], seconds: float
    ) -> dict[int, list[News]]:
        """Returns what has arrived since the last call, by the neighbors' numbers.

        Waits up to some seconds until a condition is `done`: a function of the steps of
        the neighbors' last models by their numbers.
        """

        def over():
            links = self._links.items()
            steps = {peer: link.held[1] for peer, link in links if link.held != NOTHING}
            return self._error is not None or done(steps)

        with self._changed:
            self._changed.wait_for(over, seconds)
            if self._error is not None:
                raise self._error
            news = {peer: link.news for peer, link in self._links.items() if link.news}
            for peer in news:
                self._links[peer].news = []
            return news

    def close(self, owed: Mapping[int, int], seconds: float) -> None:
        """Ends the thread, and closes all connections.

        Waits up to some seconds until each connected neighbor has received the model of
        the step that it is `owed`, or of a later one.
        """

        def served():
            return not any(self._lacks(*each) for each in owed.items())

        with self._changed:
            if self._closed:
                return
            self.alone = False
            self._changed.wait_for(served, seconds)
            self._closed = True
            self.sockets.wake()
        self._thread.join()
        # ZeroMQ takes milliseconds, as a 32-bit integer.
        self.sockets.context.destroy(linger=int(1000 * min(seconds, 1e6)))

    # All other methods run in the thread, which alone uses the sockets.

    def _run(self) -> None:
        """Receives and answers until the peer closes."""
        unsent = False
        try:
            while not self._closed:
                # A new connection may need a moment before it takes a request.
                soon = self._presence and self._presence.has_news
                self.sockets.poll(10 if unsent else 100 if soon else 1000)
                if self._presence:
                    self._presence.spread()
                    self._choose()
                    self._disconnect()
                with self._changed:
                    unsent = sum(self._ask(*each) for each in self._links.items())
                    self._answer()
        except Exception as error:
            with self._changed:
                failed = f"peer {self._index} can no longer exchange models"
                self._error = RuntimeError(failed)
                self._error.__cause__ = error
                self._changed.notify_all()

    def _choose(self) -> None:
        """Chooses whom to ask for a model to begin with, and who may be a relay."""
        there = [self._links[peer] for peer in self.present]
        if self._outward and there:
            self._outward.connect(random.choice(there).address)
        with self._changed:
            if self.offers.trains or self.expected >= SOURCES:
                return
            left = [x for x in there if not x.wanted and x.held == NOTHING]
            for link in random.sample(left, min(len(left), SOURCES)):
                link.wanted = ANY, -1

    def _disconnect(self) -> None:
        """Closes connections to those that have ended, or were not asked lately."""
        for link in self._links.values():
            unused = not link.asked and link.used < time.monotonic() - KEEP
            if link.connection and (unused or not link.connected):
                link.connection.close()
                link.connection = None

    def _find(self, peer: int, address: str) -> None:
        """Notices that a peer is present at an address, or has ended."""
        if peer not in self._links:
            # Other threads may iterate over the old ones.
            self._links = {**self._links, peer: _Link(address)}
        link = self._links[peer]
        link.wanted = None
        if address and address != link.address:
            link.address, link.connected = address, False
            self._disconnect()
        self._notice(peer, bool(address))

    def _notice(self, peer: int, connected: bool) -> None:
        """Notices that a neighbor is there, or gone."""
        link = self._links[peer]
        with self._changed:
            link.connected = connected
            # The neighbor has lost what it was asked: ask again.
            link.asked = False
            self.alone |= self.offers.trains and not self.present
            self._changed.notify_all()

    def _ask(self, peer: int, link: _Link) -> bool:
        """Sends a request, if there is one and no answer is outstanding.

        Returns whether ZeroMQ did not take it, so that it must be tried again.
        """
        # A peer that was alone first asks what the others do: see `forget`.
        if self.alone or link.wanted is None or link.asked or not link.connected:
            return False
        link.used = time.monotonic()
        link.connection = link.connection or self._connect(peer, link.address)
        link.asked = link.connection.send([*link.wanted, *link.held, self._model])
        return not link.asked

    def _hear(self) -> None:
        """Receives a request, or the step of a model that has arrived."""
        sender, *frames = self.sockets.server.recv_multipart()
        if passed := passed_on(self._index, sender, frames):
            self.sockets.reply(*passed)
            return
        request = decoded(frames[0])
        if isinstance(request, dict):
            assert self._presence
            self._presence.learn(request)
            self.sockets.reply(sender, json.dumps(self._presence.known()).encode())
        elif request == "state":
            self.sockets.reply(sender, self._state())
        else:
            with self._changed:
                if len(request) == 1:
                    self._arrived[sender] = int(request[0])
                else:
                    self._waiting[sender] = Request.read(request)
                self._changed.notify_all()

    def _state(self) -> bytes:
        """Returns what to tell somebody who watches this peer."""
        neighbors = {
            peer: {
                "address": link.address,
                "connected": link.connected,
                "step": None if link.held == NOTHING else link.held[1],
            }
            for peer, link in self._links.items()
            if link.connected or not self._presence
        }
        state = {**self.shown, "received": self.received, "neighbors": neighbors}
        # A relay takes no more than one frame.
        if len(json.dumps(state)) > (FRAME if self._outward else MAX_STATE_BYTES):
            state["metrics"] = {"metrics, too many to show": len(state["metrics"])}
        return json.dumps(state).encode()

    def _answer(self) -> None:
        """Answers all requests for which this peer's model is new enough."""
        if self.alone or not self.sockets.server:
            return
        for sender, request in list(self._waiting.items()):
            answer = self.offers.answer(request)
            if answer is not None:
                del self._waiting[sender]
                self.sockets.reply(sender, *answer)

    def _take(self, peer: int) -> None:
        """Receives the model of a neighbor, or its changes."""
        link = self._links[peer]
        assert link.connection
        link.used = time.monotonic()
        head, *frames = link.connection.socket.recv_multipart(copy=False)
        answer = Answer.read(head.bytes)
        if answer.sender != peer:
            # Its machine has the address that the neighbor's one had before.
            if self._presence:
                self._presence.reached(peer, connected=False)
            else:
                link.connection.reconnect()
            return
        link.connection.send([answer.step])
        if answer.model != self._model:
            self._refuse(link, answer)
            return
        sizes = self._change_sizes if answer.is_change else self._sizes
        try:
            arrays = arrays_of(answer, [frame.buffer for frame in frames], sizes)
        except ValueError as error:
            # This peer asks again only over a new connection.
            logger.warning(
                "peer %d continues without peer %d: %s", self._index, peer, error
            )
            return
        with self._changed:
            self.received += sum(answer.sizes)
            link.asked = False
            # After a new connection, the same changes may arrive twice.
            if answer.is_change and link.held != (answer.process, answer.base):
                return
            # Meanwhile, this peer may have asked for a newer one.
            if link.wanted and answer.step >= link.wanted[0]:
                link.wanted = None
            link.news = [*(link.news if answer.is_change else ()), (answer, arrays)]
            link.held = answer.process, answer.step
            self._changed.notify_all()

    def _refuse(self, link: _Link, answer: Answer) -> None:
        """Ends this peer if a neighbor trains a different model."""
        with self._changed:
            link.asked, link.wanted = False, None
            # Peers that have trained leave it alone: only the new one is wrong.
            if not self._has_trained:
                self._error = ValueError(
                    f"peer {answer.sender} trains a different model, "
                    f"{printable(answer.model)}, instead of {self._model}: start all "
                    "peers with the same program, and with the same topology and "
                    "compressor."
                )
                self._changed.notify_all()
