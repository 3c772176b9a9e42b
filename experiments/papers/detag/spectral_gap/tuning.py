"""Tunes an algorithm on one graph, and fits slopes to the results on several graphs."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np


class Tuned(NamedTuple):
    """The best setting of an algorithm for one graph and one target."""

    iterations: np.ndarray  # shape=(seeds,); infinite where a seed did not arrive
    rate: float
    rounds: int | None  # DeTAG's rounds per phase; None for the other algorithms

    @property
    def arrived(self) -> bool:
        """Whether all seeds reached the target."""
        return bool(np.isfinite(self.iterations).all())


def tune(
    count: Callable[[int | None, int], np.ndarray],
    rates: Sequence[float],
    rounds_grid: Sequence[int | None],
    limit: int,
) -> list[Tuned]:
    """Finds, for each target, the rate and rounds whose slowest seed arrives first.

    Args:
      count: Function from rounds and a limit of iterations to the iterations that each
        run needs, shape `[targets, rates, seeds]`.
      rates: The learning rates that `count` tries.
      rounds_grid: Rounds to try. It saves time to put the most promising ones first.
      limit: Largest number of iterations.

    Returns:
      The best setting for each target. Ties go to the lower mean over seeds.
    """
    best: dict[int, Tuned] = {}
    for rounds in rounds_grid:
        for target, of_target in enumerate(count(rounds, limit)):
            candidates = [
                Tuned(iterations, rate, rounds)
                for iterations, rate in zip(of_target, rates, strict=True)
            ]
            earlier = [best[target]] if target in best else []
            best[target] = min([*earlier, *candidates], key=_cost)
        # A run that takes longer than all the best ones so far cannot replace any.
        slowest = max(tuned.iterations.max() for tuned in best.values())
        limit = int(min(limit, slowest))
    return list(best.values())


def _cost(tuned: Tuned) -> tuple[float, float]:
    return tuned.iterations.max(), tuned.iterations.mean()


def slopes(gaps: Sequence[float], curve: Sequence[Tuned]) -> np.ndarray | None:
    """Fits a line to log iterations against log gap by least squares, for each seed.

    Args:
      gaps: Spectral gaps of the graphs.
      curve: The best setting for each graph. Graphs on which some seed did not arrive
        are left out.

    Returns:
      The slopes, shape `[seeds]`, or None if fewer than two graphs remain.
    """
    arrived = np.array([tuned.arrived for tuned in curve])
    if arrived.sum() < 2:
        return None
    iterations = np.stack([tuned.iterations for tuned in curve])
    return np.polyfit(np.log(gaps)[arrived], np.log(iterations[arrived]), deg=1)[0]
