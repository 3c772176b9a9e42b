"""Runs the calls on each task, and tabulates their losses, shares, and bytes."""

import dataclasses
import itertools
import json
from collections.abc import Iterator, Mapping

import jax

from decentral_jax.comparison import Comparison, Run
from experiments import report
from experiments.suite import program
from experiments.suite.calls import (
    D_GRAB,
    DIFFERENT_DATA,
    OURS,
    RIVALS,
    RULES,
    Call,
    Job,
)
from experiments.suite.options import Suite
from experiments.suite.tasks import EPOCHS, TASKS
from experiments.training import resuming
from experiments.training.resuming import Memory

GROUPS = {
    "none": {},
    "ours": OURS,
    "rivals": RIVALS,
    "d-grab": D_GRAB,
    "rules": RULES,
    "different-data": DIFFERENT_DATA,
}
BASELINES = "one worker", "all-reduce"
COLUMNS = "task", "steps", "rate", "call", "test loss", "share %", "models sent"
NO_SHARE = "none"


def run(options: Suite, output: report.Output) -> None:
    """Writes one table, with a row for each task, length, rate, and call."""
    assert options.data_dir is not None
    tasks = {name: TASKS[name](options.data_dir) for name in options.tasks}
    calls = {x: call for group in options.calls for x, call in GROUPS[group].items()}
    memory, rows = resuming.memory(options), []
    for name, steps in itertools.product(tasks, options.steps):
        job = Job(dataclasses.replace(tasks[name], steps=steps), options.workers)
        for factor in options.factors:
            rate = factor * job.task.rate
            output.console.print(f"{name}, {steps} steps, rate {rate:g}")
            cells = _cells(job, name, calls, rate, options.seeds, memory)
            rows += [(name, str(steps), f"{rate:g}", *row) for row in cells]
    note = (
        "The share is the part of the way from one worker's loss to the all-reduce's, "
        f'at the same rate. It is "{NO_SHARE}" where that way is within their spread. '
        "Losses are means and standard deviations over the seeds. A worker sends so "
        "many models per step; of hubs, only what leaves them counts. D-GraB has its "
        f"own baselines, which read the same examples {EPOCHS} times."
    )
    title = f"{options.workers} workers, with {options.seeds} seeds"
    output.table("suite", report.Table(title, COLUMNS, rows, [note]))


def _cells(
    job: Job,
    task_name: str,
    calls: Mapping[str, Call],
    rate: float,
    seeds: int,
    memory: Memory,
) -> Iterator[tuple[str, str, str, str]]:
    """Yields the name, the loss, the share, and the traffic of each call."""
    runs_as = {name: name for name in calls}
    if job.task.adamw is None:
        runs_as |= {
            name: call.with_sgd
            for name, call in calls.items()
            if call.with_sgd and call.with_sgd in calls
        }
    shown = set()
    for group in _groups(calls):
        distinct = {x: calls[x] for x in group if runs_as[x] == x}
        part = f"{task_name} {job.task.steps} {rate} {list(distinct)}"
        result = _recalled(memory, part, job, distinct, rate, seeds)
        has_epochs = any(call.orders_examples for call in distinct.values())
        baselines = {f"{x}, epochs" if has_epochs else x: x for x in BASELINES}
        for name, method in (baselines | {x: runs_as[x] for x in group}).items():
            if name not in shown:
                shown.add(name)
                yield name, *_measured(job, result, method, rate)


def _groups(calls: Mapping[str, Call]) -> list[list[str]]:
    """Returns the names of calls that can share one `dj.compare`."""
    groups: dict[tuple[bool, bool], list[str]] = {}
    for name, call in calls.items():
        groups.setdefault((call.has_hubs, call.orders_examples), []).append(name)
    return list(groups.values()) or [[]]


def _recalled(
    memory: Memory,
    part: str,
    job: Job,
    calls: Mapping[str, Call],
    rate: float,
    seeds: int,
) -> Comparison:
    """Compares some calls, unless an interrupted command has done that."""

    def compute() -> dict[str, str]:
        result = program.compare(job, calls, [rate], seeds)
        if not result.is_complete:
            raise KeyboardInterrupt
        runs = [(x.method, x.seed, x.loss, x.bytes_by_axis) for x in result.runs]
        return {"runs": json.dumps(runs)}

    stored = json.loads(str(memory.recall(part, compute)["runs"]))
    return Comparison(
        tuple(
            Run(method, rate, seed, {job.task.steps: loss}, sent)
            for method, seed, loss, sent in stored
        )
    )


def _measured(
    job: Job, result: Comparison, method: str, rate: float
) -> tuple[str, str, str]:
    share = result.share(method, rate)
    sent = next(x.bytes_by_axis for x in result.runs if x.method == method)
    params = program.shapes(job.task)
    models = sent.get("hub", sum(sent.values())) / sum(
        x.size * x.dtype.itemsize for x in jax.tree.leaves(params)
    )
    if method.startswith("master"):  # not what its simulation sends
        models = 2.0  # a gradient to the master, and a model back
    return (
        report.spread(result.losses(method, rate), 4),
        NO_SHARE if share is None else f"{100 * share + 0.0:.1f}",
        report.short(models),
    )
