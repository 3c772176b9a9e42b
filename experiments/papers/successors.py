"""The systems of four papers beside the methods that followed them.

Each task is one of the system's own experiments:

- compression: DEF-A and ARC-Top-K send one entry in 16, and ARC-Top-K a few more if the
  model is small.
- orders: D-GraB and KH-SGD order the examples of four workers.
- delays: APAM and Ringmaster with 100 workers, of which the i-th needs i seconds per
  gradient. With classes, there are 10 workers with one class each, and Ringleader.
- hubs: Multi-Level Local SGD and MTGC. The data are shuffled, or each worker has one
  class.

Of several variants, and of several baselines, the table shows the best. With delays,
it is the best on average over the last quarter of the run, not at its last evaluation.
DeTAG's successor, GASLoC, is left out: only summaries of its paper were at hand.
"""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple, get_args

import matplotlib.pyplot as plt
import numpy as np
import optax

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import catalog, figures, report
from experiments.catalog import Entry
from experiments.data import images
from experiments.html_report import Chart, Series
from experiments.papers.apam import command as apam
from experiments.papers.d_grab import ordered, tasks
from experiments.papers.def_a import command as def_a
from experiments.papers.mll_sgd import command as mll_sgd
from experiments.settings import Network, RunOptions, check_at_least
from experiments.training import models, results, resuming
from experiments.training.loop import Curves, Setting

Name = Literal[
    "compression", "orders", "delays", "delays-classes", "hubs", "hubs-classes"
]


@dataclasses.dataclass
class Successors(RunOptions):
    """Compares DEF, D-GraB, APAM, and Multi-Level Local SGD with their successors.

    The budget is half a CPU hour.
    """

    tasks: tuple[Name, ...] = get_args(Name)
    """Which comparisons."""
    data_dir: Path | None = None
    """Folder with the files of MNIST for the task "compression"; without it, the task
    uses digits."""
    shorter: int = 1
    """Divisor of the numbers of iterations, to try a run."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_at_least(self, 1, "shorter")


class Study(NamedTuple):
    """A task with its methods; of each one, the table shows the best variant."""

    title: str
    setting: Setting
    methods: Sequence[Mapping[str, Entry]]  # system, successor, and baselines
    network: Network
    window: int = 1  # number of evaluations that each point of a curve averages

    def train(
        self, options: Successors, output: report.Output
    ) -> tuple[list[results.Result], report.Table]:
        """Adds a chart, and returns the best variant of each method and their table."""
        setting = _shortened(self.setting, options.shorter)
        memory, best = resuming.memory(options), []
        for variants in map(dict, self.methods):
            trained = results.run_all(
                variants, setting, output.progress, self.title, memory, self.network
            )
            trained = [smoothed(result, self.window) for result in trained]
            best.append(trained[results.lowest([result.loss for result in trained])])
        output.chart(figures.chart(best, self.title))
        return best, report.comparison(best, self.title)


class Orders(NamedTuple):
    """The task of D-GraB, logistic regression, which has only a train loss."""

    title: str = "orders, 4 workers"
    workers: int = 4
    rates: tuple[float, ...] = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6)

    def train(
        self, options: Successors, output: report.Output
    ) -> tuple[list[results.Result], report.Table]:
        """Does the same as `Study.train`."""
        epochs, seeds = max(1, 30 // options.shorter), tuple(range(options.seeds))
        task = tasks.load("logistic", None, None, None)._replace(epochs=epochs)
        examples = len(task.x) // self.workers
        orders = ordered.methods(examples, self.workers, epochs)
        steps = np.arange(1, epochs + 1) * -(-examples // ordered.BATCH)

        def trained(name):
            def train():
                with output.progress.bar(f"{self.title}: {name}", epochs) as bar:
                    runs = self.workers, self.rates, seeds, bar.advance
                    curves = ordered.learning_curves(orders[name], task, *runs)
                    return {"loss": curves["train_loss"][..., 1:]}

            loss = resuming.memory(options).recall(name, train)["loss"]
            none = np.full_like(loss, np.nan)
            curves = Curves(steps, loss, none, none, none, np.nan)
            return results.Result(name, curves, none[0, 0], none[0, 0], self.rates)

        best, series, rows = [*map(trained, ("D-GraB", "KH-SGD", "D-RR"))], [], []
        for result in best:
            name, loss = result.name, result.at_best("train_loss")
            rate = report.rate(self.rates, result.best)
            curve = {"iterations": steps}, {"train loss": loss}
            series.append(Series(name, *curve, f"rate {rate}"))
            rows.append((name, report.spread(loss[:, -1], 4), rate))
        output.chart(Chart(self.title, series, ("train loss",)))
        columns = "algorithm", "train loss", "best rate"
        return best, report.Table(self.title, columns, rows)


def run(options: Successors, output: report.Output) -> dict[str, list[results.Result]]:
    """Prints one table, and writes it, a figure, and `successors.csv`.

    Returns:
      For each task, the results of the best variant of each method.
    """
    studies = [STUDIES[name](options) for name in options.tasks]
    found, tables = {}, {}
    for study in studies:
        found[study.title], tables[study.title] = study.train(options, output)
    output.table("successors", _joined(tables))
    of_task = (results.rows(best, task=title) for title, best in found.items())
    output.csv("successors", itertools.chain(*of_task))
    # One panel per task.
    figure = plt.figure(figsize=(3.6 * len(found), 3.6), layout="constrained")
    axes = figure.subplots(1, len(found), squeeze=False)[0]
    for ax, (title, best) in zip(axes, found.items(), strict=True):
        report.plot_curves(ax, best, "iterations", "train_loss")
        ax.set_title(title, fontsize=9)
        ax.legend(fontsize=8)
    figure.suptitle(f"{counted(options.seeds, 'seed')}, tuned rates")
    output.figure("successors", figure)
    output.html("successors")
    return found


def _shortened(setting: Setting, shorter: int) -> Setting:
    """Divides the number of iterations, which remains a multiple of evaluations."""
    period = max(1, setting.iterations // setting.evaluations // shorter)
    return setting._replace(iterations=setting.evaluations * period)


def smoothed(result: results.Result, window: int) -> results.Result:
    """Replaces each measurement with its mean over the last evaluations."""

    def mean(values):
        first = np.repeat(values[..., :1], window - 1, axis=-1)
        padded = np.concatenate([first, values], axis=-1)
        return np.lib.stride_tricks.sliding_window_view(padded, window, -1).mean(-1)

    curves = result.curves
    names = "train_loss", "test_loss", "test_accuracy", "consensus"
    changed = {name: mean(getattr(curves, name)) for name in names}
    return result._replace(curves=curves._replace(**changed))


def _joined(tables: Mapping[str, report.Table]) -> report.Table:
    """Joins the tables of all tasks."""
    widest = max(tables.values(), key=lambda table: len(table.columns))
    rows = []
    for title, table in tables.items():
        for row in table.rows:
            # Replays on a single worker count no bytes.
            pairs = zip(table.columns, row, strict=True)
            cells = {column: cell for column, cell in pairs if cell != "0.00"}
            rows.append((title, *(cells.get(column, "") for column in widest.columns)))
    heading = "Systems, their successors, and the best baselines"
    return report.Table(heading, ("task", *widest.columns), rows, widest.notes)


def compression(options: Successors) -> Study:
    """Returns the task of DEF: shuffled images, and momentum 0.9."""
    mnist = options.data_dir is not None
    source = def_a.ErrorFeedback(
        dataset="mnist" if mnist else "digits",
        data_dir=options.data_dir,
        examples=9600 if mnist else None,
        iterations=600,
        evaluations=20,
        rates=(0.01, 0.02, 0.05, 0.1, 0.2, 0.4),
        seeds=options.seeds,
    )

    def variants(name, compressor, for_ef21=None):
        # The theory of ARC-Top-K has EF21, and its authors' scripts error feedback.
        def ef21(rate):
            return optax.chain(optax.trace(0.9), dj.ef21(rate, for_ef21 or compressor))

        def ef(rate):
            return dj.ef_sgd(optax.sgd(rate, momentum=0.9), compressor)

        return {f"{name}, EF21": Entry(ef21), f"{name}, EF": Entry(ef)}

    # The sketch and the rows have one entry in 32 each. EF21 also sends flags for
    # unused rows, so it gets fewer entries.
    arc_top_k = [dj.compression.arc_top_k(ratio, rank=1) for ratio in (32, 36)]
    entries = catalog.compressed(16, source.detach, source.sgd)
    return Study(
        title=f"compression, {source.dataset}",
        setting=source.setting(shuffled=100.0),
        methods=[
            {"DEF-A": entries["DEF-A"]},
            variants("ARC-Top-K", *arc_top_k),
            # Its authors compare its time with that of top-k.
            variants("top-k", dj.compression.top_k(16)),
            {"EF-SGD": entries["EF-SGD"], "CSER": entries["CSER"]},
        ],
        network=Network(bandwidth_mbit=0.8),
    )


def delays(options: Successors, classes: bool = False) -> Study:
    """Returns the task of APAM: a master, and workers of different speeds."""
    source = apam.Apam(seeds=options.seeds)
    dataset = images.load("digits", None)
    seconds = np.arange(1.0, 11.0 if classes else 101.0)
    trace = dj.traces.from_speeds(seconds, source.iterations, jitter=0.1)
    if classes:
        parts = images.partition(dataset.y_train, len(seconds), 0.0)
    else:
        # One worker evaluates the gradients of all, at iterates as old as theirs.
        parts = np.arange(len(dataset.y_train))[None]
        alone = np.zeros(source.iterations, int)
        trace = dj.traces.Trace(alone, trace.staleness, num_workers=1)

    def entry(make):
        return Entry(lambda rate: dj.asynchronous(make(rate), trace))

    def ringmaster(make, threshold):
        return entry(lambda rate: dj.ringmaster(make(rate), threshold))

    def ringleader(make):
        return entry(lambda rate: dj.ringleader(make(rate), len(seconds)))

    def staleness_aware(rate):
        return optax.chain(optax.sgd(rate), dj.scale_by_staleness())

    optimizers = {"ASGD": optax.sgd, "AMSGrad": dj.amsgrad}
    if classes:
        successors = {f"Ringleader {k}": ringleader(v) for k, v in optimizers.items()}
    else:
        successors = {
            f"Ringmaster {name}, R = {threshold}": ringmaster(make, threshold)
            for name, make in optimizers.items()
            for threshold in (1, 10, 100)
        }
    return Study(
        title=f"delays, {counted(len(seconds), 'worker')}"
        + ", one class each" * classes,
        setting=Setting(
            dataset=dataset,
            parts=parts,
            model=models.get_model("logistic", dataset.num_classes),
            batch_size=source.batch_size,
            iterations=source.iterations,
            evaluations=source.evaluations,
            rates=(0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0),
            seeds=tuple(range(options.seeds)),
        ),
        methods=[
            {"APAM": Entry(lambda rate: dj.apam(rate, trace))},
            successors,
            {
                "asynchronous SGD": entry(optax.sgd),
                "staleness-aware SGD": entry(staleness_aware),
            },
        ],
        # All workers together send this many gradients per second.
        network=Network(step_ms=1e3 / np.sum(1 / seconds), slow=1.0),
        # At high rates, stale gradients make the loss jump between evaluations.
        window=source.evaluations // 4,
    )


def hubs(options: Successors, shuffled: float = 100.0) -> Study:
    """Returns the task of Multi-Level Local SGD: ten hubs on a path, of ten workers."""
    source = mll_sgd.MultiLevel(seeds=options.seeds, rounds=40, evaluations=20)
    setting, tau, q = source.setting(), source.tau, source.q
    levels = {"hub": source.hubs, "worker": source.workers}
    path = dj.topology.path(source.hubs)
    network = Network(bandwidth_mbit=0.8)
    # The slow worker skips steps in MLL-SGD, and all wait for it in the others.
    operating = np.ones(tuple(levels.values()))
    operating[0, 0] = 1 / network.slow
    # The classes of the workers in a hub differ, and so do those of the hubs.
    parts = images.partition(setting.dataset.y_train, setting.num_workers, shuffled)
    order = np.random.default_rng(0).permutation(setting.num_workers)
    return Study(
        title="hubs, shuffled data" if shuffled else "hubs, one class per worker",
        setting=setting._replace(
            parts=parts[order], rates=(0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8)
        ),
        methods=[
            {
                "MLL-SGD": Entry(
                    lambda rate: dj.mll_sgd(rate, path, tau=tau, q=q, rates=operating),
                    levels,
                    waits=False,
                )
            },
            {"MTGC": Entry(lambda rate: dj.mtgc(rate, tau=tau, q=q), levels)},
            {
                "HL-SGD": Entry(
                    lambda rate: dj.hl_sgd(rate, source.hubs, tau=tau, q=q), levels
                ),
                "SCAFFOLD": Entry(lambda rate: dj.scaffold(rate, period=tau * q)),
            },
        ],
        network=network,
    )


STUDIES = {
    "compression": compression,
    "orders": lambda options: Orders(),
    "delays": delays,
    "delays-classes": lambda options: delays(options, classes=True),
    "hubs": hubs,
    "hubs-classes": lambda options: hubs(options, shuffled=0.0),
}
