"""When a site with a period sends, receives, and finishes; this module only decides."""

from collections.abc import Iterator

from decentral_jax.sites._files import Position
from decentral_jax.sites._protocol._pacing import Action, Counter

# A snapshot has the bytes of 30 changes, and a newcomer replays all rounds since then.
SNAPSHOT_ROUNDS = 20


class Pacing(Counter):
    """Counts the steps of a site with a period, and turns events into actions.

    Carry out each action before you take the next one, which may depend on its result.
    An action that raises does not count as done. Each process of a site has its own
    `Pacing`: they get the same events, and so take the same actions.

    The arguments are those of `Site`.

    Attributes:
      unsent: The number of steps that the site's next change will hold.
    """

    def __init__(self, period: int, overlap: bool, step: int, num_steps: int | None):
        super().__init__(step, num_steps)
        self._period = period
        self._overlap = overlap
        self.unsent = 0
        self._is_exchanging = False

    def note_step(self) -> None:
        super().note_step()
        self.unsent += 1

    def forget_steps(self) -> None:
        self.unsent = 0

    def note_result(self, rounds: int, common_step: int, divergences: int) -> None:
        """Notes where the run is after joining, exchanging, or agreeing.

        `divergences` is 0, unless the site has diverged, so many times in a row.
        """
        self.note_position(rounds, common_step)
        if divergences:
            self._divergences = divergences
            self.forget_steps()  # they have continued from the diverged parameters

    def after_step(self, has_arrived: bool, others_are_ready: bool) -> Iterator[Action]:
        """Yields the actions that follow a step. Most steps have none.

        Args:
          has_arrived: Whether the result of the last exchange is there.
          others_are_ready: Whether a quorum has ended its steps of the next round.
        """
        is_due = others_are_ready or self.unsent >= self._period
        if is_due:
            yield Action.CHECK  # first, because an error would lose what is received
        if self._is_exchanging and (has_arrived or is_due):
            yield from self._receive()
            self._take_back_lost_steps()
        # A site that has just jumped may be at the last step, where no round may begin.
        may_send = others_are_ready or self.is_ahead
        if is_due and may_send and self.unsent:
            yield from self._send()
            if not self._overlap:
                yield from self._receive()
                self._take_back_lost_steps()

    def hand_in(self) -> Iterator[Action]:
        """Yields the actions that share the unsent steps of a site that leaves."""
        yield from self._share_last_steps(even_if_behind=True)

    def finish(self) -> Iterator[Action]:
        """Yields the actions that take the run to the site's step, with one model."""
        yield from self._share_last_steps(even_if_behind=False)
        # If that change was late, an empty one takes the others to the same step.
        while self.is_ahead:
            yield Action.SEND_EMPTY
            yield Action.WAIT
        self._is_exchanging = False
        yield Action.AGREE
        yield Action.WAIT

    def _share_last_steps(self, *, even_if_behind: bool) -> Iterator[Action]:
        yield Action.CHECK
        if self._is_exchanging:
            yield from self._receive()
        if self.is_ahead or (even_if_behind and self.unsent and not self.is_at_end):
            yield from self._send()
        yield Action.DISCARD
        self.unsent = 0
        yield Action.WAIT

    def _send(self) -> Iterator[Action]:
        yield Action.SEND
        self._is_exchanging = True
        self.unsent = 0

    def _receive(self) -> Iterator[Action]:
        yield Action.RECEIVE
        self._is_exchanging = False


def writes_snapshot(position: Position, site: str) -> bool:
    """Returns whether a snapshot is due, and the site is the first of the record."""
    return position.round % SNAPSHOT_ROUNDS == 0 and position.sites[:1] == [site]
