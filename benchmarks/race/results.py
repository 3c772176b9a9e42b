"""The tables and the picture of the race."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import matplotlib.pyplot as plt
import numpy as np

from benchmarks.race.entrants import (
    ALONE,
    CONDITIONS,
    ENTRANTS,
    IN_LOCK_STEP,
    RIVALS,
    SLOW_LINKS,
)
from benchmarks.race.heat import Outcome
from benchmarks.race.task import HELD_OUT, MAIN, TASKS
from experiments import report, styles
from experiments.text_table import Table


class Case(NamedTuple):
    """The names of what a heat runs."""

    task: str
    condition: str
    name: str  # of the entrant


# One outcome per seed.
Outcomes = Mapping[Case, list[Outcome]]

# The rows of the plan that predict entrants. It knows no accumulation of gradients.
PLANNED = {
    ("distant", ALONE): ALONE,
    ("fast", "DDP"): "all-reduce",
    ("fast", "send_less"): "send_less, ratio 30",
    **{(x, "send_less"): "send_less, ratio 200" for x in SLOW_LINKS},
    **{(x, "sites"): "sites" for x in (*SLOW_LINKS, "fast")},
}
LINK_TITLES = {
    "distant": "Distant link: round trips count",
    "narrow": "Narrow link: bytes count",
}


def _found(outcomes: Outcomes, case: Case) -> list[Outcome]:
    """One machine has no link, so its runs stand for all undisturbed conditions."""
    is_alone = ENTRANTS[case.name].program == ALONE
    if is_alone and not CONDITIONS[case.condition].is_disturbed:
        case = case._replace(condition="distant")
    return outcomes.get(case, [])


def seconds(outcomes: Outcomes, case: Case) -> np.ndarray:
    """Corrects each seed's seconds for the little by which it has missed the target."""
    factor = TASKS[case.task].length_factor
    return np.array([x.seconds * factor(x.loss) for x in _found(outcomes, case)])


def worth(needed: float, scale: Mapping[int, float]) -> str:
    """Returns how many machines with a perfect network need so many seconds.

    Args:
      needed: Seconds to the target.
      scale: The same, by the number of such machines, from 1 on.
    """
    machines, times = np.log([*scale.items()]).T
    if needed > scale[1]:
        return "below 1"
    if needed < scale[max(scale)]:
        return f"above {max(scale)}"
    return f"{np.exp(np.interp(-np.log(needed), -times, machines)):.1f}"


def _names(outcomes: Outcomes, task: str) -> list[str]:
    return list(dict.fromkeys(case.name for case in outcomes if case.task == task))


def _shown_seconds(outcomes: Outcomes, case: Case) -> str:
    times = seconds(outcomes, case)
    if case.condition not in SLOW_LINKS:
        return f"{times.mean():.0f}" if times.size else ""
    return report.spread(times, 0) if times.size else ""


def headline(outcomes: Outcomes, scale: Mapping[int, float]) -> Table:
    """Tabulates the seconds of each condition; on slow links, with bytes and worth."""

    def cells(case: Case) -> list[str]:
        shown = [_shown_seconds(outcomes, case)]
        if case.condition not in SLOW_LINKS:
            return shown
        if not (found := _found(outcomes, case)):
            return ["", "", ""]
        megabytes = np.mean([x.megabytes for x in found])
        return [
            *shown,
            f"{megabytes:.0f}",
            worth(seconds(outcomes, case).mean(), scale),
        ]

    return Table(
        f"Seconds to a test loss of {TASKS[MAIN].target}",
        (
            "program",
            *(x for link in SLOW_LINKS for x in (f"{link} link", "MB", "worth")),
            *("fast link", "disturbed"),
        ),
        [
            (name, *(x for each in CONDITIONS for x in cells(Case(MAIN, each, name))))
            for name in _names(outcomes, MAIN)
        ],
    )


def held_out(outcomes: Outcomes) -> Table:
    """Tabulates the seconds on the task that no setting was chosen on."""
    return Table(
        f"Seconds to a test loss of {TASKS[HELD_OUT].target} on the second task",
        ("program", *(f"{link} link" for link in SLOW_LINKS)),
        [
            (
                name,
                *(
                    _shown_seconds(outcomes, Case(HELD_OUT, x, name))
                    for x in SLOW_LINKS
                ),
            )
            for name in _names(outcomes, HELD_OUT)
        ],
    )


def heats(outcomes: Outcomes, scale: Mapping[int, float]) -> Table:
    """Tabulates what was measured, before any correction."""
    rows = []
    for case, found in outcomes.items():
        steps, losses, measured, _, clock, late, slow_motion = np.transpose(found)
        rows.append(
            (
                *case,
                f"{steps.mean():,.0f}",
                report.spread(losses, 3),
                report.spread(measured, 0),
                f"{clock.mean():,.0f}",
                f"{late.mean():.0%}",
                " or ".join(f"{x:g}" for x in np.unique(slow_motion)),
            )
        )
    perfect = ", ".join(f"{x:.0f} s for {n}" for n, x in scale.items())
    return Table(
        "The runs as measured",
        (
            *("task", "link", "program", "steps", "test loss", "seconds"),
            *("clock", "late steps", "slow motion"),
        ),
        rows,
        [f"Machines with a perfect network need {perfect}."],
    )


def planner(outcomes: Outcomes, plans: Mapping[str, Mapping[str, float]]) -> Table:
    """Tabulates the predicted seconds, by link and row, beside the measured ones."""
    rows = []
    for case in outcomes:
        row = PLANNED.get((case.condition, case.name))
        if row and case.task == MAIN:
            measured = seconds(outcomes, case).mean()
            predicted = plans[case.condition][row]
            cells = f"{predicted:.0f}", f"{measured:.0f}"
            rows.append((*case[1:], *cells, f"{predicted / measured - 1:+.0%}"))
    columns = "link", "program", "predicted", "measured", "error"
    return Table("Seconds to the target", columns, rows)


def figure(outcomes: Outcomes) -> Any:
    """Draws one bar of seconds per program, on each slow link."""
    drawn = plt.figure(figsize=(9, 3.1), layout="constrained")
    axes = drawn.subplots(1, len(SLOW_LINKS), sharex=True, sharey=True)
    for ax, link in zip(axes, SLOW_LINKS, strict=True):
        for name in _names(outcomes, MAIN):
            times = seconds(outcomes, Case(MAIN, link, name))
            if not times.size:
                continue
            program = ENTRANTS[name].program
            is_ours = program not in (ALONE, *RIVALS)
            color = styles.COLORS[0][0] if is_ours else "0.75"
            bar = ax.barh(f"decentral_jax: {name}" if is_ours else name, times.mean())
            bar[0].set_color(color)
            label = f"{times.mean():.0f} s" + ", counted" * (program in IN_LOCK_STEP)
            ax.bar_label(bar, [label], padding=3, weight="bold" if is_ours else None)
        ax.set_title(LINK_TITLES[link], loc="left", size="medium")
        ax.margins(x=0.3)
        ax.tick_params(length=0, labelbottom=False)
        ax.spines[:].set_visible(False)
    axes[0].invert_yaxis()
    title = "Seconds to the same loss, on eight emulated machines (shorter is better)"
    drawn.suptitle(title, weight="bold")
    return drawn
