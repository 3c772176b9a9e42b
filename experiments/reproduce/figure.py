"""The table and the figure of an experiment, with the published values beside ours."""

import math
from collections.abc import Mapping, Sequence

import numpy as np
from matplotlib.figure import Figure

from experiments import report, styles
from experiments.reproduce.experiment import Experiment
from experiments.reproduce.train import Curve
from experiments.text_table import Table

# The curves of all seeds, by method and learning rate.
Results = Mapping[str, Mapping[float, Sequence[Curve]]]
DECIMALS = {"train loss": 3, "test accuracy": 1, "seconds": 0}
LABELS = {"test accuracy": "test accuracy %"}


def best_rate(by_rate: Mapping[float, Sequence[Curve]]) -> float:
    """Returns the learning rate with the lowest final train loss."""

    def loss(rate: float) -> float:
        mean = float(np.mean([curve[-1]["train loss"] for curve in by_rate[rate]]))
        return math.inf if math.isnan(mean) else mean

    return min(by_rate, key=loss)


def table(experiment: Experiment, results: Results, method_note: str) -> Table:
    """Returns the final values at each method's best learning rate."""
    rows = []
    for name, by_rate in results.items():
        rate = best_rate(by_rate)
        rates = list(by_rate)
        row = {"method": name, "learning rate": report.rate(rates, rates.index(rate))}
        finals = [curve[-1] for curve in by_rate[rate]]
        published = experiment.methods[name].published
        for key, decimals in DECIMALS.items():
            if key in finals[0]:
                row[LABELS.get(key, key)] = _cell([x[key] for x in finals], decimals)
                value = f"{published[key]:g}" if key in published else ""
                row[f"published {key.split()[-1]}"] = value.replace("inf", "diverges")
        rows.append(row)
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    cells = [[row[column] for column in columns] for row in rows]
    guesses = " ".join(
        ["How this differs from the published experiment:", *experiment.guesses]
    )
    departures = [
        f'"{name}" is our variant of the published algorithm: {how}.'
        for name in results
        if (how := experiment.methods[name].departure)
    ]
    return Table(experiment.title, columns, cells, [method_note, guesses, *departures])


def _cell(values: Sequence[float], decimals: int) -> str:
    if not np.isfinite(values).all():
        return "diverges"
    spread = f" ± {np.std(values, ddof=1):.{decimals}f}" if len(values) > 1 else ""
    return f"{np.mean(values):.{decimals}f}{spread}"


def draw(experiment: Experiment, results: Results, examples: int) -> Figure:
    """Draws a line for each seed, and a star for each published final value."""
    figure = Figure(figsize=(9, 3.8), layout="constrained")
    width = "" if experiment.width == 1 else f", {experiment.width:g} times as wide"
    figure.suptitle(experiment.title + width)
    looks = styles.assign(results)
    epochs_per_step = experiment.batch_size / examples
    end = 1.04 * experiment.steps * epochs_per_step
    for key in "train loss", "test accuracy":
        ax = figure.add_subplot(1, 2, len(figure.axes) + 1)
        ax.set(xlabel="epochs", ylabel=LABELS.get(key, key))
        ax.grid(alpha=0.3)
        for name, by_rate in results.items():
            for seed, curve in enumerate(by_rate[best_rate(by_rate)]):
                epochs = [point["step"] * epochs_per_step for point in curve]
                values, label = [point[key] for point in curve], None if seed else name
                ax.plot(epochs, values, label=label, **looks[name].matplotlib())
            published = experiment.methods[name].published.get(key, math.nan)
            ax.plot(end, published, "*", color=looks[name].color, markersize=11)
    if any(experiment.methods[name].published for name in results):
        figure.axes[0].plot([], [], "*", color="0.5", label="published, full run")
    entries = figure.axes[0].get_legend_handles_labels()
    figure.legend(*entries, loc="outside lower center", ncols=6, frameon=False)
    return figure
