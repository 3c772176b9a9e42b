"""Example orders of D-GraB (CD-GraB, NeurIPS 2023): the herding test, and training.

Training compares losses seed by seed. A seed determines the initial model and the
examples of each worker, so that only the order differs between methods.
"""

import contextlib
import dataclasses
import functools
from pathlib import Path
from typing import Any, Literal, NamedTuple

import matplotlib.pyplot as plt
import numpy as np
from matplotlib.figure import Figure

from decentral_jax._core.wording import counted
from experiments import report, styles
from experiments.errors import UsageError
from experiments.html_report import Chart, Series
from experiments.papers.d_grab import herding as herding_test
from experiments.papers.d_grab import ordered
from experiments.papers.d_grab.tasks import QNLI, Source, Task, load
from experiments.progress import Bar
from experiments.settings import RunOptions, check_positive
from experiments.training import results, resuming

RANDOM = "D-RR"  # the method that all others are compared with


@dataclasses.dataclass
class DGraB(RunOptions):
    """Compares example orders, by the herding test and by training losses."""

    parts: tuple[Literal["herding", "training"], ...] = ("herding", "training")
    """Parts of the experiment to run."""
    herding: herding_test.Herding = dataclasses.field(
        default_factory=herding_test.Herding
    )
    """Options of the herding test."""
    tasks: tuple[
        Literal["logistic", "lenet", "lstm", "transformer", "forecast"], ...
    ] = ("logistic", "lenet", "lstm")
    """Tasks to train; "forecast" needs --data-dir."""
    source: Source | None = None
    """Data set instead of digits or the text "python"; requires a single task."""
    data_dir: Path | None = None
    """Folder with the files of a9a, QNLI, MNIST, CIFAR-10, WikiText-2, or M4 weekly."""
    qnli: QNLI = dataclasses.field(default_factory=QNLI)
    """Options of --tasks logistic --source qnli."""
    examples: int | None = None
    """Number of training examples to use, from the first on; all if not given."""
    methods: tuple[
        Literal["D-GraB", "ID-GraB, pairs", "ID-GraB, mean", "KH-SGD"], ...
    ] = ("D-GraB", "ID-GraB, pairs", "ID-GraB, mean")
    """Orders to compare with random ones (D-RR) in training."""
    workers: tuple[int, ...] = (4, 16)
    """Numbers of workers in training."""
    epochs: int | None = None
    """Number of epochs; the default of the task if not given."""
    rates: tuple[float, ...] | None = None
    """Learning rates to tune over; the defaults of the task if not given."""
    seeds: int = 5
    """Number of seeds in training."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        self.herding.check()
        check_positive(self, "workers", "epochs", "examples", "rates")
        for field in dataclasses.fields(QNLI):
            value = getattr(self.qnli, field.name)
            if self.source != "qnli" and value != field.default:
                raise UsageError(
                    f"{field.name}={value} applies only to QNLI: omit it, or pass "
                    "--tasks logistic --source qnli."
                )
        if "training" not in self.parts or self.source is None:
            return
        if len(self.tasks) != 1:
            raise UsageError(
                f"source={self.source!r} requires a single task, got {self.tasks}: "
                "pass --tasks with that task."
            )


class Trained(NamedTuple):
    """The results of one method with one number of workers."""

    method: str
    workers: int
    curves: dict[str, np.ndarray]  # shape=[rates, seeds, epochs + 1] each

    @property
    def best(self) -> int:
        """The index of the rate with the lowest final train loss."""
        # One lucky seed must not choose the rate.
        return results.lowest(self.curves["train_loss"][..., -1].mean(1))


class Shown(NamedTuple):
    """The results of one method at one rate."""

    rate: float
    curves: dict[str, np.ndarray]  # shape=[seeds, epochs + 1] each


class Comparison(NamedTuple):
    """All methods with one number of workers, at their best or the published rate."""

    workers: int
    tuned: bool
    methods: dict[str, Shown]

    @property
    def title(self) -> str:
        """The number of workers, and the kind of rate unless it is the best one."""
        suffix = "" if self.tuned else ", published rate"
        return counted(self.workers, "worker") + suffix


def run(
    options: DGraB, output: report.Output
) -> dict[tuple[str, int, str], np.ndarray]:
    """Prints tables; writes `herding`, and two tables, a figure, and a `.csv` per task.

    Returns:
      A dictionary from (task, number of workers, method) to the losses at the method's
      best rate, shape `[seeds, epochs + 1]`.
    """
    tasks = []
    if "training" in options.parts:
        tasks = [_load(name, options, output) for name in options.tasks]
    if "herding" in options.parts:
        memory = resuming.memory(options)
        herding_test.run(options.herding, output, memory)
    losses = {}
    for task in tasks:
        trained = _train(task, options, output)
        _report(task, trained, options.seeds, output)
        for result in trained:
            key = task.name, result.workers, result.method
            losses[key] = result.curves["train_loss"][result.best]
    output.html("d_grab")
    return losses


def _load(name: str, options: DGraB, output: report.Output) -> Task:
    with contextlib.ExitStack() as stack:
        # The bar appears with the first batch, so that cached data show none.
        @functools.cache
        def bar() -> Bar:
            return stack.enter_context(output.progress.bar("embedding the texts", 1))

        task = load(
            name,
            options.data_dir,
            options.source,
            options.examples,
            qnli=options.qnli,
            on_progress=lambda fraction: bar().advance(fraction),
        )
    if len(task.x) < 2 * max(options.workers):
        raise UsageError(
            f"workers={max(options.workers)} is too many for the {len(task.x)} "
            f"examples of {task.name}: pass fewer, so that each has at least two."
        )
    return task._replace(
        epochs=options.epochs or task.epochs, rates=options.rates or task.rates
    )


def _train(task: Task, options: DGraB, output: report.Output) -> list[Trained]:
    """Trains all methods with each number of workers, at all rates."""
    seeds = tuple(range(options.seeds))
    memory = resuming.memory(options)
    trained = []
    for workers in dict.fromkeys(options.workers):
        orders = ordered.methods(len(task.x) // workers, workers, task.epochs)
        for method, order in orders.items():
            if method not in (RANDOM, *options.methods):
                continue
            title = f"{task.name}: {method}, {counted(workers, 'worker')}"
            with output.progress.bar(title, task.epochs) as bar:
                arguments = order, task, workers, task.rates, seeds, bar.advance
                compute = functools.partial(ordered.learning_curves, *arguments)
                trained.append(Trained(method, workers, memory.recall(title, compute)))
    return trained


def _report(
    task: Task, trained: list[Trained], seeds: int, output: report.Output
) -> None:
    name = task.name.replace(", ", "_")
    comparisons = _comparisons(task, trained)
    output.table(name, _table(task, comparisons, seeds))
    output.table(f"{name}_rates", _table_of_rates(task, trained, seeds))
    output.figure(name, _figure(task, comparisons))
    output.csv(name, _rows(comparisons))
    for comparison in comparisons:
        output.chart(_chart(task, comparison))


def _comparisons(task: Task, trained: list[Trained]) -> list[Comparison]:
    """Groups the methods at their best rates, and at the published rate if it ran."""
    comparisons = []
    for workers in dict.fromkeys(result.workers for result in trained):
        group = [result for result in trained if result.workers == workers]
        best = {r.method: _at_rate(task, r, r.best) for r in group}
        comparisons.append(Comparison(workers, tuned=True, methods=best))
        if task.published_rate in task.rates:
            index = task.rates.index(task.published_rate)
            published = {r.method: _at_rate(task, r, index) for r in group}
            comparisons.append(Comparison(workers, tuned=False, methods=published))
    return comparisons


def _at_rate(task: Task, result: Trained, index: int) -> Shown:
    curves = {name: values[index] for name, values in result.curves.items()}
    return Shown(task.rates[index], curves)


def _table(task: Task, comparisons: list[Comparison], seeds: int) -> report.Table:
    """Tabulates the final results, and their differences from random orders."""
    columns = ["method", "train loss", f"reduction from {RANDOM}, per seed"]
    if task.test is not None:
        columns += ["test loss", "test accuracy %", f"gain over {RANDOM}, per seed"]
    rows = []
    for comparison in comparisons:
        # Random orders have the same models and examples per seed, so results pair up.
        random = _final(comparison.methods[RANDOM])
        for method, shown in comparison.methods.items():
            final = _final(shown)
            reduction = random["train_loss"] - final["train_loss"]
            row = [
                f"{method}, {comparison.title}",
                report.spread(final["train_loss"], 5),
                "" if method == RANDOM else report.spread(reduction, 5),
            ]
            if task.test is not None:
                gain = final["test_accuracy"] - random["test_accuracy"]
                row += [
                    report.spread(final["test_loss"], 4),
                    report.spread(final["test_accuracy"], 1),
                    "" if method == RANDOM else report.spread(gain, 1),
                ]
            grid = task.rates if comparison.tuned else (shown.rate,)
            rows.append([*row, report.rate(grid, grid.index(shown.rate))])
    tuning = (
        'Rows without "published rate" use the learning rate that gave the lowest mean '
        "train loss"
        if any(not comparison.tuned for comparison in comparisons)
        else "Each method has the rate with its lowest mean train loss"
    )
    notes = [
        *_caption(task, [comparison.workers for comparison in comparisons], seeds),
        "We tried these learning rates: "
        f"{', '.join(f'{rate:g}' for rate in task.rates)}. {tuning}.",
    ]
    kind, _, source = task.name.partition(", ")
    title = (
        "Results of training with each method of ordering the examples, for the task "
        f'"{kind}" on the data set "{source}"'
    )
    return report.Table(title, [*columns, "rate"], rows, notes)


def _final(shown: Shown) -> dict[str, np.ndarray]:
    return {name: values[:, -1] for name, values in shown.curves.items()}


def _table_of_rates(task: Task, trained: list[Trained], seeds: int) -> report.Table:
    """Tabulates the final train loss of every method at every rate."""
    methods = dict.fromkeys(result.method for result in trained)
    all_workers = list(dict.fromkeys(result.workers for result in trained))
    rows = []
    for workers in all_workers:
        losses = [r.curves["train_loss"] for r in trained if r.workers == workers]
        for index, rate in enumerate(task.rates):
            cells = [report.spread(loss[index, :, -1], 5) for loss in losses]
            rows.append([f"{rate:g}, {counted(workers, 'worker')}", *cells])
    title = f"{task.name}: train loss at each rate"
    notes = _caption(task, all_workers, seeds)
    return report.Table(title, ["rate", *methods], rows, notes)


def _caption(task: Task, workers: list[int], seeds: int) -> list[str]:
    """Returns sentences that state the data and the settings of the training."""
    momentum = f" with momentum {task.momentum:g}" if task.momentum else ""
    penalty = f" The L2 penalty is {task.penalty:g}." if task.penalty else ""
    statistic = "as the mean ± standard deviation over" if seeds > 1 else "with"
    counts = " or ".join(map(str, dict.fromkeys(workers)))
    settings = (
        f"We divide {len(task.x):,} training examples equally among the workers, and "
        f"leave out any remainder. The number of workers is {counts}, and each worker "
        f"uses {ordered.BATCH} examples per step. The optimizer is SGD{momentum}, and "
        f"its learning rate is constant.{penalty} The table shows the results after "
        f"epoch {task.epochs}, {statistic} {counted(seeds, 'seed')}."
    )
    return [task.description, settings] if task.description else [settings]


def _figure(task: Task, comparisons: list[Comparison]) -> Figure:
    """Plots one column per comparison, with test accuracy below the train loss."""
    labels = {"train_loss": "train loss"}
    if task.test is not None:
        labels["test_accuracy"] = "test accuracy %"
    size = 3.6 * len(comparisons), 3.2 * len(labels)
    figure = plt.figure(figsize=size, layout="constrained")
    axes = figure.subplots(len(labels), len(comparisons), squeeze=False, sharey="row")
    looks = styles.assign(comparisons[0].methods)
    epochs = np.arange(task.epochs + 1)
    for column, comparison in zip(axes.T, comparisons, strict=True):
        for ax, name in zip(column, labels, strict=True):
            for method, shown in comparison.methods.items():
                report.plot_seeds(ax, epochs, shown.curves[name], method, looks[method])
        column[0].set_title(comparison.title, fontsize=9)
        column[0].set_yscale("log")
        column[-1].set_xlabel("epochs")
    for ax, label in zip(axes[:, 0], labels.values(), strict=True):
        ax.set_ylabel(label)
    axes[0, -1].legend(fontsize=8)
    return figure


def _chart(task: Task, comparison: Comparison) -> Chart:
    series = [
        Series(
            method,
            {"epochs": np.arange(task.epochs + 1)},
            {name.replace("_", " "): shown.curves[name] for name in _names(shown)},
            f"rate {shown.rate:g}",
        )
        for method, shown in comparison.methods.items()
    ]
    return Chart(f"{task.name}, {comparison.title}", series, ("train loss",))


def _names(shown: Shown) -> list[str]:
    """Returns the names of the measurements, the train loss first."""
    return sorted(shown.curves, key=lambda name: name != "train_loss")


def _rows(comparisons: list[Comparison]) -> list[dict[str, Any]]:
    """Returns one row per curve, seed, and epoch."""
    # A curve appears once, even if the published rate is also the best one.
    curves = {
        (comparison.workers, method, shown.rate): shown
        for comparison in comparisons
        for method, shown in comparison.methods.items()
    }
    return [
        {
            "workers": workers,
            "method": method,
            "rate": rate,
            "seed": seed,
            "epoch": epoch,
            **{name: shown.curves[name][seed, epoch] for name in _names(shown)},
        }
        for (workers, method, rate), shown in curves.items()
        for seed, epoch in np.ndindex(shown.curves["train_loss"].shape)
    ]
