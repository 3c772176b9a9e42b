"""D-GraB's claim of a linear speed-up: n workers need 1 / n of the steps of one."""

import functools
import math
from typing import Any, NamedTuple

import jax
import matplotlib.pyplot as plt
import numpy as np
import optax
from matplotlib.figure import Figure

from decentral_jax._core.wording import counted
from experiments import report, styles
from experiments.papers.bench import (
    DATA,
    Bench,
    doublings,
    speed_ups,
    spread_if_reached,
)
from experiments.papers.d_grab import ordered, tasks
from experiments.training import results

METHODS = ("D-GraB", "ID-GraB, pairs", "D-RR")
WORKERS = (1, 4, 16, 64, 256)
EXAMPLES = 15_360
EPOCHS = 16
GOAL = 2e-3  # of the loss above its minimum


class Tuned(NamedTuple):
    """The results of a method at the rate that reaches the goal soonest."""

    excess: np.ndarray  # shape=[seeds, epochs + 1]: the loss above its minimum
    steps: np.ndarray  # shape=[seeds]: until the goal, infinite if it is missed
    rate: str


def run(bench: Bench) -> None:
    """Writes the table and the figure `d_grab`, and `d_grab.csv`."""
    task = tasks.logistic(bench.dataset)
    task = task._replace(
        x=task.x[:EXAMPLES],
        y=task.y[:EXAMPLES],
        epochs=math.ceil(EPOCHS / bench.shorter),
    )
    least = least_loss(task)
    found = {
        method: {n: _tune(bench, task, method, n, least) for n in WORKERS}
        for method in METHODS
    }
    bench.output.table("d_grab", _table(bench, task, found))
    bench.output.figure("d_grab", _figure(found))
    bench.output.csv(
        "d_grab",
        (
            {"method": method, "workers": n, "rate": tuned.rate, "seed": seed}
            | {"epoch": epoch, "excess_loss": tuned.excess[seed, epoch]}
            for method, of_method in found.items()
            for n, tuned in of_method.items()
            for seed, epoch in np.ndindex(tuned.excess.shape)
        ),
    )


def least_loss(task: tasks.Task) -> float:
    """Returns the minimum of a convex task's loss, which L-BFGS finds."""
    solver = optax.lbfgs()

    @jax.jit
    def step(params: Any, state: Any, x: jax.Array, y: jax.Array) -> tuple:
        loss_fn = functools.partial(task.objective, x=x, y=y)
        loss, grads = jax.value_and_grad(loss_fn)(params)
        updates, state = solver.update(
            grads, state, params, value=loss, grad=grads, value_fn=loss_fn
        )
        return optax.apply_updates(params, updates), state, loss

    params = task.model.init(jax.random.key(0), task.x[:1])["params"]
    state, least = solver.init(params), math.inf
    for _ in range(1000):
        params, state, loss = step(params, state, task.x, task.y)
        if loss >= least:
            break
        least = float(loss)
    return least


def epochs_until(excess: np.ndarray, goal: float) -> float:
    """Returns when a curve first falls to the goal, interpolated on a log axis."""
    if not (excess <= goal).any():
        return math.inf
    after = max(int((excess <= goal).argmax()), 1)
    high, low = np.log(excess[after - 1 : after + 1])
    return after - 1 + (high - math.log(goal)) / (high - low)


def _tune(
    bench: Bench, task: tasks.Task, method: str, workers: int, least: float
) -> Tuned:
    # A step averages more gradients with more workers, so that it can be longer.
    rates = doublings(0.0025 * min(workers, 128), 6)
    each = len(task.x) // workers
    title = f"{method}, {counted(workers, 'worker')}"
    with bench.output.progress.bar(title, task.epochs) as bar:
        order, seeds = ordered.methods(each, workers)[method], (*range(bench.seeds),)
        arguments = order, task, workers, rates, seeds, bar.advance
        train = functools.partial(ordered.learning_curves, *arguments)
        excess = bench.memory.recall(title, train)["train_loss"] - least
    epochs = np.apply_along_axis(epochs_until, -1, excess, GOAL)
    reaches = np.isfinite(epochs).all(1).any()
    best = results.lowest((epochs if reaches else excess[..., -1]).mean(1))
    steps = epochs[best] * each / ordered.BATCH
    return Tuned(excess[best], steps, report.rate(rates, best))


def _table(
    bench: Bench, task: tasks.Task, found: dict[str, dict[int, Tuned]]
) -> report.Table:
    def cell(tuned: Tuned) -> str:
        return f"{spread_if_reached(tuned.steps, 0)} ({tuned.rate})"

    return report.Table(
        "Steps to the same train loss, and in parentheses the learning rate",
        ("workers", *METHODS, "speed-up of D-GraB"),
        [
            (
                str(n),
                *(cell(found[method][n]) for method in METHODS),
                spread_if_reached(_speed_up(found, "D-GraB", n), 1),
            )
            for n in WORKERS
        ],
        [
            f"A logistic regression with the L2 penalty {task.penalty:g} learns "
            f"{len(task.x):,} images of {DATA}. Each worker takes {ordered.BATCH} "
            f"images per step. The goal is a loss {GOAL:g} above the minimum, within "
            f"{counted(task.epochs, 'epoch')}; we interpolate between epochs. Each "
            "cell has the constant rate, of six doublings, with the fewest steps. The "
            f"speed-up is that over one worker. {bench.spread_note}"
        ],
    )


def _speed_up(found: dict[str, dict[int, Tuned]], method: str, n: int) -> np.ndarray:
    """Returns by seed how many times fewer steps than D-GraB alone a method needs."""
    return speed_ups(found["D-GraB"][1].steps, found[method][n].steps)


def _figure(found: dict[str, dict[int, Tuned]]) -> Figure:
    figure = plt.figure(figsize=(8, 3.6), layout="constrained")
    curves, factors = figure.subplots(1, 2)
    shown = WORKERS[-2]
    factors.plot(WORKERS, WORKERS, color="gray", ls=":", lw=1, label="linear")
    for method, of_method in found.items():
        style, excess = styles.STYLES[method], of_method[shown].excess
        report.plot_seeds(curves, np.arange(excess.shape[1]), excess, method, style)
        by_workers = np.stack([_speed_up(found, method, n) for n in WORKERS], 1)
        report.plot_seeds(factors, WORKERS, by_workers, method, style)
    curves.axhline(GOAL, color="gray", ls=":", lw=1)
    curves.set(yscale="log", xlabel="epochs", ylabel="train loss above the minimum")
    curves.set_title(f"{shown} workers; the dotted line is the goal", fontsize=10)
    report.count_on_log_axes(factors, WORKERS)
    factors.set(xlabel="workers", ylabel="speed-up over D-GraB on one worker")
    factors.set_title("steps to the goal", fontsize=10)
    factors.legend(fontsize=8)
    return figure
