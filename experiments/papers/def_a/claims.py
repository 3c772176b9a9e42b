"""The claims of detached error feedback: its accuracy, and DEF-A as an average.

SGD-IA compresses nothing, and evaluates a moving average over `ratio` steps. If DEF-A
is such an average, it fluctuates as little, and lags as much, at the same rate.
"""

import math

import matplotlib.pyplot as plt
import numpy as np
import optax
from matplotlib.figure import Figure

import decentral_jax as dj
from experiments import catalog, report, styles
from experiments.papers.bench import DATA, NETWORK, Bench, doublings
from experiments.training import results

DENSE = "dense SGD"
COMPARED = ("EF-SGD", "DEF", "DEF-A", "SGD-IA")
SAME_RATES = (DENSE, "DEF", "DEF-A", "SGD-IA")
RATIOS = (16, 64, 256)
RATES = doublings(0.025, 5)
WORKERS, BATCH = 8, 16
EVERY, EVALUATIONS = 50, 48  # steps between two evaluations, and their number
EARLY = 6  # the evaluation that counts as early in the run

Results = dict[str, results.Result]


def run(bench: Bench) -> None:
    """Writes the table and the figure `def`, and `def.csv`."""
    evaluations = max(EVALUATIONS // bench.shorter, EARLY)
    setting = bench.setting(
        WORKERS,
        batch_size=BATCH,
        iterations=EVERY * evaluations,
        evaluations=evaluations,
        rates=RATES,
    )
    entry = catalog.Entry(lambda rate: dj.all_reduce_sgd(_sgd(rate)))
    dense = bench.train({DENSE: entry}, setting, "dense")
    found: dict[int, Results] = {}
    for ratio in RATIOS:
        known = catalog.compressed(ratio, sgd=_sgd)
        entries = {name: known[name] for name in COMPARED}
        # EF-SGD's updates arrive later at higher ratios, and so must be smaller.
        lower = {"rates": doublings(0.0125 / math.sqrt(ratio), 5)}
        entries["EF-SGD"] = entries["EF-SGD"]._replace(own_setting=lower)
        found[ratio] = dense | bench.train(entries, setting, f"ratio {ratio}")
    bench.output.table("def", _table(bench, found, setting.iterations))
    bench.output.figure("def", _figure(found))
    bench.output.csv(
        "def",
        (
            row
            for ratio, of_ratio in found.items()
            for row in results.rows(list(of_ratio.values()), ratio=ratio)
        ),
    )


def _sgd(rate: float) -> optax.GradientTransformation:
    return optax.sgd(rate, momentum=0.9)


def at_rate_of_def_a(found: Results) -> dict[str, np.ndarray]:
    """Returns the test accuracies in percent, `[seeds, E]`, at DEF-A's best rate."""
    best = found["DEF-A"].best
    return {name: 100 * found[name].curves.test_accuracy[best] for name in SAME_RATES}


def fluctuation(accuracy: np.ndarray) -> np.ndarray:
    """Returns the mean change between evaluations in the second half, by seed."""
    return np.abs(np.diff(accuracy[:, accuracy.shape[1] // 2 :])).mean(1)


def _table(bench: Bench, found: dict[int, Results], steps: int) -> report.Table:
    rows = []
    for ratio, of_ratio in found.items():
        alike = {
            name: [report.spread(x[:, EARLY - 1], 1), report.spread(fluctuation(x), 2)]
            for name, x in at_rate_of_def_a(of_ratio).items()
        }
        rows += [
            (
                str(ratio) if name == DENSE else "",
                name,
                report.spread(100 * result.at_best("test_accuracy")[:, -1], 1),
                report.rate(result.rates, result.best),
                *alike.get(name, ["", ""]),
            )
            for name, result in of_ratio.items()
        ]
    return report.Table(
        "Test accuracy in percent",
        (
            *("ratio", "algorithm", f"after {steps:,} steps", "best rate"),
            *(f"after {EARLY * EVERY} steps", "fluctuation"),
        ),
        rows,
        [
            f"{WORKERS} workers train {NETWORK} on {DATA}, which they divide at "
            f"random, with {BATCH} images per worker and step, and a momentum of 0.9. "
            "The best rate, of five doublings, has the lowest train loss. In the last "
            "two columns, all algorithms have DEF-A's best rate. The fluctuation is "
            f"the mean absolute change of the accuracy in {EVERY} steps, in the second "
            f"half of the run. {bench.spread_note}"
        ],
    )


def _figure(found: dict[int, Results]) -> Figure:
    figure = plt.figure(figsize=(9, 3.6), layout="constrained")
    axes = figure.subplots(1, len(found), sharey=True, squeeze=False)[0]
    for ax, (ratio, of_ratio) in zip(axes, found.items(), strict=True):
        steps, alike = of_ratio[DENSE].curves.iteration, at_rate_of_def_a(of_ratio)
        for name in SAME_RATES:
            report.plot_seeds(ax, steps, 100 - alike[name], name, styles.STYLES[name])
        rate = RATES[of_ratio["DEF-A"].best]
        ax.set(xscale="log", yscale="log", xlabel="steps")
        ax.set_title(f"ratio {ratio}, rate {rate:g}", fontsize=10)
        ax.set_yticks([3, 5, 10, 20, 50], minor=False)
        ax.tick_params(which="minor", labelleft=False)
        for axis in ax.xaxis, ax.yaxis:
            axis.set_major_formatter("{x:g}")
    axes[0].set_ylabel("test error %")
    axes[0].legend(fontsize=8)
    return figure
