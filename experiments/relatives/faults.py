"""Training with missing workers: in every round, random workers do not exchange.

D-PSGD, DeTAG, and CHOCO-SGD train on a ring of workers whose data differ. Missing
workers continue to compute, and their neighbors correct the mixing weights. The
experiment measures how much worse the results become.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax.numpy as jnp
import matplotlib.pyplot as plt
import optax

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments import catalog, figures, report, settings, styles
from experiments.catalog import Entry
from experiments.errors import UsageError, from_options
from experiments.training import loop, results, resuming


@dataclasses.dataclass
class Faults(settings.ComparisonOptions):
    """Compares D-PSGD, DeTAG, and CHOCO-SGD with workers missing in every round."""

    missing: tuple[int, ...] = (0, 2, 4)
    """Numbers of missing workers, which are chosen at random in every round."""
    ratio: float = 8.0
    """Compression ratio of CHOCO-SGD: number of entries in a leaf per entry sent."""
    consensus_rates: tuple[float, ...] = (0.05, 0.1, 0.2, 0.5, 1.0)
    """Step sizes of CHOCO-SGD toward the neighbors to tune over, for each number."""
    shuffled: float = 25.0
    """Percentage of the label-sorted examples to shuffle."""
    workers: int = 16
    """Number of workers on the ring."""
    iterations: int = 2000
    """Number of gradients per worker."""
    rates: tuple[float, ...] = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8, 1.6)
    """Learning rates to tune over; results show the best rate of each algorithm."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        settings.check_positive(self, "consensus_rates")
        inside = [0 <= missing < self.workers for missing in self.missing]
        if not inside or not all(inside):
            raise UsageError(
                f"missing={self.missing} must be at least 0 and less than "
                f"workers={self.workers}."
            )


def run(options: Faults, output: report.Output) -> dict[int, list[results.Result]]:
    """Prints one table per number of missing workers; writes a figure and a `.csv`.

    Returns:
      The results for each number of missing workers.
    """
    setting = options.setting(options.shuffled)
    ring = dj.topology.ring(options.workers)
    with from_options():
        top = dj.compression.top_k(options.ratio)
    algorithms: dict[str, Callable] = {
        "D-PSGD": lambda rate: dj.d_psgd(rate, ring),
        "DeTAG": lambda rate: dj.detag(
            rate, ring, as_published=True, rounds=catalog.phase_length(ring)
        ),
    }
    for consensus in options.consensus_rates:
        algorithms[f"CHOCO-SGD, {consensus:g}"] = functools.partial(
            dj.choco_sgd, topology=ring, compressor=top, consensus_rate=consensus
        )
    runs = {}
    for missing in options.missing:
        entries = {
            name: Entry(lambda rate, make=make, m=missing: without(make(rate), m))
            for name, make in algorithms.items()
        }
        runs[missing] = entries, setting
    found, rows = compare_each("missing", runs, options, output)
    for missing, (d_psgd, detag, *choco) in found.items():
        best = choco[results.lowest([result.loss for result in choco])]
        found[missing] = [d_psgd, detag, best._replace(name="CHOCO-SGD")]
    # Summarize all numbers of missing workers in one table and one figure.
    cells = {f"{missing} missing": of_these for missing, of_these in found.items()}
    title = f"{options.dataset}, {counted(options.workers, 'worker')}"
    output.table("summary", report.summary(cells, title))
    figure = plt.figure(figsize=(12, 3.6), layout="constrained")
    names = [result.name for result in next(iter(found.values()))]
    axes = figure.subplots(1, len(names), sharey=True)
    looks = styles.assign(cells)
    for i, (ax, name) in enumerate(zip(axes, names, strict=True)):
        for label, of_these in cells.items():
            loss = of_these[i].at_best("train_loss")
            report.plot_seeds(
                ax, of_these[i].curves.iteration, loss, label, looks[label]
            )
        same = [of[i]._replace(name=label) for label, of in cells.items()]
        output.chart(figures.chart(same, name))
        ax.set_title(name, fontsize=9)
        ax.set_xlabel("iterations")
        ax.set_yscale("log")
    axes[0].set_ylabel("train loss")
    axes[-1].legend(fontsize=8)
    figure.suptitle(
        f"{options.dataset}, {counted(options.workers, 'worker')} on a ring, "
        f"{counted(options.seeds, 'seed')}; missing at random in every round",
        fontsize=9,
    )
    output.figure("faults", figure)
    output.csv("faults", rows)
    output.html("faults")
    return found


def compare_each(
    kind: str,
    runs: Mapping[int, tuple[dict[str, Entry], loop.Setting]],
    options: settings.ComparisonOptions,
    output: report.Output,
) -> tuple[dict[int, list[results.Result]], list[dict[str, Any]]]:
    """Compares algorithms with several numbers of workers that do not cooperate.

    Args:
      kind: What these workers are, such as "missing".
      runs: Algorithms and setting for each number of them.
      options: Options of the command.
      output: Receives one table per number.

    Returns:
      The results for each number, and all of them as rows of a `.csv` file.
    """
    found, rows = {}, []
    for number, (entries, setting) in runs.items():
        title = f"{number} of {options.workers} {kind}"
        found[number] = results.run_all(
            entries, setting, output.progress, title, resuming.memory(options)
        )
        table = report.comparison(found[number], f"{title}, {options.dataset}")
        output.table(f"{kind}_{number}", table)
        rows += results.rows(found[number], **{kind: number})
    return found, rows


def without(
    tx: optax.GradientTransformation, missing: int
) -> optax.GradientTransformationExtraArgs:
    """Wraps an algorithm so that `missing` random workers are missing in each round."""
    tx = optax.with_extra_args_support(tx)

    def init_fn(params):
        return jnp.zeros([], jnp.int32), tx.init(params)

    def update_fn(updates, state, params=None, **extra_args: Any) -> Any:
        count, inner = state
        active = dj.sample_active(count, missing) if missing else None
        updates, inner = tx.update(updates, inner, params, active=active, **extra_args)
        return updates, (count + 1, inner)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
