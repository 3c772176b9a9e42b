"""Which runs the suite makes on a task, and how it tunes the all-reduce."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from experiments.errors import UsageError
from experiments.quality.data import Folders
from experiments.quality.tasks import ALL_REDUCE, ALONE, RATIOS, Method, Task
from experiments.quality.training import Outcome, trainer
from experiments.training.resuming import Memory

# The ratios that also run at half and twice the all-reduce's rate.
CHECKED_RATIOS = RATIOS[:2]
FEWEST_STEPS = 133  # the longest period of send_less at these ratios
MOST_DOUBLINGS = 12  # of the search for the best rate
PRETRAINING_SEED = 100


class Measured(NamedTuple):
    """All runs of one task."""

    task: Task
    rate: float  # the all-reduce's best one
    # By the method and the factor of that rate, one outcome per seed.
    outcomes: dict[tuple[Method, float], list[Outcome]]


def measure(
    name: str,
    task: Task,
    folders: Folders,
    seeds: int,
    memory: Memory,
    announce: Callable[[str], None],
) -> Measured:
    """Tunes the all-reduce, and runs all methods at its rate, and at half and twice it.

    The baselines of plain averaging, and the other two rates, have the first seed only.
    """
    data = task.data(folders, task.workers)

    @functools.cache
    def pretrained():
        if task.pretraining is None:
            return None
        first = task.pretraining
        train = trainer(first, ALL_REDUCE, first.data(folders, first.workers))
        return train(first.rate, PRETRAINING_SEED)[1]

    @functools.cache
    def trainer_of(method):
        return trainer(task, method, data, pretrained())

    @functools.cache
    def outcome(method: Method, rate: float, seed: int) -> Outcome:
        part = (
            f"{name}, {method.kind}, ratio {method.ratio}, rate {rate:g}, seed {seed}"
        )
        announce(part)
        stored = memory.recall(
            part, lambda: trainer_of(method)(rate, seed)[0]._asdict()
        )
        return Outcome(*(float(stored[field]) for field in Outcome._fields))

    rate = best_rate(lambda rate: outcome(ALL_REDUCE, rate, 0).loss, task.rate)
    outcomes = {
        (method, factor): [outcome(method, factor * rate, k) for k in range(count)]
        for method, factor, count in _runs(task, seeds)
    }
    return Measured(task, rate, outcomes)


def best_rate(loss_at: Callable[[float], float], rate: float) -> float:
    """Doubles or halves a rate until neither lowers the loss."""
    for _ in range(MOST_DOUBLINGS):
        rates = rate, rate / 2, rate * 2
        losses = np.array([loss_at(x) for x in rates])
        if not np.isfinite(losses).any():
            rate /= 2
        elif (best := rates[np.nanargmin(losses)]) != rate:
            rate = best
        else:
            return rate
    raise UsageError(
        f"the all-reduce has no best rate; the search ended at {rate:g}: check the "
        "data, or pass a larger length."
    )


def _runs(task: Task, seeds: int) -> list[tuple[Method, float, int]]:
    """Returns the methods, with the factor of the rate and the number of seeds."""
    if task.brief:
        ours = [Method("send_less", ratio) for ratio in RATIOS]
        return [(method, 1.0, 1) for method in (ALL_REDUCE, *ours)]
    runs = [(ALL_REDUCE, 1.0, seeds), (ALONE, 1.0, seeds)]
    at_other_rates = [ALL_REDUCE, ALONE]
    for ratio in RATIOS:
        ours, plain = Method("send_less", ratio), Method("plain averaging", ratio)
        runs += [(ours, 1.0, seeds), (plain, 1.0, 1)]
        if ratio in CHECKED_RATIOS:
            at_other_rates += [ours, plain]
    return runs + [(x, factor, 1) for factor in (2.0, 0.5) for x in at_other_rates]
