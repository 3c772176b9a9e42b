"""Runs the calls on each task, and tabulates their losses, shares, and bytes."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from experiments import report
from experiments.errors import check_among
from experiments.suite import program
from experiments.suite.calls import BASELINES, CALLS, Call, Job
from experiments.suite.options import Suite
from experiments.suite.program import Result
from experiments.suite.tasks import EPOCHS, TASKS
from experiments.training import resuming

COLUMNS = (
    *("task", "optimizer", "steps", "rate", "call"),
    *("test loss", "share %", "standard error", "models sent"),
)
NO_SHARE = "none"
# One worker also tries so many halvings of the lowest rate.
LOWER_RATES = 2

Train = Callable[[str, Call, Sequence[float]], Result]


def run(options: Suite, output: report.Output) -> None:
    """Writes one table, with a row for each task, optimizer, length, rate, and call."""
    assert options.data_dir is not None
    check_among("--calls", options.calls, CALLS)
    tasks = {name: TASKS[name](options.data_dir) for name in options.tasks}
    memory, rows = resuming.memory(options), []
    for name, optimizer, steps in itertools.product(
        tasks, options.optimizers, options.steps
    ):
        if optimizer not in tasks[name].rates:
            continue
        job = Job(
            dataclasses.replace(tasks[name], steps=steps), optimizer, options.workers
        )
        calls = {x: CALLS[x] for x in options.calls if CALLS[x].suits(job)}
        if options.calls and not calls:
            continue
        title = f"{name}, {optimizer}, {steps} steps"
        output.console.print(title)
        train = functools.partial(_recalled, memory, title, job, options.seeds)
        rates = [factor * job.rate for factor in options.factors]
        cells = _cells(train, calls, rates)
        rows += [(name, optimizer, str(steps), *row) for row in cells]
    note = (
        "The share is the part of the way from one worker's loss to the all-reduce's. "
        "One worker has its own best rate, up to that of the row. The share is "
        f'"{NO_SHARE}" where that way is within their spread. Losses are means and '
        "standard deviations over the seeds. A worker sends so many models per step; "
        "of hubs, only what leaves them counts. D-GraB has its own baselines, which "
        f"read the same examples {EPOCHS} times, in the same microbatches."
    )
    title = f"{options.workers} workers, with {options.seeds} seeds"
    output.table("suite", report.Table(title, COLUMNS, rows, [note]))


def _recalled(
    memory: resuming.Memory,
    title: str,
    job: Job,
    seeds: int,
    name: str,
    call: Call,
    rates: Sequence[float],
) -> Result:
    """Trains with a call, unless an interrupted command has done that."""
    stored = memory.recall(
        f"{title}, {name}", lambda: program.train(job, call, rates, seeds)._asdict()
    )
    return Result(stored["losses"], float(stored["sent"]))


def _cells(
    train: Train, calls: dict[str, Call], rates: Sequence[float]
) -> Iterator[tuple[str, ...]]:
    """Yields the rate, the name, the loss, the share, and the traffic of each call."""
    for has_epochs in sorted({call.has_epochs for call in calls.values()} or {False}):
        alone, together = (
            (
                f"{name}, epochs" if has_epochs else name,
                x._replace(has_epochs=has_epochs),
            )
            for name, x in BASELINES.items()
        )
        results = {
            alone[0]: _at_best_rates(functools.partial(train, *alone), rates),
            together[0]: train(*together, rates),
        }
        for name, call in calls.items():
            if call.has_epochs == has_epochs:
                results[name] = train(name, call, rates)
        for i, rate in enumerate(rates):
            ends = results[alone[0]].losses[i], results[together[0]].losses[i]
            for name, (losses, sent) in results.items():
                loss = report.spread(losses[i], 4)
                yield f"{rate:g}", name, loss, *_share(losses[i], *ends), f"{sent:.4g}"


def _at_best_rates(
    train: Callable[[Sequence[float]], Result], rates: Sequence[float]
) -> Result:
    """Returns for each rate the runs with the lowest mean loss at it or below it."""
    halvings = round(np.log2(max(rates) / min(rates))) + LOWER_RATES
    tried = np.unique([*rates, *(max(rates) / 2.0 ** np.arange(halvings + 1))])
    losses, sent = train(tried.tolist())
    means = np.nan_to_num(losses.mean(1), nan=np.inf)
    return Result(losses[[means[tried <= rate].argmin() for rate in rates]], sent)


def _share(
    losses: np.ndarray, alone: np.ndarray, together: np.ndarray
) -> tuple[str, str]:
    """Returns the share in percent, and its standard error from the paired seeds."""
    gain = np.mean(alone - together)
    if not gain > alone.std() + together.std():
        return NO_SHARE, ""
    if not np.isfinite(losses).all():
        return "-inf", ""
    share = np.mean(alone - losses) / gain
    deviations = (alone - losses - share * (alone - together)) / gain
    error = deviations.std() / np.sqrt(max(len(losses) - 1, 1))
    return f"{100 * share + 0.0:.1f}", f"{100 * error:.1f}"
