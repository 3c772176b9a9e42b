"""Tunes the all-reduce, runs the calls at its rate, and tabulates their gaps."""

import dataclasses
import math
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np

from experiments import report
from experiments.errors import check_among
from experiments.language.options import Language
from experiments.language.runs import Runs
from experiments.language.task import task_of
from experiments.suite.calls import BASELINES, CALLS, Job
from experiments.training import resuming

COLUMNS = "call", "steps", "rate", "test loss", "gap", "extra steps %", "models sent"
EXACT = "all-reduce"
# The all-reduce also runs for this part of the steps, which tells what a step gains.
SHORTER = 0.75


def run(options: Language, output: report.Output) -> None:
    """Writes one table, with a row for each call, and for each run of the tuning."""
    # D-GraB needs epochs, and this task should see no text twice.
    known = {name: call for name, call in CALLS.items() if not call.has_epochs}
    check_among("--calls", options.calls, known)
    task = task_of(options)
    job = Job(task, options.optimizer, options.workers)
    memory = resuming.memory(options)

    def runs_of(name: str, steps: int = task.steps) -> Runs:
        of_length = dataclasses.replace(
            job, task=dataclasses.replace(task, steps=steps)
        )
        call = (BASELINES | known)[name]
        return Runs(f"{name}, {steps} steps", of_length, call, memory, output.console)

    exact = runs_of(EXACT)
    rate = options.rates[0]
    if len(options.rates) > 1:
        tried = [exact.loss(x, seed=0) for x in options.rates]
        rate = options.rates[np.nan_to_num(tried, nan=np.inf).argmin()]

    def measured(runs: Runs, seeds: int) -> tuple[np.ndarray, float]:
        losses = [runs.loss(rate, seed) for seed in range(seeds)]
        return np.array(losses), runs.models_sent()

    fewer_steps = round(SHORTER * task.steps)
    names = [name for name in options.calls if known[name].suits(job)]
    others = [(EXACT, fewer_steps), *((name, task.steps) for name in names)]
    all_runs = [exact, *(runs_of(*x) for x in others)]
    seeds = [options.seeds, *[options.seeds_of_calls] * len(others)]
    with ThreadPoolExecutor(options.at_once) as threads:
        # Only the main thread can be interrupted.
        each = threads.map if options.at_once > 1 else map
        results = list(each(measured, all_runs, seeds))

    baseline = results[0][0]
    gaps = [losses - baseline[: len(losses)] for losses, _ in results]
    slope = gaps[1].mean() / math.log(task.steps / fewer_steps)
    shown_rate = report.rate(options.rates, options.rates.index(rate))
    rows = [
        (
            *(name, str(steps), shown_rate, report.spread(losses, 4)),
            *(report.spread(gap, 4), extra_steps(gap.mean(), slope), f"{sent:.3g}"),
        )
        for (name, steps), (losses, sent), gap in zip(
            [(EXACT, task.steps), *others], results, gaps, strict=True
        )
    ]
    rows += [
        (EXACT, str(task.steps), f"{x:g}", f"{exact.loss(x, seed=0):.4f}", "", "", "")
        for x in options.rates
        if x != rate
    ]
    output.table("language", report.Table(_title(job), COLUMNS, rows, [_note(options)]))


def extra_steps(gap: float, slope: float) -> str:
    """Formats the percentage of further steps in which the all-reduce gains a gap.

    `slope` is what its loss falls by when the logarithm of its steps grows by 1.
    """
    if not (slope > 0 and abs(gap) < 2 * slope):
        return "unknown"
    return f"{100 * math.expm1(gap / slope):.1f}"


def _title(job: Job) -> str:
    task = job.task
    parameters = sum(x.size for x in jax.tree.leaves(task.shapes()))
    read = task.steps * job.workers * task.batch_size
    length = task.train.shape[1] - 1
    data = "similar" if task.labels is None else "different"
    return (
        f"{parameters / 1e6:.3g} million parameters, {job.optimizer}, {job.workers} "
        f"workers with {data} data, {read * length / 1e6:.3g} million tokens in "
        f"{read / len(task.train):.2f} epochs"
    )


def _note(options: Language) -> str:
    return (
        f"Losses are in nats per token. The all-reduce has {options.seeds} seeds, and "
        f"the others {options.seeds_of_calls}; ± is their standard deviation. The gap "
        "is to the all-reduce with the same seed. The extra steps are those in which "
        "the all-reduce gains as much, if its loss is linear in the logarithm of its "
        "steps, through its two lengths. A star marks a rate at the edge of those "
        "tried. A worker sends so many models per step; of hubs, only what leaves them "
        "counts."
    )
