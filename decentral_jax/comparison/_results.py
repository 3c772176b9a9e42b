"""The results of `dj.compare`, with their table and their plot."""

import dataclasses
import itertools
import math
import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from decentral_jax._core.wording import counted

ALONE = "one worker"
ALL_REDUCE = "all-reduce"

# A method has one of each, so that curves differ also in gray.
MARKERS = "os^vDPX*<>"
LINES = "-", "--", "-."
TOP_RIGHT: dict[str, Any] = {"ha": "right", "va": "top", "backgroundcolor": "white"}


@dataclasses.dataclass(frozen=True)
class Run:
    """One finished training run of `dj.compare`.

    Attributes:
      method: Its key in `methods`, or "one worker", or "all-reduce".
      rate: Its entry of `rates`.
      seed: Its seed.
      curve: Maps numbers of steps to the loss after them. A run ends early with the
        first loss that is not finite.
      bytes_by_axis: Bytes that a worker sends per step, as a mean over the run, by the
        name of the axis. They include the collectives of your own step.
    """

    method: str
    rate: float
    seed: int
    curve: Mapping[int, float]
    bytes_by_axis: Mapping[str, float]

    @property
    def loss(self) -> float:
        """The last loss, which is not finite if the run has diverged."""
        return self.curve[max(self.curve)]


@dataclasses.dataclass(frozen=True)
class Comparison:
    """The result of `dj.compare`. `print` shows its table.

    Attributes:
      runs: The finished runs.
      is_complete: False if Ctrl-C has ended the comparison.
    """

    runs: tuple[Run, ...]
    is_complete: bool = True

    def losses(self, method: str, rate: float) -> np.ndarray:
        """Returns the final loss of each seed.

        Raises:
          ValueError: If no run has this method and this rate.
        """
        if not (runs := self._runs(method, rate)):
            raise ValueError(
                f"no run has method={method!r} and rate={rate!r}: pass one of "
                f"{self._methods()}, and one of {self._rates()}."
            )
        return np.array([run.loss for run in runs])

    def share(self, method: str, rate: float) -> float | None:
        """Returns the part of the all-reduce's gain over one worker that a method has.

        From the mean losses at this rate, it is 0 for one worker, and 1 for the
        all-reduce. It is minus infinity if a run of the method has diverged. It is None
        if a baseline has diverged, or if the gain is at most the sum of the two
        baselines' standard deviations over the seeds.
        """
        losses = self.losses(method, rate)
        if self._why_no_share(rate):
            return None
        if not np.isfinite(losses).all():
            return -math.inf
        # After Ctrl-C, the baselines may have more seeds.
        alone, together = (
            self.losses(name, rate)[: len(losses)].mean()
            for name in (ALONE, ALL_REDUCE)
        )
        return float((alone - losses.mean()) / (alone - together))

    def plot(self, path: str | os.PathLike[str] | None = None) -> Any:
        """Draws the losses against the steps, with one panel per rate.

        A curve is the mean over the seeds, and its band their range. This needs
        Matplotlib.

        Args:
          path: A file to write, such as "compare.png".

        Returns:
          The `matplotlib.figure.Figure`, which a notebook shows.
        """
        try:
            from matplotlib.figure import Figure
        except ImportError as error:
            raise ImportError("plot needs a package: pip install matplotlib") from error
        rates = self._rates()
        if not rates:
            raise ValueError("no run has finished: let dj.compare run for longer.")
        figure = Figure((2.5 + 4.5 * len(rates), 4), layout="constrained")
        panels = figure.subplots(
            1, len(rates), sharex=True, sharey=True, squeeze=False
        )[0]
        lines = {}
        for panel, rate in zip(panels, rates, strict=True):
            panel.set(title=f"learning rate {rate:g}", xlabel="steps")
            panel.grid(alpha=0.3)
            for method, style in self._styles().items():
                if runs := self._runs(method, rate):
                    lines[method] = _draw(panel, runs, style)
            if diverged := self._diverged(rate):
                text = "\n".join(["diverged:", *diverged])
                panel.text(0.97, 0.97, text, transform=panel.transAxes, **TOP_RIGHT)
        panels[0].set_ylabel("loss")
        self._zoom(panels[0])
        figure.legend(lines.values(), lines.keys(), loc="outside right upper")
        if path is not None:
            figure.savefig(path, dpi=150)
        return figure

    def __repr__(self) -> str:
        return f"Comparison({counted(len(self.runs), 'run')})"

    def __str__(self) -> str:
        rows = [("method", "rate", "loss", "share", "bytes per step")]
        notes = []
        for rate in self._rates():
            rows += [self._row(x, rate) for x in self._methods() if self._runs(x, rate)]
            if reason := self._why_no_share(rate):
                notes.append(f"No shares at the rate {rate:g}: {reason}.")
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = [
            "  ".join([name.ljust(widths[0]), *map(str.rjust, cells, widths[1:])])
            for name, *cells in rows
        ]
        if len({run.seed for run in self.runs}) == 1:
            notes.append("One seed shows no spread, so the shares may be chance.")
        if not self.is_complete:
            notes.append(f"Interrupted after {counted(len(self.runs), 'run')}.")
        legend = "The share is the part of the all-reduce's gain over one worker."
        return "\n".join([*lines, legend, *notes])

    def _runs(self, method: str, rate: float) -> list[Run]:
        return [run for run in self.runs if (run.method, run.rate) == (method, rate)]

    def _methods(self) -> list[str]:
        return list(dict.fromkeys(run.method for run in self.runs))

    def _rates(self) -> list[float]:
        return list(dict.fromkeys(run.rate for run in self.runs))

    def _diverged(self, rate: float) -> list[str]:
        runs = (run for run in self.runs if run.rate == rate)
        return list(dict.fromkeys(x.method for x in runs if not math.isfinite(x.loss)))

    def _why_no_share(self, rate: float) -> str | None:
        if not self._runs(ALL_REDUCE, rate):
            return "the all-reduce has not run"
        alone, together = self.losses(ALONE, rate), self.losses(ALL_REDUCE, rate)
        for name, losses in ("the all-reduce", together), (ALONE, alone):
            if not np.isfinite(losses).all():
                return f"{name} has diverged; pass a lower rate"
        gain = alone.mean() - together.mean()
        spread = _deviation(alone) + _deviation(together)
        if gain > spread:
            return None
        return (
            f"the all-reduce gains too little, {gain:.2g} with a spread of "
            f"{spread:.2g}; try smaller batches, more data, or another rate"
        )

    def _row(self, method: str, rate: float) -> tuple[str, str, str, str, str]:
        losses, share = self.losses(method, rate), self.share(method, rate)
        if diverged := np.count_nonzero(~np.isfinite(losses)):
            loss = f"diverged in {diverged} of {len(losses)}"
        elif len(losses) == 1:
            loss = f"{losses[0]:#.4g}"
        else:
            loss = f"{losses.mean():#.4g} ± {_deviation(losses):#.2g}"
        sent = self._runs(method, rate)[0].bytes_by_axis
        traffic = f"{sum(sent.values()):,.0f}"
        if len(sent) > 1:
            traffic = " + ".join(f"{count:,.0f} ({x})" for x, count in sent.items())
        shown = "" if share is None or diverged else f"{share + 0.0:.0%}"
        return method, f"{rate:g}", loss, shown, traffic

    def _styles(self) -> dict[str, dict[str, Any]]:
        styles: dict[str, dict[str, Any]] = {
            ALONE: {"color": "gray", "linestyle": ":", "linewidth": 2},
            ALL_REDUCE: {"color": "black", "linewidth": 2},
        }
        methods = [x for x in self._methods() if x not in styles]
        looks = zip(methods, itertools.cycle(MARKERS), itertools.cycle(LINES))
        for number, (method, marker, line) in enumerate(looks):
            styles[method] = {"color": f"C{number}", "linestyle": line}
            styles[method] |= {"marker": marker, "markersize": 4, "linewidth": 1.2}
        return styles

    def _zoom(self, panel: Any) -> None:
        """Shows the range in which runs end, so that a wild one hides no other."""
        losses = np.array([x for run in self.runs for x in run.curve.values()])
        ends = np.array([run.loss for run in self.runs if run.method == ALONE])
        if np.isfinite(ends).any():
            lowest = losses[np.isfinite(losses)].min()
            if (span := ends[np.isfinite(ends)].max() - lowest) > 0:
                highest = min(lowest + 3 * span, losses[np.isfinite(losses)].max())
                panel.set_ylim(lowest - span / 10, highest + span / 10)


def _deviation(losses: np.ndarray) -> float:
    return float(losses.std(ddof=1)) if len(losses) > 1 else 0.0


def _draw(panel: Any, runs: list[Run], style: dict[str, Any]) -> Any:
    """Draws the runs of one method as far as all are finite, and returns the line."""
    steps = [
        step
        for step in runs[0].curve
        if all(math.isfinite(run.curve.get(step, math.nan)) for run in runs)
    ]
    losses = np.array([[run.curve[step] for step in steps] for run in runs])
    band = losses.min(0), losses.max(0)
    panel.fill_between(steps, *band, color=style["color"], alpha=0.12, linewidth=0)
    return panel.plot(steps, losses.mean(0), **style)[0]
