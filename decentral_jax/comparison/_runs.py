"""One run of `dj.compare`, and the mean curve of several."""

import dataclasses
import math
from collections.abc import Mapping, Sequence

import numpy as np

from decentral_jax.comparison._methods import Rate


@dataclasses.dataclass(frozen=True)
class Run:
    """One training run of `dj.compare` that has ended.

    Attributes:
      method: Its name in the table.
      rate: Its entry of `rates`, or None without those.
      seed: Its seed.
      curve: Maps numbers of steps to the loss after them. A run ends early with the
        first loss that is not finite, and with NaN after an error.
      bytes_by_axis: Bytes that a worker sends per step, as a mean over the run, by the
        name of the axis. They include the collectives of your own step.
      error: The type and the message of the exception that has ended it, if any.
    """

    method: str
    rate: Rate
    seed: int
    curve: Mapping[int, float]
    bytes_by_axis: Mapping[str, float]
    error: str | None = None

    @property
    def loss(self) -> float:
        """The last loss, which is not finite if the run has diverged or failed."""
        return self.curve[max(self.curve)]


def finite_curves(runs: Sequence[Run]) -> tuple[list[int], np.ndarray]:
    """Returns the steps at which all runs are finite, and losses `[runs, steps]`."""
    steps = [
        step
        for step in runs[0].curve
        if all(math.isfinite(run.curve.get(step, math.nan)) for run in runs)
    ]
    return steps, np.array([[run.curve[step] for step in steps] for run in runs])
