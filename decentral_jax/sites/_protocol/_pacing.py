"""When a site sends, receives, jumps, and finishes, and what a round has meant for it.

This module only decides. `Site` and `Background` carry out the decisions.
"""

import enum
from collections.abc import Callable, Iterator
from typing import NamedTuple

from decentral_jax.sites._files import Position, Record
from decentral_jax.sites._protocol._requests import Compute, Steps

# A snapshot has the bytes of 30 changes, and a newcomer replays all rounds since then.
SNAPSHOT_ROUNDS = 20


class Action(enum.Enum):
    """What a site does between two steps."""

    # Read the weights and metrics of the unsent steps, and raise if one is bad.
    CHECK = enum.auto()
    # Start an exchange of the unsent steps.
    SEND = enum.auto()
    # Start an exchange of a change without steps.
    SEND_EMPTY = enum.auto()
    # Wait for what has been started, and pass its result to the pacing.
    WAIT = enum.auto()
    # Do the same, and continue from the common model, with a share of the steps that
    # `Pacing.unsent` then counts.
    RECEIVE = enum.auto()
    # Forget the site's own parameters and its unsent steps.
    DISCARD = enum.auto()
    # Start to agree with the other sites on the bits of the common model.
    AGREE = enum.auto()
    # Wait a moment, and pass the news to `StreamingPacing.note_news`.
    LOOK = enum.auto()


class Counter:
    """Where a site and its run are.

    Attributes:
      step: The site's step counter.
      round: The number of rounds that the run had completed at the last result.
    """

    def __init__(self, step: int, num_steps: int | None):
        self._num_steps = num_steps
        self.step = step
        self.round = 0
        self._common_step = 0  # the run's, at the last result

    @property
    def is_ahead(self) -> bool:
        """Whether the site's counter is beyond the step of the common model."""
        return self.step > self._common_step

    @property
    def is_at_end(self) -> bool:
        """Whether the site has reached the run's last step, and should finish."""
        return self._num_steps is not None and self.step >= self._num_steps

    def note_position(self, rounds: int, common_step: int) -> None:
        """Notes where the run is."""
        self.round = rounds
        self._common_step = common_step
        # A site that is behind jumps ahead, so that all follow the same schedule.
        self.step = max(self.step, common_step)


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
        """Counts a step of training."""
        self.step += 1
        self.unsent += 1

    def note_result(self, rounds: int, common_step: int, has_diverged: bool) -> None:
        """Notes where the run is after joining, exchanging, or agreeing."""
        self.note_position(rounds, common_step)
        if has_diverged:
            self.unsent = 0  # these steps have continued from the diverged parameters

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
        # A site that has just jumped may be at the last step, where no round may begin.
        may_send = others_are_ready or self.is_ahead
        if is_due and may_send and self.unsent:
            yield from self._send()
            if not self._overlap:
                yield from self._receive()

    def finish(self) -> Iterator[Action]:
        """Yields the actions that take the run to the site's step, with one model."""
        yield Action.CHECK
        if self._is_exchanging:
            yield from self._receive()
        if self.is_ahead:
            yield from self._send()
        yield Action.DISCARD
        self.unsent = 0
        yield Action.WAIT
        # If that change was late, an empty one takes the others to the same step.
        while self.is_ahead:
            yield Action.SEND_EMPTY
            yield Action.WAIT
        self._is_exchanging = False
        yield Action.AGREE
        yield Action.WAIT

    def _send(self) -> Iterator[Action]:
        yield Action.SEND
        self._is_exchanging = True
        self.unsent = 0

    def _receive(self) -> Iterator[Action]:
        yield Action.RECEIVE
        self._is_exchanging = False


class Verdict(NamedTuple):
    """What a round has meant for a site that has offered a change."""

    is_accepted: bool  # whether the change has counted in the mean
    fault: str | None  # what is wrong with the change, as in `Record.left_out`
    is_late: bool  # whether the others have waited for the change in vain

    @property
    def has_diverged(self) -> bool:
        """Whether the fault is in the site's parameters, and not in its files."""
        return self.fault in ("not finite", "too large")


def judge(record: Record, site: str, is_finite: Callable[[], bool]) -> Steps[Verdict]:
    """Returns what a record means for a site. `is_finite` checks the site's change."""
    listed = [change for change in record.changes.values() if change.site == site]
    fault = record.left_out.get(site)
    # Nobody else may have checked a change that is not listed, such as a late one.
    if not listed and not (yield Compute(is_finite)):
        fault = "not finite"
    is_accepted = any(change.weight > 0 for change in listed)
    return Verdict(is_accepted, fault, is_late=site in record.missed)


def writes_snapshot(position: Position, site: str) -> bool:
    """Returns whether a snapshot is due, and the site is the first of the record."""
    return position.round % SNAPSHOT_ROUNDS == 0 and position.sites[:1] == [site]
