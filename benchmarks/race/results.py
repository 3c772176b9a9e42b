"""The stored heats of the race, and its tables and picture."""

import collections
import csv
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib.pyplot as plt
import numpy as np

from benchmarks.race.entrants import (
    ALONE,
    CONDITIONS,
    ENTRANTS,
    PERFECT,
    SIMULATED,
    SLOW_LINKS,
)
from benchmarks.race.heat import Outcome
from benchmarks.race.task import TASK
from experiments import report, styles
from experiments.text_table import Table

FILE = Path(__file__).with_name("heats.csv")
OURS = "send_less", "sites"
LINK_TITLES = {
    "narrow": "Narrow link: bytes count",
    "distant": "Distant link: round trips count",
}


class Case(NamedTuple):
    """The names of what a heat runs."""

    condition: str
    name: str  # of the entrant


# One outcome per seed.
Outcomes = Mapping[Case, list[Outcome]]


def store(path: Path, case: Case, seed: int, outcome: Outcome) -> None:
    """Appends a heat to a CSV file."""
    with path.open("a", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        if not file.tell():
            writer.writerow([*Case._fields, "seed", *Outcome._fields])
        writer.writerow([*case, seed, *(f"{x:.5g}" for x in outcome)])


def stored(path: Path) -> dict[tuple[Case, int], list[Outcome]]:
    """Returns all heats in such a file, by their case and seed."""
    heats = collections.defaultdict(list)
    if path.exists():
        with path.open(newline="") as file:
            for link, name, seed, steps, *rest in [*csv.reader(file)][1:]:
                outcome = Outcome(int(steps), *map(float, rest))
                heats[Case(link, name), int(seed)].append(outcome)
    return heats


def near_target(path: Path = FILE) -> Outcomes:
    """Returns the stored heats that count."""
    outcomes = collections.defaultdict(list)
    for (case, _), heats in stored(path).items():
        outcomes[case] += [x for x in heats if TASK.is_near(x.loss)]
    return outcomes


def at_target(outcomes: Outcomes, case: Case, field: str = "seconds") -> np.ndarray:
    """Corrects each seed's figure for the little by which it has missed the target."""
    has_link = ENTRANTS[case.name].program not in (ALONE, PERFECT)
    if not has_link and case.condition in SLOW_LINKS:
        case = case._replace(condition="distant")
    factor = TASK.length_factor
    return np.array(
        [getattr(x, field) * factor(x.loss) for x in outcomes.get(case, [])]
    )


def _label(name: str) -> str:
    program = ENTRANTS[name].program
    label = name if name.endswith(", Muon") else f"{name}, AdamW"
    return f"{label} (simulated)" if program in SIMULATED else label


def table(outcomes: Outcomes) -> Table:
    """Tabulates the seconds of each condition; on slow links, with the bytes."""
    columns = {}
    for condition in dict.fromkeys([*SLOW_LINKS, *CONDITIONS]):
        if any(case.condition == condition for case in outcomes):
            columns[f"{condition}, s"] = condition, "seconds"
            if condition in SLOW_LINKS:
                columns[f"{condition}, MB"] = condition, "megabytes"

    def cell(name: str, condition: str, field: str) -> str:
        figures = at_target(outcomes, Case(condition, name), field)
        if not figures.any():
            return ""
        return (
            report.spread(figures, 0) if field == "seconds" else f"{figures.mean():.0f}"
        )

    rows = [
        (_label(name), *(cell(name, *column) for column in columns.values()))
        for name in sorted(ENTRANTS, key=lambda name: not name.endswith(", Muon"))
    ]
    title = f"Time and traffic to a test loss of {TASK.target}"
    return Table(title, ("program", *columns), [row for row in rows if any(row[1:])])


def best_seconds(outcomes: Outcomes, link: str) -> dict[str, float]:
    """Returns each program's seconds with its better optimizer, by that entrant."""
    times = {name: at_target(outcomes, Case(link, name)) for name in ENTRANTS}
    best = {}
    for seconds, name in sorted(
        (x.mean(), name) for name, x in times.items() if x.size
    ):
        best.setdefault(ENTRANTS[name].program, (name, seconds))
    return dict(x for program, x in best.items() if program != PERFECT)


def figure(outcomes: Outcomes) -> Any:
    """Draws one bar per program, on each slow link."""
    drawn = plt.figure(figsize=(7.5, 4.2), layout="constrained")
    axes = drawn.subplots(len(SLOW_LINKS), sharex=True)
    for ax, link in zip(axes, SLOW_LINKS, strict=True):
        for name, seconds in best_seconds(outcomes, link).items():
            is_ours = ENTRANTS[name].program in OURS
            color = styles.COLORS[0][0] if is_ours else "0.75"
            bar = ax.barh("dj." * is_ours + _label(name), seconds, color=color)
            weight = "bold" if is_ours else None
            ax.bar_label(bar, [f"{seconds:.0f} s"], padding=3, weight=weight)
        ax.set_title(LINK_TITLES[link], loc="left", size="medium")
        ax.margins(x=0.15)
        ax.tick_params(length=0, labelbottom=False)
        ax.spines[:].set_visible(False)
        ax.invert_yaxis()
    title = "Time to the same loss on eight emulated machines (shorter is better)"
    drawn.suptitle(title, weight="bold")
    return drawn
