"""Peers in one thread, on a network in memory, with simulated time.

They run the real protocol. `simulate` uses this network as it is, and the tests add
losses, partitions, and crashes.
"""

import functools
import heapq
import itertools
import math
from collections.abc import Callable, Generator

from decentral_jax.peers._protocol import Adopt, Exchange, Mix, Patience, Protocol, Wait
from decentral_jax.peers._wire import Piece, ProtocolMessage

# What a peer does with its protocol. It yields seconds for which it computes, or what
# it waits for; the latter returns the decision.
Program = Generator[float | tuple[Exchange, Patience], Mix | Adopt | None, None]


class Network:
    """Carries the messages of peers, and runs their programs.

    Args:
      model_seconds: The time that a model needs. Other messages need none.
    """

    def __init__(self, model_seconds: float = 0.0):
        self.now = 0.0
        self.protocols: dict[int, Protocol] = {}
        self.programs: dict[int, Program] = {}  # of the peers that have not ended
        self._model_seconds = model_seconds
        self._waiting: dict[int, tuple[Exchange, Patience]] = {}
        self._events: list[tuple[float, int, Callable[[], None]]] = []  # a heap
        self._order = itertools.count()

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        """Does something after some seconds, and after what was planned for then."""
        heapq.heappush(self._events, (self.now + seconds, next(self._order), action))

    def run(self, is_over: Callable[[], bool] = lambda: False) -> None:
        """Lets time pass until nothing is left to do, or a condition holds."""
        while self._events and not is_over():
            self.now, _, action = heapq.heappop(self._events)
            action()

    def launch(self, peer: int, program: Program) -> None:
        """Starts the program of a peer that has a protocol, in place of any other."""
        self.programs[peer] = program
        self._waiting.pop(peer, None)
        self.resume(peer, program)

    def send(self, sender: int, receiver: int, message: ProtocolMessage) -> None:
        """Carries a message."""

        def arrive() -> None:
            self.deliver(sender, receiver, message)
            self.wake(receiver)

        if isinstance(message, Piece):
            self.later(self._model_seconds, arrive)
        else:
            self.deliver(sender, receiver, message)

    def deliver(self, sender: int, receiver: int, message: ProtocolMessage) -> None:
        """Gives a message to a peer now."""
        self.protocols[receiver].receive(sender, message, self.now)
        self.flush(receiver)

    def flush(self, peer: int) -> None:
        """Sends all that a peer has to say."""
        outbox = self.protocols[peer].outbox
        while outbox:
            self.send(peer, *outbox.pop(0))

    def wake(self, peer: int) -> None:
        """Lets a peer decide again, if it has news."""
        if self.protocols[peer].has_news:
            self.protocols[peer].has_news = False
            self._decide_again(peer)

    def resume(self, peer: int, program: Program) -> None:
        """Runs a program until it computes, waits, or ends."""
        while self.programs.get(peer) is program:
            decision = None
            if question := self._waiting.get(peer):
                decision = self.protocols[peer].decide(*question, self.now)
                self.flush(peer)
                if isinstance(decision, Wait):
                    self.wake_at(peer, decision.until)
                    return
                del self._waiting[peer]
            request = _advance(program, decision)
            self.flush(peer)
            if request is None:
                del self.programs[peer]
            elif isinstance(request, tuple):
                self._waiting[peer] = request
            else:
                self.later(request, functools.partial(self.resume, peer, program))
                return

    def wake_at(self, peer: int, time: float) -> None:
        """Plans to let a peer decide again."""
        if time < math.inf:
            action = functools.partial(self._decide_again, peer)
            heapq.heappush(self._events, (time, next(self._order), action))

    def _decide_again(self, peer: int) -> None:
        if peer in self._waiting:
            self.resume(peer, self.programs[peer])


def _advance(
    program: Program, decision: Mix | Adopt | None
) -> float | tuple[Exchange, Patience] | None:
    try:
        return program.send(decision)
    except StopIteration:
        return None
