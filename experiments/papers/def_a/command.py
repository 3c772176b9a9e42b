"""The experiment of "Detached Error Feedback for Distributed SGD" (ICML 2022).

The experiment tests whether training that sends one entry in 16, 64, or 256 reaches the
accuracy of dense SGD. The data are shuffled, and the momentum is 0.9. Each ratio has
one figure: accuracy against iterations, accuracy against bytes, and the loss in the
first epochs. A second figure and a table test whether DEF-A is more accurate than DEF
in the first epochs.
"""

import dataclasses
from typing import Any

import matplotlib.pyplot as plt
import numpy as np
import optax

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import catalog, figures, report, settings, styles
from experiments.catalog import Entry
from experiments.errors import from_options
from experiments.training import results, resuming

# Most rows in the table of the first epochs.
EARLY_ROWS = 6


@dataclasses.dataclass
class ErrorFeedback(settings.ComparisonOptions):
    """Compares DEF, DEF-A, EF-SGD, CSER, and SGD-IA with dense SGD."""

    ratios: tuple[float, ...] = (16.0, 64.0, 256.0)
    """Compression ratios: number of entries in a leaf per entry sent."""
    detach: float = 0.3
    """Detach coefficient of DEF, DEF-A, and SGD-IA."""
    early: float = 0.15
    """Fraction of the iterations that count as the first epochs."""
    weight_decay: float = 0.0
    """Weight decay, which is added to the gradient before the momentum."""
    algorithms: tuple[str, ...] = ()
    """Names of the algorithms to compare with dense SGD; all if not given. DEF and
    DEF-A train alike, and either name selects both."""
    batch_size: int = 16
    """Number of examples per worker per iteration."""
    iterations: int = 1200
    """Number of gradients per worker."""
    evaluations: int = 60
    """Number of points on each curve; must divide the iterations."""
    rates: tuple[float, ...] = (0.001, 0.003, 0.01, 0.03, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2)
    """Learning rates to tune over; results show the best rate of each algorithm."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        settings.check_at_least(self, 0, "weight_decay")

    def sgd(self, rate: Any) -> optax.GradientTransformation:
        """Returns the optimizer of all algorithms."""
        sgd = optax.sgd(rate, momentum=0.9)
        if not self.weight_decay:
            return sgd
        return optax.chain(optax.add_decayed_weights(self.weight_decay), sgd)


def run(options: ErrorFeedback, output: report.Output) -> None:
    """Trains, prints tables, and writes the figures of each ratio, and `def.csv`."""
    setting = options.setting(shuffled=100.0)
    epoch = setting.parts.size / (options.workers * options.batch_size)
    with from_options(ratio="ratios"):
        for ratio in options.ratios:
            dj.compression.random_block(ratio)
    names = list(catalog.select(catalog.compressed(1), options.algorithms))
    memory = resuming.memory(options)
    dense = {"dense SGD": Entry(lambda rate: dj.all_reduce_sgd(options.sgd(rate)))}
    baseline = results.run_all(dense, setting, output.progress, "dense", memory)
    rows, found = [], {}
    for ratio in options.ratios:
        known = catalog.compressed(ratio, options.detach, options.sgd)
        entries = {name: known[name] for name in names}
        title = f"ratio {ratio:g}"
        found[title] = baseline + results.run_all(
            entries, setting, output.progress, title, memory
        )
        name = f"ratio_{ratio:g}"
        caption = f"Results on {options.dataset} at the compression ratio {ratio:g}"
        output.table(name, report.comparison(found[title], caption))
        output.chart(figures.chart(found[title], f"{title}, {options.dataset}"))
        rows += results.rows(found[title], ratio=ratio)
        # Accuracy against iterations, accuracy against bytes, and the early loss.
        figure = plt.figure(figsize=(12, 3.8), layout="constrained")
        axes = figure.subplots(1, 3)
        report.plot_curves(axes[0], found[title], "iterations", "test_accuracy")
        report.plot_curves(axes[1], found[title], "megabytes", "test_accuracy")
        report.plot_curves(axes[2], found[title], "iterations", "train_loss")
        axes[0].legend(fontsize=8)
        axes[1].set_xscale("log")
        axes[2].set_xlim(0, options.early * setting.iterations)
        axes[2].set_title("the first epochs", fontsize=9)
        heading = (
            f"{options.dataset}, ratio {ratio:g}, "
            f"{counted(options.workers, 'worker')}, "
            f"{counted(options.seeds, 'seed')}; an epoch is {epoch:.1f} iterations"
        )
        figure.suptitle(heading)
        output.figure(name, figure)
        if "DEF" in entries:
            early = _first_epochs(found[title], options.early)
            output.table(f"early_{ratio:g}", _early_table(early, caption, epoch))
            output.figure(f"early_{ratio:g}", _early_figure(early, heading))
    output.csv("def", rows)
    output.table("summary", report.summary(found, options.dataset))
    output.html("def")


def _first_epochs(
    found: list[results.Result], fraction: float
) -> dict[str, results.Result]:
    """Returns dense SGD, DEF, and DEF-A over the first evaluations, each at one rate.

    DEF-A gets the best rate of DEF, so that the two evaluate the same runs.
    """
    by_name = {result.name: result for result in found}
    iterations = by_name["DEF"].curves.iteration
    is_early = iterations <= max(fraction * iterations[-1], iterations[0])
    tuned_by = {"dense SGD": "dense SGD", "DEF": "DEF", "DEF-A": "DEF"}
    return {
        name: by_name[name].at_rate(by_name[tuned].best).until(is_early)
        for name, tuned in tuned_by.items()
    }


def _percent(result: results.Result) -> np.ndarray:
    """Returns the test accuracy in percent, `[seeds, E]`."""
    return 100 * result.at_best("test_accuracy")


def _lead(early: dict[str, results.Result]) -> np.ndarray:
    """Returns the percentage points by which DEF-A leads DEF, `[seeds, E]`."""
    return _percent(early["DEF-A"]) - _percent(early["DEF"])


def _early_table(
    early: dict[str, results.Result], title: str, epoch: float
) -> report.Table:
    """Tabulates the accuracies and the lead of DEF-A at a few evaluations."""
    iterations = early["DEF"].curves.iteration
    lead = _lead(early)
    columns = [*map(_percent, early.values()), lead]
    # The rows are denser at the start, where the accuracy changes fastest.
    shown = np.unique(np.geomspace(1, len(iterations), EARLY_ROWS).round().astype(int))
    rows = [
        (
            f"{iterations[e]:,}",
            f"{iterations[e] / epoch:.1f}",
            *(report.spread(column[:, e], 1) for column in columns),
        )
        for e in shown - 1
    ]
    return report.Table(
        f"{title}, in the first epochs",
        ("step", "epoch", *early, "lead of DEF-A"),
        rows,
        [
            "The cells show the test accuracy in percent, as the mean and standard "
            "deviation over seeds. DEF and DEF-A evaluate the same runs, at the "
            f"learning rate {early['DEF'].rates[0]:g}. DEF-A leads in "
            f"{(lead > 0).sum()} of the {lead.size} evaluations of all seeds, and "
            f"DEF in {(lead < 0).sum()}."
        ],
    )


def _early_figure(early: dict[str, results.Result], title: str) -> Any:
    """Draws the accuracies, and the lead of DEF-A, with the range over the seeds."""
    figure = plt.figure(figsize=(10, 3.8), layout="constrained")
    accuracy, lead = figure.subplots(1, 2, sharex=True)
    iterations = early["DEF"].curves.iteration
    looks = styles.assign(early)
    labels = {"DEF": "DEF: with the mean residual", "DEF-A": "DEF-A: the shared model"}
    for name, result in early.items():
        label = labels.get(name, name)
        report.plot_seeds(accuracy, iterations, _percent(result), label, looks[name])
    accuracy.set(xlabel=report.AGAINST["iterations"], ylabel="test accuracy, %")
    accuracy.legend(fontsize=8, title="mean and range of the seeds", title_fontsize=8)
    lead.axhline(0, color="0.4", lw=1)
    report.plot_seeds(lead, iterations, _lead(early), "", looks["DEF-A"])
    lead.set(xlabel=report.AGAINST["iterations"], ylabel="DEF-A minus DEF, points")
    figure.suptitle(title)
    return figure
