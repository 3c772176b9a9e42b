"""How long each method needs for the all-reduce's loss, and which one to take."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from decentral_jax.comparison._methods import Rate
from decentral_jax.comparison._tables import aligned

# The most by which an estimate lengthens a run. Beyond, the loss may have a floor.
LONGEST_ESTIMATE = 2.0
# A method that has not reached the loss must promise to be so many times faster.
MARGIN = 1.15

Curve = Mapping[int, float]  # from steps to a loss, of which lower is better


class Time(NamedTuple):
    """How long a method needs for the all-reduce's final loss, at its best rate.

    Attributes:
      method: Its name in the table, or "one machine", which computes the whole batch.
      rate: Its best rate.
      step_seconds: The predicted seconds of a step, with its communication.
      steps: The steps after which its mean curve has that loss. If it is not `reached`,
        this is a rough estimate, or None if that would be over twice the run's steps.
      reached: Whether the curve has that loss within the run.
      call: The algorithm as code, or None if it needs other workers or another step.
    """

    method: str
    rate: Rate
    step_seconds: float
    steps: float | None
    reached: bool
    call: str | None

    @property
    def seconds(self) -> float | None:
        """The time of its `steps`."""
        return None if self.steps is None else self.steps * self.step_seconds


def steps_to_loss(curve: Curve, all_reduce: Curve) -> tuple[float | None, bool]:
    """Returns `steps` and `reached` of `Time`."""
    target = all_reduce[max(all_reduce)]
    if (steps := _crossing(curve, target)) is not None:
        return steps, True
    run, lowest = max(curve), min(curve.values())
    needed, used = (_crossing(all_reduce, x) for x in (target, lowest))
    earlier = [loss for step, loss in curve.items() if step <= run / 2]
    progress = min(earlier, default=lowest) - lowest
    # Before its first point, the curve does not tell when the all-reduce had that loss.
    if needed is None or used is None or used == min(all_reduce) or not progress:
        return None, False
    # The later of two estimates: it remains as many times slower than the all-reduce as
    # so far, or it keeps the pace of its second half, which is slow near a floor.
    factor = max(needed / used, 1 + (lowest - target) / progress / 2)
    return (run * factor if factor <= LONGEST_ESTIMATE else None), False


def _crossing(curve: Curve, loss: float) -> float | None:
    """Returns when a curve first has a loss, between two points on a straight line."""
    last = None
    for step, value in sorted(curve.items()):
        # Equal algorithms differ by rounding.
        if value <= loss or math.isclose(value, loss, rel_tol=1e-5):
            if last is None:
                return step
            part = min((curve[last] - loss) / (curve[last] - value), 1.0)
            return last + part * (step - last)
        last = step
    return None


def soonest(times: Sequence[Time]) -> Time | None:
    """Returns the fastest row that has a call; of equal ones, the first."""

    def seconds(time: Time) -> float:
        return (time.seconds or 0.0) * (1.0 if time.reached else MARGIN)

    candidates = [x for x in times if x.call and x.steps is not None]
    return min(candidates, key=seconds, default=None)


def describe(times: Sequence[Time], steps: int) -> list[str]:
    """Returns the lines of the table of times, and the answer."""
    rows: list[Sequence[str]] = [
        ("to the all-reduce's loss", "seconds per step", "steps", "seconds")
    ]
    for time in times:
        cells = f"over {steps:,}", f"over {_digits(steps * time.step_seconds, 3)}"
        if time.steps is not None and time.seconds is not None:
            cells = f"{time.steps:,.0f}", _digits(time.seconds, 3)
            if not time.reached:
                cells = tuple(
                    f"about {_digits(x, 2)}" for x in (time.steps, time.seconds)
                )
        rows.append((time.method, _digits(time.step_seconds, 3), *cells))
    lines = aligned(rows)
    if not all(time.reached for time in times):
        lines.append(
            f'Rows with "over" or "about" did not reach that loss in {steps:,} steps; '
            '"about" is extrapolated.'
        )
    if (best := soonest(times)) is None:
        return lines
    unknown = [
        x.method
        for x in times
        if x.steps is None
        and LONGEST_ESTIMATE * steps * x.step_seconds < (best.seconds or 0.0)
    ]
    if unknown:
        lines.append(f"A longer run may show that {' or '.join(unknown)} is faster.")
    how = "" if best.rate is None else f", at the learning rate {best.rate:g}"
    if not best.reached and best.steps is not None:
        needed = _digits(best.steps, 2)
        how += f", with your schedule stretched over about {needed} steps"
    return [*lines, f"Take {best.method}{how}:", f"tx = {best.call}"]


def _digits(x: float, digits: int) -> str:
    """Formats a number with so many significant digits."""
    rounded = float(f"{x:.{digits}g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"
