"""How long each way to train needs to reach the loss of an all-reduce."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

import decentral_jax as dj
from decentral_jax._core import worth
from decentral_jax.planning._network import Network

ALONE = "one machine"
SITES = "sites"
FASTEST_STORE = 0.02  # seconds that even a store nearby takes for a request

ASSUMPTIONS = (
    "These times are rough. They assume that a larger batch still helps your model as",
    "much as ours; if it does not, one machine is sooner than shown. Sites whose CPUs",
    "are busy are later.",
)


class TimeToLoss(NamedTuple):
    """How long one way to train needs to reach the final loss of the all-reduce.

    If you pass no `num_steps` to `dj.planning.plan`, both numbers are per step of the
    all-reduce, in a long run.

    Attributes:
      name: That of a row of `Plan.advice`, or "sites", or "one machine".
      steps: Steps of each worker, with a schedule of that length.
      seconds: The time that they take.
    """

    name: str
    steps: float
    seconds: float


class Way(NamedTuple):
    """A way to train that exchanges its model once per period."""

    name: str
    step_seconds: float
    period: float
    worth_at: Callable[[float], float]  # a function of the exchanges of a run


class Race(NamedTuple):
    """The goal of all rows: the loss of an all-reduce after some steps."""

    workers: int
    num_steps: int | None

    def time(
        self, name: str, step_seconds: float, worth_at: Callable[[float], float]
    ) -> TimeToLoss:
        """Predicts a row, given a function from the steps of a run to its worth."""

        def needed(steps: float) -> float:
            return (self.workers / worth_at(steps)) ** worth.SCALING

        if self.num_steps is None:
            steps = needed(math.inf)
        else:
            # A longer run has more exchanges, and so needs a smaller factor.
            low, high = self.num_steps, self.num_steps * needed(self.num_steps)
            while high > 1.001 * low:
                middle = math.sqrt(low * high)
                is_enough = middle >= self.num_steps * needed(middle)
                low, high = (low, middle) if is_enough else (middle, high)
            steps = high
        return TimeToLoss(name, steps, steps * step_seconds)

    def steps_of(self, row: TimeToLoss) -> int | None:
        """Returns the `num_steps` of a row's call."""
        return self.num_steps and max(round(rounded(row.steps)), self.num_steps)

    def all_reduce(self, name: str, step_seconds: float) -> TimeToLoss:
        return self.time(name, step_seconds, lambda _: self.workers)

    def of_way(self, way: Way) -> TimeToLoss:
        return self.time(
            way.name, way.step_seconds, lambda steps: way.worth_at(steps / way.period)
        )

    def with_flat_rule(self, ways: Sequence[Way]) -> list[TimeToLoss]:
        """Predicts those ways for which the flat rule has been measured to win."""
        if not 1 < self.workers <= worth.MOST_FLAT_WORKERS:
            return []

        def predicted(way: Way) -> TimeToLoss:
            def worth_at(exchanges: float) -> float:
                return worth.with_flat_rule(self.workers, way.worth_at(exchanges))

            return self.of_way(way._replace(worth_at=worth_at))

        return [
            row
            for way, row in zip(ways, map(predicted, ways), strict=True)
            if self.num_steps is None
            or row.steps >= worth.FEWEST_FLAT_EXCHANGES * way.period
        ]

    def send_less(
        self, name: str, step_seconds: float, ratio: int, period: float
    ) -> Way:
        of_run = functools.partial(worth.of_send_less, self.workers, ratio=ratio)
        return Way(name, step_seconds, period, of_run)

    def sites(self, params: Any, network: Network, compute: float) -> Way:
        """Describes sites, whose store is as far away as the typical other worker.

        Raises:
          ImportError: If the extra `sites` is not installed.
        """
        found = dj.sites.plan(
            params,
            sites=self.workers,
            bandwidth=float(np.median(of_links(network.bandwidth))),
            compute=compute,
            latency=max(round_trip(network), FASTEST_STORE),
        )
        period = found.period or 1
        of_run = functools.partial(worth.of_sites, self.workers)
        return Way(SITES, found.round_seconds / period, period, of_run)

    def alone(self, compute: float) -> TimeToLoss:
        return self.time(ALONE, compute, lambda _: 1.0)


def of_links(matrix: np.ndarray) -> np.ndarray:
    """Returns the entries for all pairs of different workers."""
    return matrix[~np.eye(len(matrix), dtype=bool)]


def round_trip(network: Network) -> float:
    """Returns the seconds to the typical other worker and back."""
    # A measured latency includes handshakes; an empty all-to-all is one round trip.
    if "all-to-all" in network.measured:
        return network.measured["all-to-all"][0]
    return 2 * float(np.median(of_links(network.latency)))


def rounded(x: float) -> float:
    """Returns a prediction with three digits, as the plan shows it."""
    return float(f"{x:.3g}")


def number(x: float) -> str:
    return f"{rounded(x):,.{0 if x >= 100 else 3}f}"


def describe(
    rows: Sequence[TimeToLoss],
    flat_rows: Sequence[TimeToLoss],
    soonest: str,
    width: int,
) -> list[str]:
    """Returns the lines of a table, with what it assumes, and what follows from it."""

    def line(name: str, steps: str, seconds: str, flat: str) -> str:
        cells = f"{name:<{width}}{steps:>10}{seconds:>13}"
        cells += f"{flat:>18}" * bool(flat_rows)
        return (cells + "  <- recommended" * (name == soonest)).rstrip()

    flat = {row.name: number(row.seconds) for row in flat_rows}
    lines = [line("to the same loss", "steps", "seconds", "seconds if flat")]
    lines += [
        line(name, number(steps), number(seconds), flat.get(name, ""))
        for name, steps, seconds in rows
    ]
    return [*lines, *ASSUMPTIONS]
