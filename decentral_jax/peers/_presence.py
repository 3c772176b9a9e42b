"""Who is here, among peers that find each other.

Each second, a peer exchanges with a random other one what both know, so that news
reaches all of them, although each has few connections. Everybody counts its own
seconds. A peer whose count no longer rises has ended, or cannot be reached.
"""

import random
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from decentral_jax.peers._messages import decoded
from decentral_jax.peers._sockets import NOWHERE, Connection, Sockets
from decentral_jax.processes._environment import address, host_and_port

KEEP = 5.0  # seconds for which a connection stays open after its last use
SILENCE = 10.0  # seconds without news after which a peer has ended
DOUBT = 30  # seconds for which only a peer itself can say that it can be reached again
MAX_NAMED = 2000  # peers in one message, which then fits into a frame


class _Seen(NamedTuple):
    """What is known of another peer."""

    address: str
    count: int  # its own seconds
    since: float  # time at which they last rose here
    here: bool = True


class Presence:
    """Exchanges the addresses of those present, and finds the first ones at `join`.

    Calls `notice` with the number and the address of each peer that comes, and with its
    number and "" when it has ended.
    """

    def __init__(
        self,
        sockets: Sockets,
        index: int,
        join: Sequence[str],
        notice: Callable[[int, str], object],
    ):
        self._sockets, self._index = sockets, index
        self._join, self._notice = join, notice
        self._seen: dict[int, _Seen] = {}
        self._connections: deque[tuple[float, Connection]] = deque()
        self._told = -KEEP  # time of the last exchange
        self.has_news = False  # of newcomers, which others should hear soon
        for each in join:
            self._connect(each)

    def spread(self) -> None:
        """Exchanges with a random peer, if it is time, and forgets those that ended."""
        now = time.monotonic()
        if now < self._told + (0.1 if self.has_news else 1):
            return
        self._told, self.has_news = now, False
        self._sockets.follow_host()
        for peer, seen in self._seen.items():
            if seen.here and seen.since < now - SILENCE:
                self._forget(peer, seen.count)
        while self._connections and self._connections[0][0] < now - KEEP:
            self._connections.popleft()[1].close()
        here = [seen.address for seen in self._seen.values() if seen.here]
        known = [*self._join, *(seen.address for seen in self._seen.values())]
        # Others may have begun or returned elsewhere, and not know anybody here.
        elsewhere = random.choice(self._join), random.choice(known)
        self._connect(random.choice([*here, *elsewhere]))

    def _connect(self, address: str) -> None:
        """Exchanges with the peer at an address as soon as it answers."""
        connection = Connection(
            self._sockets,
            address,
            take=lambda: self.learn(decoded(connection.socket.recv())),
            notice=lambda here: here and connection.send(self.known()),
        )
        self._connections.append((time.monotonic(), connection))

    def known(self) -> dict[int, tuple[str, int]]:
        """Returns the addresses and the counts of those here, first of this peer.

        A peer that others cannot reach yet only listens.
        """
        if self._sockets.listening == NOWHERE:
            return {}
        here = {j: seen[:2] for j, seen in self._seen.items() if seen.here}
        if len(here) > MAX_NAMED:
            here = dict(random.sample(list(here.items()), MAX_NAMED))
        return {self._index: (self._sockets.listening, int(time.monotonic())), **here}

    def learn(self, known: Mapping[str, tuple[str, int]]) -> None:
        """Learns what another peer knows, which comes first itself."""
        for k, (number, (text, count)) in enumerate(known.items()):
            seen = self._seen.get(peer := int(number))
            number, mark, text = text.rpartition("@")
            at = number + mark + address(*host_and_port(text, "an address"))
            # Doubts about a peer that was not reached do not concern another address.
            doubted = seen and not seen.here and at != seen.address
            last = seen.count - (DOUBT if doubted else 0) if seen else -1
            if peer == self._index or (k and count <= last):
                continue
            self._seen[peer] = _Seen(at, int(count), time.monotonic())
            if seen is None or not seen.here or seen.address != at:
                self.has_news |= seen is None
                self._notice(peer, at)

    def reached(self, peer: int, connected: bool) -> None:
        """Forgets a peer if this one cannot reach it, although others may name it."""
        if not connected:
            self._forget(peer, self._seen[peer].count + DOUBT)

    def _forget(self, peer: int, count: int) -> None:
        """Counts on a peer again only if its own seconds exceed some number."""
        self._seen[peer] = self._seen[peer]._replace(count=count, here=False)
        self._notice(peer, "")
