"""What sites with and without a period share: their actions, and their step counter.

This module only decides. `Site` and `Background` carry out the decisions.
"""

import abc
import enum
import math

# A site's own checkpoint is ahead of its run by at most the steps that it could not
# share: in an outage of the store, so many periods, and so many steps.
LOST_PERIODS = 10
LOST_STEPS = 100
# A site that diverges so often in a row takes back its steps. Before that, it skips
# them, because a program may choose its batches by the step.
LASTING = 3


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


class Counter(abc.ABC):
    """Where a site and its run are.

    Attributes:
      step: The site's step counter.
      round: The number of rounds that the run had completed at the last result.
    """

    def __init__(self, step: int, num_steps: int | None):
        self._num_steps = num_steps
        self.step = step
        self.round = 0
        self._divergences = 0  # in a row, if the site has just diverged
        self._common_step = 0  # the run's, at the last result

    def note_step(self) -> None:
        """Counts a step of training."""
        if not self.follows_data:
            self.step += 1
        self._divergences = 0

    @abc.abstractmethod
    def forget_steps(self) -> None:
        """Lets the site continue from the common model, without its unsent steps."""

    @property
    def follows_data(self) -> bool:
        """Whether news of the data advance the counter, and not the site's steps."""
        return False

    @property
    def has_diverged(self) -> bool:
        """Whether a result since the last step has found the site diverged."""
        return self._divergences > 0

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

    def _take_back_lost_steps(self) -> None:
        """Otherwise, a fast site that keeps diverging would use up the run for all."""
        if self._divergences >= LASTING:
            self.step = self._common_step


def check_first_step(
    step: int, run_step: int, num_steps: int | None, period: int | None
) -> None:
    """Raises if a site's first step would make the run skip steps that nobody took.

    `period` is the run's present one, and None if it has no past to compare with.
    """
    last = math.inf if num_steps is None else num_steps
    if run_step >= last:
        return
    if period is None:
        is_stale = step >= last
    else:
        is_stale = step > min(last, run_step + LOST_PERIODS * period + LOST_STEPS)
    if is_stale:
        effect = "end the run at once" if step >= last else "skip the steps between"
        raise ValueError(
            f"this site is at step {step}, and the run at {run_step} of its "
            f"{num_steps or 'unlimited'} steps, so the site would {effect} for all "
            "sites: leave out step, or do not restore a checkpoint of another run. To "
            "count earlier steps in a new run, add them to num_steps."
        )
