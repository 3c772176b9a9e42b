"""Draws the rounds of a run: who has contributed how much, and their metrics."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

from decentral_jax._core.wording import printable
from decentral_jax.sites._files import Record

MOST_NAMES = 12  # in the legend


def draw(records: Sequence[Record], path: Path) -> None:
    """Writes a picture, in the format that the suffix of the path names."""
    # By the title of a panel and the site: points (step of the run, value).
    panels: dict[str, dict[str, list[tuple[int, float]]]] = {}
    absences = []
    lines_of = _lines_of_sites(records)
    for record in records:
        for change in record.changes.values():
            values = {"steps in the round": change.steps, **change.metrics}
            for title, value in values.items():
                line = lines_of[change.site]
                points = panels.setdefault(title, {}).setdefault(line, [])
                points.append((record.step, value))
        absences += [record.step] * bool(record.missed or record.left_out)
    if not panels:
        raise ValueError("the run has no round with a change: draw it again later.")
    figure = Figure(figsize=(8, 2.4 * len(panels) + 0.6), layout="constrained")
    axes: Any = figure.subplots(len(panels), sharex=True, squeeze=False)[:, 0]
    # Hollow markers of several shapes, so that equal values do not hide each other.
    styles: dict[str, Any] = {
        site: {"color": f"C{k}", "marker": "os^vD"[k % 5], "fillstyle": "none"}
        for k, site in enumerate(panels["steps in the round"])
    }
    for axis, (title, lines) in zip(axes, panels.items(), strict=True):
        for site, points in lines.items():
            steps, values = zip(*points, strict=True)
            axis.plot(steps, values, label=printable(site), **styles[site])
        axis.set_ylabel(printable(title), parse_math=False)
    axes[0].set_ylim(bottom=0)
    if absences:
        label = "a site is late, gone, or left out"
        axes[0].plot(absences, [0] * len(absences), "kx", label=label, clip_on=False)
    if len(styles) <= MOST_NAMES:
        figure.legend(*axes[0].get_legend_handles_labels(), loc="outside right upper")
    axes[-1].set_xlabel("step of the run")
    figure.savefig(path)


def _lines_of_sites(records: Sequence[Record]) -> dict[str, str]:
    """Returns the name of each site's line, which is that of the line's first site.

    A site continues the line of one that had the same `name`, and has ended before it.
    """
    lives: dict[str, tuple[int, int]] = {}  # the first and the last round
    for number, record in enumerate(records):
        for change in record.changes.values():
            lives[change.site] = lives.get(change.site, (number,))[0], number
    ends: dict[str, int] = {}  # of the lines
    lines = {}
    for site, (first, last) in lives.items():
        name = site.rpartition("-")[0]
        ended = (x for x, end in ends.items() if end < first)
        lines[site] = next((x for x in ended if x.rpartition("-")[0] == name), site)
        ends[lines[site]] = last
    return lines
