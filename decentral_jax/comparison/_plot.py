"""The plot of a comparison's curves."""

import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from decentral_jax.comparison._methods import ALL_REDUCE, ALONE
from decentral_jax.comparison._runs import Run, finite_curves

# A method has one of each, so that curves differ also in gray.
MARKERS = "os^vDPX*<>"
LINES = "-", "--", "-."
TOP_RIGHT: dict[str, Any] = {"ha": "right", "va": "top", "backgroundcolor": "white"}


def figure_of(runs: Sequence[Run], higher_is_better: bool) -> Any:
    """Returns a figure with one panel per rate."""
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise ImportError("plot needs a package: pip install matplotlib") from error
    rates = list(dict.fromkeys(run.rate for run in runs))
    if not rates:
        raise ValueError("no run has finished: let dj.compare run for longer.")
    figure = Figure((2.5 + 4.5 * len(rates), 4), layout="constrained")
    panels = figure.subplots(1, len(rates), sharex=True, sharey=True, squeeze=False)[0]
    lines = {}
    for panel, rate in zip(panels, rates, strict=True):
        title = "" if rate is None else f"learning rate {rate:g}"
        panel.set(title=title, xlabel="steps")
        panel.grid(alpha=0.3)
        at_rate = [run for run in runs if run.rate == rate]
        for method, style in _styles(runs).items():
            if of_method := [run for run in at_rate if run.method == method]:
                lines[method] = _draw(panel, of_method, style)
        if diverged := [x.method for x in at_rate if not math.isfinite(x.loss)]:
            text = "\n".join(["diverged:", *dict.fromkeys(diverged)])
            panel.text(0.97, 0.97, text, transform=panel.transAxes, **TOP_RIGHT)
    panels[0].set_ylabel("score" if higher_is_better else "loss")
    _zoom(panels[0], runs, sign=-1 if higher_is_better else 1)
    figure.legend(lines.values(), lines.keys(), loc="outside right upper")
    return figure


def _styles(runs: Sequence[Run]) -> dict[str, dict[str, Any]]:
    styles: dict[str, dict[str, Any]] = {
        ALONE: {"color": "gray", "linestyle": ":", "linewidth": 2},
        ALL_REDUCE: {"color": "black", "linewidth": 2},
    }
    methods = dict.fromkeys(run.method for run in runs if run.method not in styles)
    looks = zip(methods, itertools.cycle(MARKERS), itertools.cycle(LINES))
    for number, (method, marker, line) in enumerate(looks):
        styles[method] = {"color": f"C{number}", "linestyle": line}
        styles[method] |= {"marker": marker, "markersize": 4, "linewidth": 1.2}
    return styles


def _zoom(panel: Any, runs: Sequence[Run], sign: int) -> None:
    """Shows the range in which runs end, so that a wild one hides no other."""
    losses = sign * np.array([x for run in runs for x in run.curve.values()])
    ends = sign * np.array([run.loss for run in runs if run.method == ALONE])
    losses, ends = losses[np.isfinite(losses)], ends[np.isfinite(ends)]
    if ends.size and (span := ends.max() - losses.min()) > 0:
        worst = min(losses.min() + 3 * span, losses.max())
        limits = losses.min() - span / 10, worst + span / 10
        panel.set_ylim(sorted(sign * x for x in limits))


def _draw(panel: Any, runs: Sequence[Run], style: dict[str, Any]) -> Any:
    """Draws the runs of one method as far as all are finite, and returns the line."""
    steps, losses = finite_curves(runs)
    band = losses.min(0), losses.max(0)
    panel.fill_between(steps, *band, color=style["color"], alpha=0.12, linewidth=0)
    return panel.plot(steps, losses.mean(0), **style)[0]
