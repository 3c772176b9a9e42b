"""Tables and the figure of iterations against the spectral gap."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import matplotlib.pyplot as plt
import numpy as np
from matplotlib.lines import Line2D

from experiments import report, styles
from experiments.papers.detag.spectral_gap import tuning
from experiments.papers.detag.spectral_gap.tuning import Tuned
from experiments.training.results import deviation

# The exponent of the gap in the communication term of the paper's lower bound.
BOUND_SLOPE = -0.5
ALL_REDUCE = "all-reduce SGD"


class Study(NamedTuple):
    """The grids of the experiment, and its results."""

    gaps: Sequence[float]  # spectral gaps, the same in all families of graphs
    targets: Sequence[float]  # gradient norms
    rates: Sequence[float]
    rounds: Sequence[int]
    limit: int  # largest number of iterations
    # By family, algorithm, and target: the best setting for each gap.
    curves: Mapping[str, Mapping[str, Mapping[float, Sequence[Tuned]]]]
    all_reduce: Mapping[float, Tuned]  # by target; it needs no graph


def iterations_table(study: Study, target: float, caption: str) -> report.Table:
    """Tabulates the iterations to one target, with one column per spectral gap."""
    rows = [
        (family, name, *(_iterations_cell(study, tuned) for tuned in curves[target]))
        for family, algorithms in study.curves.items()
        for name, curves in algorithms.items()
    ]
    reference = _iterations_cell(study, study.all_reduce[target])
    rows.append(("none", ALL_REDUCE, *[reference] * len(study.gaps)))
    notes = [
        caption,
        "Mean ± standard deviation over seeds; in parentheses, the best rate and "
        f"DeTAG's best rounds R. With > {study.limit:,}, no choice brings all seeds "
        "to the target.",
    ]
    if any("†" in cell for row in rows for cell in row):
        notes.append("† the best R is at the edge of the grid of rounds.")
    return report.Table(
        f"Iterations until the gradient norm is at most {target:g}",
        ("graphs", "algorithm", *(f"gap {gap:.2g}" for gap in study.gaps)),
        rows,
        notes,
    )


def slopes_table(study: Study, caption: str) -> report.Table:
    """Tabulates the fitted slopes beside the lower bound's, one column per target."""
    rows = [
        (family, name, *(_slope_cell(study, curves[t]) for t in study.targets))
        for family, algorithms in study.curves.items()
        for name, curves in algorithms.items()
    ]
    rows.append(
        ("worst case", "lower bound", *[f"{BOUND_SLOPE:.2f}"] * len(study.targets))
    )
    return report.Table(
        "Slope of log iterations against log spectral gap",
        ("graphs", "algorithm", *(f"gradient norm {t:g}" for t in study.targets)),
        rows,
        [
            caption,
            f"The spectral gaps range from {max(study.gaps):.2g} to "
            f"{min(study.gaps):.2g}. We fit one line per seed, and show the mean ± "
            "standard deviation of the slopes. If even one seed misses the target on a "
            "graph, we fit that algorithm's slope for that target without this graph. "
            "The last row gives the slope that the lower bound predicts. The bound "
            "describes the worst case, so on our problem an algorithm can have a "
            "better slope, closer to 0.",
        ],
    )


def rows(study: Study) -> list[dict[str, Any]]:
    """Returns one row per family, algorithm, target, gap, and seed, for a CSV file."""
    return [
        {
            "graphs": family,
            "algorithm": name,
            "target": target,
            "spectral_gap": gap,
            "rate": tuned.rate if tuned.arrived else None,
            "rounds": tuned.rounds if tuned.arrived else None,
            "seed": seed,
            "iterations": iterations if tuned.arrived else np.inf,
        }
        for family, algorithms in study.curves.items()
        for name, curves in algorithms.items()
        for target, curve in curves.items()
        for gap, tuned in zip(study.gaps, curve, strict=True)
        for seed, iterations in enumerate(tuned.iterations)
    ]


def figure(study: Study) -> Any:
    """Draws one row of panels per family of graphs, and one column per target."""
    shape = len(study.curves), len(study.targets)
    size = max(4.1 * shape[1], 9.0), 5.2 * shape[0]
    drawing = plt.figure(figsize=size, layout="constrained")
    axes = drawing.subplots(*shape, sharex=True, sharey=True, squeeze=False)
    for row, family in zip(axes, study.curves, strict=True):
        for ax, target in zip(row, study.targets, strict=True):
            _draw_panel(ax, study, family, target)
        row[0].set_ylabel(report.AGAINST["iterations"])
    marks = [
        Line2D([], [], label=ALL_REDUCE, **_ALL_REDUCE_LINE),
        Line2D([], [], color="0.3", label=f"over {study.limit:,} iterations", **_LATE),
        Line2D([], [], label="best setting at the edge of a grid", **_EDGE),
    ]
    drawing.legend(handles=marks, loc="outside lower center", ncols=3, frameon=False)
    drawing.suptitle(
        "Iterations to a fixed gradient norm, with fitted slopes "
        "(mean ± standard deviation over seeds)"
    )
    return drawing


_ALL_REDUCE_LINE: dict[str, Any] = {"color": "black", "linestyle": ":", "linewidth": 1}
_LATE: dict[str, Any] = {"marker": r"$\uparrow$", "markersize": 11, "linestyle": ""}
_EDGE: dict[str, Any] = {
    "color": "black",
    "marker": "o",
    "markersize": 11,
    "fillstyle": "none",
    "linestyle": "",
}


def _draw_panel(ax: Any, study: Study, family: str, target: float) -> None:
    gaps = np.asarray(study.gaps)
    curves = {name: found[target] for name, found in study.curves[family].items()}
    looks = styles.assign(curves)
    for name, curve in curves.items():
        arrived = np.array([tuned.arrived for tuned in curve])
        iterations = np.stack([tuned.iterations for tuned in curve], axis=1)[:, arrived]
        style = looks[name].matplotlib()
        if name == "D-PSGD":
            # It has the color of D2, which belongs to another family of algorithms.
            style["color"] = styles.COLORS[5][0]
        mean = iterations.mean(0)
        label = f"{name}: {_slope_cell(study, curve)}"
        ax.plot(gaps[arrived], mean, label=label, **style)
        color = style["color"]
        ax.errorbar(gaps[arrived], mean, deviation(iterations), fmt="none", color=color)
        for gap, tuned in zip(gaps, curve, strict=True):
            if not tuned.arrived:
                ax.plot(gap, study.limit, color=color, **_LATE)
            elif _rate_at_edge(study, tuned) or _rounds_at_edge(study, tuned):
                ax.plot(gap, tuned.iterations.mean(), **_EDGE)

    # The bound's constant is unknown: its line starts at DeTAG's best-connected graph.
    start = min(curves["DeTAG"][int(gaps.argmax())].iterations.mean(), study.limit)
    bound = start * (gaps / gaps.max()) ** BOUND_SLOPE
    label = f"slope of the lower bound: {BOUND_SLOPE:.2f}"
    ax.plot(gaps, bound, color="0.8", linewidth=6, zorder=0, label=label)
    if study.all_reduce[target].arrived:
        ax.axhline(study.all_reduce[target].iterations.mean(), **_ALL_REDUCE_LINE)

    ax.set(xscale="log", yscale="log", xlabel="spectral gap")
    ax.set_xticks(gaps, [f"{gap:.2g}" for gap in gaps])
    ax.set_xticks([], minor=True)
    ax.tick_params(labelbottom=True)
    ax.set_title(f"{family}, gradient norm {target:g}", fontsize=11)
    ax.grid(alpha=0.25)
    ax.legend(
        loc="upper center", bbox_to_anchor=(0.5, -0.17), fontsize=9, frameon=False
    )


def _rate_at_edge(study: Study, tuned: Tuned) -> bool:
    return len(study.rates) > 1 and tuned.rate in (min(study.rates), max(study.rates))


def _rounds_at_edge(study: Study, tuned: Tuned) -> bool:
    # One round is no edge, because a phase cannot be shorter.
    edges = {min(study.rounds), max(study.rounds)} - {1}
    return len(study.rounds) > 1 and tuned.rounds in edges


def _iterations_cell(study: Study, tuned: Tuned) -> str:
    if not tuned.arrived:
        return f"> {study.limit:,}"
    setting = f"{tuned.rate:g}{'*' * _rate_at_edge(study, tuned)}"
    if tuned.rounds is not None:
        setting += f", R = {tuned.rounds}{'†' * _rounds_at_edge(study, tuned)}"
    return f"{report.spread(tuned.iterations, 0)} ({setting})"


def _slope_cell(study: Study, curve: Sequence[Tuned]) -> str:
    slopes = tuning.slopes(study.gaps, curve)
    if slopes is None:
        return "too few arrive"
    used = sum(tuned.arrived for tuned in curve)
    partial = f" ({used} of {len(curve)} gaps)" if used < len(curve) else ""
    # Rounding first, and adding zero, keeps a flat line from showing as -0.00.
    return report.spread(slopes.round(9) + 0.0, 2) + partial
