"""The claims of Multi-Level Local SGD: q against tau, the graph, and slow workers."""

import math
from typing import Any, NamedTuple

import matplotlib.pyplot as plt
import numpy as np
from matplotlib.figure import Figure

import decentral_jax as dj
from experiments import report, styles
from experiments.catalog import Entry
from experiments.papers.bench import DATA, MEASURED, NETWORK, Bench, doublings
from experiments.papers.mll_sgd.command import distributions
from experiments.training import results, wall_clock
from experiments.training.loop import Setting, step_log, worker_axes

WORKERS = 100
PERIOD = 32  # q * tau
ROUNDS = 30  # exchanges between hubs
BATCH = 10
RATES = doublings(0.4, 4)
LOCAL = "Local SGD"
SLOW = "10% .1, rest .6"  # the distribution of speeds for which the others wait
DOTS = {"color": styles.COLORS[0][0], "markersize": 5, "alpha": 0.7}


class Row(NamedTuple):
    """A method's results at its best rate, one per seed."""

    name: str
    loss: np.ndarray
    accuracy: np.ndarray
    rate: str


def run(bench: Bench) -> None:
    """Writes the table and the figure `mll_sgd`, and `mll_sgd.csv`."""
    rounds = math.ceil(ROUNDS / bench.shorter)
    setting = bench.setting(
        WORKERS,
        batch_size=BATCH,
        iterations=rounds * PERIOD,
        evaluations=rounds,
        rates=RATES,
    )
    groups = _groups()
    entries = {name: x for group in groups.values() for name, x in group.items()}
    found = bench.train(entries, setting, "MLL-SGD")
    last = setting.iterations
    rows = {
        title: [_row(found[name], last) for name in group]
        for title, group in groups.items()
    }
    rows["waiting for the slow"] = [
        _row(found[name], steps_in_slots(entries[name], setting))
        for name in (LOCAL, "τ = 8, q = 4", "distributed SGD")
    ]
    bench.output.table("mll_sgd", _table(bench, rows, last))
    bench.output.figure("mll_sgd", _figure(rows))
    bench.output.csv("mll_sgd", results.rows(list(found.values())))


def _groups() -> dict[str, dict[str, Entry]]:
    """Returns the methods by the question that they answer."""

    def local(period: int) -> Entry:
        return Entry(lambda rate: dj.local_sgd(rate, period=period))

    def hubs(graph: dj.topology.Topology, tau: int = 8, p: Any = 1.0) -> Entry:
        shape = graph.num_workers, WORKERS // graph.num_workers
        rates = np.broadcast_to(p, WORKERS).reshape(shape)
        return Entry(
            lambda rate: dj.mll_sgd(rate, graph, tau=tau, q=PERIOD // tau, rates=rates),
            dict(zip(("hub", "worker"), shape, strict=True)),
        )

    complete, path = dj.topology.complete(10), dj.topology.path
    speeds = distributions(WORKERS)
    del speeds["all 1"]
    return {
        "no hubs": {LOCAL: local(PERIOD), "distributed SGD": local(1)},
        "ten hubs, all linked": {
            f"τ = {tau}, q = {PERIOD // tau}": hubs(complete, tau) for tau in (16, 8, 2)
        },
        "hubs on a path": {f"{n} hubs": hubs(path(n)) for n in (5, 10, 20)},
        "slow workers skip steps": {
            name: hubs(complete, p=p) for name, p in speeds.items()
        },
    }


def steps_in_slots(entry: Entry, setting: Setting) -> int:
    """Returns the steps of a method that waits, while one that skips takes all."""
    slots = wall_clock.slots_a_step(distributions(WORKERS)[SLOW], setting.iterations)
    log = step_log(entry.make, setting, entry.levels)
    clock = wall_clock.finish_times(slots, log, worker_axes(entry.levels, WORKERS))
    return int((clock.max(1)[1:] <= setting.iterations).sum())


def _row(result: results.Result, steps: int) -> Row:
    """Tunes the rate for the first evaluation that is not before a number of steps."""
    iterations = result.curves.iteration
    result = result.until(iterations <= iterations[iterations >= steps][0])
    return Row(
        result.name,
        result.at_best("train_loss")[:, -1],
        100 * result.at_best("test_accuracy")[:, -1],
        report.rate(result.rates, result.best),
    )


def _table(bench: Bench, rows: dict[str, list[Row]], ticks: int) -> report.Table:
    local = rows["no hubs"][0]
    return report.Table(
        f"Results of {WORKERS} workers after {ticks} ticks",
        (
            *("question", "method", "train loss", f"reduction from {LOCAL}, per seed"),
            *("test accuracy %", "best rate"),
        ),
        [
            (
                "" if index else title,
                row.name,
                report.spread(row.loss, 3),
                "" if row is local else report.spread(local.loss - row.loss, 3),
                report.spread(row.accuracy, 1),
                row.rate,
            )
            for title, group in rows.items()
            for index, row in enumerate(group)
        ],
        [
            f"The workers train {NETWORK} on {DATA}, which they divide at random, "
            f"with {BATCH} images per worker and step. Local SGD averages every "
            f"{PERIOD} ticks, and distributed SGD in every tick. Hubs have τ = 8 and "
            f"q = {PERIOD // 8} unless the row says otherwise. The names of slow "
            "workers give their p, whose mean is 0.55; their ten hubs are all linked. "
            f'In the last rows, the workers have the speeds "{SLOW}", but take every '
            "step, and each average waits for the slowest: these rows show how far "
            "they get in the same time, rounded up to a whole exchange. The train loss "
            f"is that of the mean model on {MEASURED:,} images. {bench.spread_note}"
        ],
    )


def _figure(rows: dict[str, list[Row]]) -> Figure:
    figure = plt.figure(figsize=(7.5, 5.5), layout="constrained")
    heights = [len(group) + 0.5 for group in rows.values()]
    axes = figure.subplots(len(rows), sharex=True, height_ratios=heights)
    local = rows["no hubs"][0].loss.mean()
    for ax, (title, group) in zip(axes, rows.items(), strict=True):
        for place, row in enumerate(group):
            ax.plot(row.loss, np.full_like(row.loss, place), "o", **DOTS)
        ax.axvline(local, color="gray", ls=":", lw=1)
        ax.set_yticks(range(len(group)), [row.name for row in group], fontsize=9)
        ax.set_ylim(len(group) - 0.4, -0.6)
        ax.set_title(title, fontsize=9, fontweight="bold", loc="left")
        ax.grid(alpha=0.25)
    axes[-1].set_xlim(left=0)
    axes[-1].set_xlabel(f"train loss of each seed; the dotted line is {LOCAL}'s mean")
    return figure
