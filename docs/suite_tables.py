"""The table of advice and those behind it, from the stored runs of the suite."""

import itertools
import statistics
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from experiments.pages import rows_of
from experiments.suite.tasks import UNSEEN
from experiments.text_table import Table

DOCS = Path(__file__).resolve().parent
MAIN = "suite-seen", "suite-unseen"
DISSIMILAR = "Dirichlet"


class Cell(NamedTuple):
    """One call on one task, at one rate."""

    task: str
    steps: str
    rate: str
    call: str
    loss: str
    share: str  # in percent, or "none"
    sent: str


# The situation, the call as the guide shows it, and its name in the suite.
ADVICE = [
    (
        "Workers reach only their neighbors. Their data may differ.",
        "[`dj.detag(adamw, ring, local_steps=2)`](papers/detag.md#with-adamw)",
        "DeTAG",
    ),
    (
        "The same, with similar data and half of the bytes.",
        "[`dj.d2(adamw, ring.lazy(0.75))`](papers/adamw.md#d2-on-a-ring)",
        "D2",
    ),
    (
        "Bytes are scarce.",
        '[`dj.send_less(adamw, ratio=30, num_steps=steps, outer="mean")`]'
        "(quickstart.md)",
        "send_less",
    ),
    (
        "Bytes are scarce, and you can only all-reduce.",
        "[DEF-A](papers/def.md#with-adamw) without momentum",
        "DEF-A",
    ),
    (
        "Links are fast within racks, and slow between them.",
        "[an all-reduce within each, and `dj.send_less` between them]"
        "(papers/mll_sgd.md#with-adamw)",
        "hubs",
    ),
    (
        "The same, but racks reach only their neighbors.",
        "[`dj.mll_sgd(adamw, ring, tau=2, q=2)`](papers/mll_sgd.md#with-adamw)",
        "MLL-SGD",
    ),
    (
        "A few workers are slow, on a fast network.",
        "[a master with `dj.weight_prediction`](papers/apam.md#with-adamw)",
        "master, 0.7",
    ),
    (
        "You train for many epochs.",
        "An all-reduce that reshuffles. These figures are those of its rival, "
        "[D-GraB](papers/d_grab.md#with-adamw).",
        "D-GraB",
    ),
]


def cells(*runs: str) -> list[Cell]:
    """Returns the rows of some stored runs."""
    return [Cell(*row) for run in runs for row in rows_of(DOCS, f"{run}/suite")]


def counted(call: str) -> list[Cell]:
    """Returns the cells of a call that have a share, on the data that it is for."""
    return [
        x
        for x in cells(*MAIN)
        if x.call == call
        and x.share != "none"
        and (x.task != DISSIMILAR or call.startswith("DeTAG"))
    ]


def median(chosen: Iterable[Cell]) -> float:
    """Returns the median share."""
    return statistics.median(float(x.share) for x in chosen)


def worst(chosen: Iterable[Cell]) -> Cell:
    """Returns the cell with the lowest share."""
    return min(chosen, key=lambda x: float(x.share))


def _percent(share: str | float) -> str:
    if share in ("none", "-inf"):
        return {"none": "no gain", "-inf": "diverged"}[str(share)]
    return f"{round(float(share))}"


def _task(name: str) -> str:
    return f"{name} †" if name in UNSEEN else name


def _grid(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return Table("", head, list(rows)).grid() + "\n"


def advice() -> str:
    """Returns the guide's table."""
    rows = []
    for situation, shown, call in ADVICE:
        chosen = counted(call)
        lowest = worst(chosen)
        sent = statistics.median(float(x.sent) for x in chosen)
        share = f"{_percent(lowest.share)}, {_task(lowest.task)}"
        rows.append([situation, shown, _percent(median(chosen)), share, f"{sent:.2g}"])
    head = "your situation", "call", "median share %", "worst, and its task", "sent"
    return _grid(head, rows)


def _by_column(
    chosen: Sequence[Cell],
    calls: Iterable[str],
    column: Callable[[Cell], str],
    value: Callable[[Cell], str] = lambda x: _percent(x.share),
) -> str:
    """Returns a row for each call. Its cells in one column are joined by commas."""
    columns = list(dict.fromkeys(map(column, chosen)))
    rows = [
        [call]
        + [
            ", ".join(value(x) for x in chosen if (x.call, column(x)) == (call, name))
            for name in columns
        ]
        for call in calls
    ]
    return _grid(["call", *columns], rows)


OURS = "DeTAG", "D2", "gossip", "send_less", "DEF-A", "hubs", "MLL-SGD", "master"


def baselines() -> str:
    """Returns the losses between which the shares lie."""
    calls = "one worker", "all-reduce"
    return _by_column(cells(*MAIN), calls, lambda x: _task(x.task), _short_loss)


def _short_loss(cell: Cell) -> str:
    mean, _, deviation = cell.loss.partition(" ± ")
    return f"{float(mean):.3g} ± {float(deviation):.1g}"


def shares() -> str:
    """Returns each share of our calls."""
    others = "master, 0.7", "D-GraB", "all-reduce, no momentum", "DEF-A, with momentum"
    return _by_column(cells(*MAIN), OURS + others, lambda x: _task(x.task))


def rivals() -> str:
    """Returns the median and the worst share of each algorithm with each AdamW."""
    kinds = {
        "": "`dj.worker_adamw`",
        ", AccumAdam": "AccumAdam",
        ", higher rate": "AdamW at √n times the rate",
        ", 0.7": "the call of version 0.7",
    }

    def summary(call: str) -> str:
        if not (chosen := counted(call)):
            return ""
        return f"{_percent(median(chosen))}, {_percent(worst(chosen).share)}"

    calls = "DeTAG", "D2", "send_less", "DEF-A", "hubs", "MLL-SGD"
    rows = [[call, *(summary(call + kind) for kind in kinds)] for call in calls]
    return _grid(["algorithm", *kinds.values()], rows)


def larger() -> str:
    """Returns the shares on the LSTM with more workers, and with more steps."""
    runs = {"suite-32-workers": "32 workers", "suite-longer": "4,000 steps"}
    chosen = [x._replace(task=runs[run]) for run in runs for x in cells(run)]
    return _by_column(chosen, OURS, lambda x: x.task)


def rules() -> str:
    """Returns the shares of the outer steps of `send_less` by the length of a run."""
    chosen = cells("suite-rules")
    pairs = itertools.product((30, 200), ("mean", "adaptive", "flat"))
    calls = [f"{outer}, ratio {ratio}" for ratio, outer in pairs]
    return _by_column(chosen, calls, lambda x: f"{x.task}, {int(x.steps):,} steps")


TABLES = {
    "advice": advice,
    **{f"suite_{x.__name__}": x for x in (baselines, shares, rivals, larger, rules)},
}
