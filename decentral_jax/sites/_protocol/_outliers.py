"""Which changes are far too large to come from sound training.

A length alone cannot tell: a schedule may raise the rate, layers may be unfrozen, and a
model may begin tiny. But all sites follow one schedule, so a site that has come at
least as far is a *witness* to how long a sound change is at that step. The foremost
site has none. Its change counts unless it would spoil the model, and is longer than
what the run has had before, as at an earlier peak of its rate. A change that no other
sites outvote counts, unless it would leave nothing of the model. Even then, it counts
if its site comes to such a change once more from the common model.
"""

import math
import statistics
from collections.abc import Callable, Collection, Sequence

from decentral_jax.sites._files import Change
from decentral_jax.sites._protocol._history import intact_record
from decentral_jax.sites._protocol._requests import Compute, Steps, Together

OUTLIER = 20.0  # how many times longer is far longer
# And vastly longer. Near an optimum, a new state of Adam takes far longer steps.
VAST = 100.0
RECENT_ROUNDS = 8  # of the same fragment
# With fewer of them that have changes, the run has no usual length yet.
FEWEST_RECENT = 3
# The share of the model's length up to which a change is not worth the doubt.
HARMLESS = 0.05
# Without witnesses, a change must exceed this share to be left out. It must also be so
# many times as long as the changes of earlier rounds, of which so many are read.
SPOILING = 0.25
UNPRECEDENTED = 3.0
EARLIER_ROUNDS = 64
# A change of so many times the model's length leaves nothing of it.
ERASING = 1000.0

Rounds = Sequence[Sequence[Change]]


def too_large(
    changes: Sequence[Change],
    recent: Rounds,
    squared_norm: Callable[[], float],
    retrying: Collection[str],
    run_step: int,
    earlier: range,
) -> Steps[set[str]]:
    """Returns the sites to leave out.

    Args:
      changes: Of the round.
      recent: Those of the last rounds with its fragment, the latest first.
      squared_norm: Computes that of the model.
      retrying: The sites whose last steps in this fragment were too large.
      run_step: The step of the model before the round.
      earlier: The numbers of all earlier rounds with its fragment.
    """
    moving = _moving(changes)
    compared = _without_skipped_steps(moving, recent, run_step)

    def is_too_large(change: Change) -> Steps[bool]:
        others = [x for x in moving if x is not change]
        witnesses = [
            [x for x in compared if x.site != change.site and x.step >= change.step]
        ]
        if len(moving) >= 3 and _is_longer(change, [moving], OUTLIER):
            if _is_longer(change, witnesses, OUTLIER):
                return True
            if change.squared_norm <= SPOILING**2 * (yield Compute(squared_norm)):
                return False
            longest = yield from _longest_earlier(earlier)
            return change.squared_norm > UNPRECEDENTED**2 * longest
        if is_unusual(change, recent, VAST) and _is_longer(change, witnesses, VAST):
            return True
        is_odd = is_unusual(change, recent) or _is_longer(change, [others], OUTLIER)
        if not is_odd or change.site in retrying:
            return False
        return change.squared_norm > ERASING**2 * (yield Compute(squared_norm)) > 0

    found = set()
    for change in moving:
        if (yield from is_too_large(change)):
            found.add(change.site)
    return found


def is_doubtful(
    change: Change,
    changes: Sequence[Change],
    recent: Rounds,
    squared_norm: Callable[[], float],
) -> Steps[bool]:
    """Returns whether one of a round's changes may be a spike, although it counts."""
    if is_unusual(change, recent):
        return True
    others = [x for x in _moving(changes) if x is not change]
    if not _is_longer(change, [others], OUTLIER):
        return False
    return change.squared_norm > HARMLESS**2 * (yield Compute(squared_norm))


def is_unusual(change: Change, recent: Rounds, factor: float = OUTLIER) -> bool:
    """Returns whether a change is far longer than those of each recent round."""
    rounds = [moving for changes in recent if (moving := _moving(changes))]
    return len(rounds) >= FEWEST_RECENT and _is_longer(change, rounds, factor)


def _without_skipped_steps(
    changes: Sequence[Change], recent: Rounds, run_step: int
) -> list[Change]:
    """Returns the changes that can be witnesses, with the steps that they vouch for.

    A site that has jumped ahead may have skipped a rise of the rate. Its steps beyond
    the run's are certain, so its whole length is credited to these.
    """
    last_steps = {x.site: x.step for x in recent[0]} if recent else {}
    witnesses = []
    for change in changes:
        has_jumped = change.step - change.steps > last_steps.get(change.site, 0)
        if not has_jumped:
            witnesses.append(change)
        elif change.step > run_step:
            steps = min(change.steps, change.step - run_step)
            witnesses.append(change._replace(steps=steps))
    return witnesses


def _longest_earlier(rounds: range) -> Steps[float]:
    """Returns the largest median squared norm of rounds from all over the run."""
    numbers = rounds[:: len(rounds) // EARLIER_ROUNDS + 1]
    records = yield Together([intact_record(number) for number in numbers], width=16)
    earlier = [_moving([*record.changes.values()]) for record in records if record]
    norms = [[change.squared_norm for change in changes] for changes in earlier]
    return max(map(statistics.median_low, filter(None, norms)), default=0.0)


def _moving(changes: Sequence[Change]) -> list[Change]:
    return [change for change in changes if change.squared_norm > 0]


def _is_longer(change: Change, rounds: Rounds, factor: float) -> bool:
    """Compares with the median of each round, per step and per root of the steps.

    Progress grows with the steps, and noise with their root.
    """

    def length(x: Change, power: float) -> float:
        return math.sqrt(x.squared_norm) / max(x.steps, 1) ** power

    return all(rounds) and all(
        length(change, power)
        > factor * statistics.median(length(x, power) for x in changes)
        for changes in rounds
        for power in (1, 0.5)
    )
