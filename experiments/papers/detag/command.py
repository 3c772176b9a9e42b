"""The experiments of "Optimal Complexity in Decentralized Training" (ICML 2021).

One figure varies how much the data of the workers differ, by shuffling a fraction of
the label-sorted examples. The other varies the sparsity of the network, with lazier
rings. The number of rounds per phase of DeTAG is tuned like a learning rate.
"""

import dataclasses
from collections.abc import Sequence

import matplotlib.pyplot as plt

import decentral_jax as dj
from experiments import catalog, figures, report, settings
from experiments.errors import from_options
from experiments.training import results, resuming


@dataclasses.dataclass
class DeTAG(settings.ComparisonOptions):
    """Compares DeTAG with D-PSGD, D2, and DSGT on shuffled data and sparser rings."""

    fractions: tuple[float, ...] = (0.0, 50.0, 100.0)
    """Percentages of shuffled examples, at the first kappa."""
    kappas: tuple[float, ...] = (0.05, 1.0, 0.1, 0.01)
    """Sparsities of the ring with weights (1/4, 1/2, 1/4), at the first fraction."""
    rounds: tuple[int, ...] = (1, 2, 4, 8, 16)
    """DeTAG's rounds per phase to tune over; results show the best."""
    # On digits, D2 exchanges about as long as it computes.
    network: settings.Network = dataclasses.field(
        default_factory=lambda: settings.Network(slow=1.0, bandwidth_mbit=16.0)
    )
    """Machines and links that determine the simulated seconds."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        settings.check_positive(self, "rounds")
        # Half of the steps of DSGT and DeTAG send as much as all steps of the others.
        settings.check_at_least(self, 2, "evaluations")
        self.network.check()


def run(options: DeTAG, output: report.Output) -> None:
    """Trains, prints tables, and writes `fractions.png`, `kappas.png`, and CSVs."""
    figures = {
        "fractions": [(options.kappas[0], f) for f in options.fractions],
        "kappas": [(kappa, options.fractions[0]) for kappa in options.kappas],
    }
    # The figures share a cell, which is trained only once.
    done, shown = {}, {}
    for figure_name, cells in figures.items():
        for cell in cells:
            if cell not in done:
                done[cell] = _run(options, *cell, output)
                shown[cell], _ = _tuned(options, done[cell])
        rows = [
            row
            for kappa, fraction in cells
            for row in results.rows(
                shown[kappa, fraction], kappa=kappa, shuffled=fraction
            )
        ]
        output.csv(figure_name, rows)
        figure = plt.figure(figsize=(3.4 * len(cells), 3.6), layout="constrained")
        axes = figure.subplots(1, len(cells), sharey=True, squeeze=False)[0]
        for ax, (kappa, fraction) in zip(axes, cells, strict=True):
            report.plot_curves(ax, shown[kappa, fraction], "iterations", "train_loss")
            ax.set_title(f"kappa {kappa:g}, {fraction:g}% shuffled", fontsize=9)
        axes[0].legend(fontsize=8)
        output.figure(figure_name, figure)
    for name, title, spent in (
        ("summary", options.dataset, "iterations"),
        ("equal_bytes", f"{options.dataset}, equal bytes", "megabytes"),
        ("equal_seconds", f"{options.dataset}, equal seconds", "seconds"),
    ):
        tuned = {}
        for (kappa, fraction), found in done.items():
            kept, rounds = _tuned(options, _at_equal(spent, found))
            tuned[f"{fraction:g}% shuffled, kappa {kappa:g}, R = {rounds}"] = kept
        output.table(name, report.summary(tuned, title))
    output.html("detag")


def _run(
    options: DeTAG, kappa: float, fraction: float, output: report.Output
) -> list[results.Result]:
    """Trains in one cell; the last results are those of DeTAG, by number of rounds."""
    topology = _topology(options, kappa)
    entries, phases = {}, {}
    for rounds in options.rounds:
        entries |= catalog.decentralized(topology, rounds)
        phases[f"DeTAG, R = {rounds}"] = entries.pop("DeTAG")
    found = results.run_all(
        entries | phases,
        options.setting(fraction),
        output.progress,
        f"kappa {kappa:g}, {fraction:g}%",
        resuming.memory(options),
        options.network,
    )
    title = f"{topology.name}, {fraction:g}% shuffled"
    name = f"kappa_{kappa:g}_shuffled_{fraction:g}"
    output.table(name, report.comparison(found, title))
    output.chart(figures.chart(_tuned(options, found)[0], title))
    return found


def _tuned(
    options: DeTAG, found: Sequence[results.Result]
) -> tuple[list[results.Result], str]:
    """Keeps DeTAG's best number of rounds, and returns it, with a star if largest."""
    count = len(options.rounds)
    others, phases = found[:-count], found[-count:]
    best = results.lowest([result.loss for result in phases])
    kept = [*others, phases[best]._replace(name="DeTAG")]
    rounds = options.rounds[best]
    return kept, f"{rounds}{'*' * (rounds == max(options.rounds) > 1)}"


def _at_equal(spent: str, found: Sequence[results.Result]) -> list[results.Result]:
    """Cuts the curves off where the algorithm ends that has spent the least."""
    curves = [report.quantity(result, spent) for result in found]
    least = min(curve[-1] for curve in curves) * (1 + 1e-6)
    return [
        result.until(curve <= least)
        for result, curve in zip(found, curves, strict=True)
    ]


def _topology(options: DeTAG, kappa: float) -> dj.topology.Topology:
    ring = dj.topology.ring(options.workers).lazy(0.75)
    with from_options(kappa="kappas"):
        return ring if kappa == 1 else ring.lazy(kappa)
