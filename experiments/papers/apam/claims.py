"""APAM's claim: workers that do not wait reach an accuracy sooner, the more the sooner.

Time is simulated. Its unit is the time of a fast worker for one gradient, and messages
take none. One device computes all gradients, each at a model as old as its worker's.
"""

import itertools
import math
from typing import NamedTuple

import matplotlib.pyplot as plt
import numpy as np
import optax
from matplotlib.figure import Figure

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import report, styles
from experiments.catalog import Entry
from experiments.papers.bench import (
    DATA,
    NETWORK,
    Bench,
    doublings,
    speed_ups,
    spread_if_reached,
)
from experiments.training import results

APAM = "asynchronous AMSGrad"
SGD = "asynchronous SGD"
SYNCHRONOUS = "synchronous AMSGrad"
RATES = {
    APAM: doublings(0.001, 7),
    SGD: doublings(0.0125, 8),
    SYNCHRONOUS: doublings(0.004, 7),
}
# By the name of the model: its name in the table, and the test accuracy to reach.
TASKS = {"logistic": ("logistic regression", 0.915), "small_mlp": ("network", 0.95)}
WORKERS = (4, 8, 16, 32)
# The time for a gradient of every fourth worker.
SLOWEST = {"equal": 1.0, "unequal": 3.0}
BATCH = 32
MOST_GRADIENTS = 48_000
EVERY = 40  # gradients between two evaluations


class Case(NamedTuple):
    """A task and its workers."""

    model: str
    speeds: str
    workers: int

    @property
    def seconds(self) -> np.ndarray:
        """The time of each worker for a gradient."""
        return np.resize([1.0, 1.0, 1.0, SLOWEST[self.speeds]], self.workers)


class Tuned(NamedTuple):
    """The result of a method at the rate that first brings all seeds to the goal."""

    times: np.ndarray  # shape=[seeds], infinite for those that miss the goal
    best: int  # index of the rate


def run(bench: Bench) -> None:
    """Writes the table and the figure `apam`, and `apam.csv`."""
    found: dict[Case, dict[str, Tuned]] = {}
    for model in TASKS:
        alone = Case(model, "equal", 1)
        several = itertools.product(SLOWEST, WORKERS)
        for case in [alone, *(Case(model, *workers) for workers in several)]:
            found[case] = {x: _tune(bench, case, x) for x in (APAM, SGD)}
            if case.speeds == "equal":
                found[case][SYNCHRONOUS] = _tune(bench, case, SYNCHRONOUS)
            else:  # the same steps, each of which waits for the slowest worker
                times, best = found[case._replace(speeds="equal")][SYNCHRONOUS]
                found[case][SYNCHRONOUS] = Tuned(times * case.seconds.max(), best)
    bench.output.table("apam", _table(bench, found))
    bench.output.figure("apam", _figure(found))
    bench.output.csv(
        "apam",
        (
            {**case._asdict(), "method": method, "seed": seed, "time": time}
            | {"rate": RATES[method][tuned.best]}
            for case, methods in found.items()
            for method, tuned in methods.items()
            for seed, time in enumerate(tuned.times)
        ),
    )


def arrival_times(trace: dj.traces.Trace, seconds: np.ndarray) -> np.ndarray:
    """Returns when each gradient arrives, given each worker's `seconds` for one."""
    is_own = trace.workers[:, None] == np.arange(len(seconds))
    return (is_own.cumsum(0) * seconds)[is_own]


def soonest(has_reached: np.ndarray, times: np.ndarray) -> Tuned:
    """Chooses a rate, given which of the runs `[rates, seeds, E]` are at the goal."""
    first = np.where(has_reached.any(-1), times[has_reached.argmax(-1)], np.inf)
    best = results.lowest(first.max(1))
    return Tuned(first[best], best)


def _tune(bench: Bench, case: Case, method: str) -> Tuned:
    evaluations = math.ceil(MOST_GRADIENTS / EVERY / bench.shorter)
    if method == SYNCHRONOUS:
        batch, steps = BATCH * case.workers, evaluations * max(EVERY // case.workers, 1)
        clock = np.arange(1, steps + 1)
        entry = Entry(dj.amsgrad)
    else:
        batch, steps = BATCH, evaluations * EVERY
        trace = dj.traces.from_speeds(case.seconds, steps)
        clock = arrival_times(trace, case.seconds)
        delays = dj.traces.Trace(np.zeros(steps, int), trace.staleness, num_workers=1)
        optimizer = dj.amsgrad if method == APAM else optax.sgd
        entry = Entry(lambda rate: dj.asynchronous(optimizer(rate), delays))
    _, goal = TASKS[case.model]
    setting = bench.setting(
        1,
        case.model,
        batch_size=batch,
        iterations=steps,
        evaluations=evaluations,
        rates=RATES[method],
        goal=goal,
    )
    title = f"{case.model}, {counted(case.workers, f'{case.speeds} worker')}"
    curves = bench.train({method: entry}, setting, title)[method].curves
    return soonest(curves.test_accuracy >= goal, clock[curves.iteration - 1])


def _speed_up(
    found: dict[Case, dict[str, Tuned]], case: Case, method: str
) -> np.ndarray:
    """Returns by seed how much sooner a method is than AMSGrad on one fast worker."""
    alone = found[Case(case.model, "equal", 1)][APAM].times
    return speed_ups(alone, found[case][method].times)


def _table(bench: Bench, found: dict[Case, dict[str, Tuned]]) -> report.Table:
    def cell(method: str, tuned: Tuned) -> str:
        rate = report.rate(RATES[method], tuned.best)
        return f"{spread_if_reached(tuned.times, 0)} ({rate})"

    rows = [
        (
            TASKS[case.model][0],
            "1" if case.workers == 1 else f"{case.workers} {case.speeds}",
            *itertools.starmap(cell, methods.items()),
            spread_if_reached(_speed_up(found, case, APAM), 1),
        )
        for case, methods in found.items()
    ]
    goals = " and ".join(f"{goal:.1%} for the {name}" for name, goal in TASKS.values())
    return report.Table(
        "Simulated time to a test accuracy, and in parentheses the learning rate",
        ("task", "workers", "APAM", SGD, SYNCHRONOUS, "speed-up of APAM"),
        rows,
        [
            f"A logistic regression and {NETWORK} learn {DATA}, with {BATCH} images "
            f"per gradient. The goal is {goals}; we test it after about every {EVERY} "
            "gradients. The unit of time is one gradient of a fast worker, and "
            "messages take no time. Among unequal workers, every fourth is "
            f"{SLOWEST['unequal']:g} times slower. Each cell has the constant rate, "
            "from a grid of doublings, that first brings all seeds to the goal. The "
            f"speed-up is that over one worker. {bench.spread_note}"
        ],
    )


def _figure(found: dict[Case, dict[str, Tuned]]) -> Figure:
    figure = plt.figure(figsize=(7.5, 6), layout="constrained")
    axes = figure.subplots(
        len(TASKS), len(SLOWEST), sharex=True, sharey=True, squeeze=False
    )
    for ax, (model, speeds) in zip(
        axes.flat, itertools.product(TASKS, SLOWEST), strict=True
    ):
        cases = [Case(model, speeds, workers) for workers in WORKERS]
        ideal = [(1 / case.seconds).sum() for case in cases]
        ax.plot(WORKERS, ideal, color="gray", ls=":", lw=1, label="ideal")
        for method in RATES:
            factors = np.stack([_speed_up(found, case, method) for case in cases], 1)
            label = "APAM" if method == APAM else method
            report.plot_seeds(ax, WORKERS, factors, label, styles.STYLES[method])
        report.count_on_log_axes(ax, WORKERS)
        ax.set_title(f"{TASKS[model][0]}, {speeds} workers", fontsize=10)
    figure.supxlabel("workers", fontsize=10)
    figure.supylabel("speed-up over AMSGrad on one worker", fontsize=10)
    axes[0, 0].legend(fontsize=8)
    return figure
