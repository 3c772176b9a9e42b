"""Reports of the experiments: tables, curves, and numbers as files."""

import re
import shlex
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt
import numpy as np
from rich.console import Console

from decentral_jax._core.bounded_json import check_size
from decentral_jax._core.text_files import csv_line, csv_rows, without_apostrophe
from experiments import html_report, styles
from experiments.errors import UsageError
from experiments.limits import MAX_RESULT_BYTES, read_result, within_limit
from experiments.progress import Progress
from experiments.text_table import Table, show
from experiments.training import resuming
from experiments.training.provenance import provenance
from experiments.training.results import Result, deviation

# Labels of the quantities on the horizontal axes.
AGAINST = {
    "iterations": "iterations (gradients per worker)",
    "megabytes": "megabytes sent per worker",
    "seconds": "simulated seconds",
}
# A mean over runs of which one has such a loss says nothing.
DIVERGED = 1e6


class Output:
    """The output of an experiment: the terminal, and the files of a folder.

    Every file records the command, options, and code that created it.

    Args:
      options: Options of the experiment, a dataclass with the folder `out`.

    Attributes:
      last_words: What to print at the very end, if anything.
    """

    def __init__(self, options: Any):
        # Names of folders and algorithms may have brackets.
        self.console = Console(markup=False, emoji=False)
        self.progress = Progress(self.console)
        self.folder = Path(options.out)
        self.origin = provenance(options)
        self.last_words = ""
        self._options, self._begin = options, time.perf_counter()
        self._written: list[str] = []
        self._charts: list[html_report.Chart] = []
        self._tables: list[Table] = []

    def table(self, name: str, table: Table) -> None:
        """Prints a table and writes it as `name.md`."""
        show(self.console, table)
        origin = self.origin | {"seconds": f"{self._seconds():.0f}"}
        self._path(name, ".md").write_text(
            f"{table.markdown()}\n<!--\n{described(origin)}\n-->\n", encoding="utf-8"
        )
        self._tables.append(table)

    def figure(self, name: str, figure: Any) -> None:
        """Writes a figure as `name.png` and closes it."""
        metadata = {"Description": described(without_paths(self.origin))}
        figure.savefig(self._path(name, ".png"), dpi=150, metadata=metadata)
        plt.close(figure)

    def chart(self, chart: html_report.Chart) -> None:
        """Adds an interactive chart to the HTML report."""
        self._charts.append(chart)

    def html(self, name: str) -> None:
        """Writes all tables and charts so far as one HTML file, `name.html`."""
        origin = self.origin | {"seconds": f"{self._seconds():.0f}"}
        text = html_report.page(name, self._charts, self._tables, self._options, origin)
        self._path(name, ".html").write_text(text, encoding="utf-8")

    def csv(self, name: str, rows: Iterable[dict[str, Any]]) -> None:
        """Writes dictionaries with the same keys to `name.csv`.

        Lines that begin with "#" record how the file was created. To skip these lines,
        pass `comment="#"` to `pandas.read_csv`. Text that a spreadsheet would compute
        as a formula has an apostrophe before it.
        """
        rows = list(rows)
        columns = list(rows[0])
        lines = [_comment(line) for line in described(self.origin).splitlines()]
        lines.append(csv_line(columns))
        for row in rows:
            if unknown := row.keys() - rows[0].keys():
                raise ValueError(f"the first row lacks the columns {sorted(unknown)}.")
            lines.append(csv_line(row.get(column) for column in columns))
        content, path = "".join(lines).encode(), self._path(name, ".csv")
        with within_limit(path, "run a smaller experiment"):
            check_size(len(content), MAX_RESULT_BYTES)
        path.write_bytes(content)

    def close(self) -> None:
        """Prints the names of the written files."""
        files = ", ".join(self._written)
        self.console.print(f"Wrote {files} to {self.folder}.", soft_wrap=True)
        if self.last_words:
            self.console.print(self.last_words, highlight=False, soft_wrap=True)

    def _seconds(self) -> float:
        """Returns the seconds of computing, including interrupted runs if resumed."""
        if hasattr(self._options, "resume"):
            return resuming.memory(self._options).seconds()
        return time.perf_counter() - self._begin

    def _path(self, name: str, suffix: str) -> Path:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._written.append(name + suffix)
        return self.folder / (name + suffix)


def described(origin: Mapping[str, str]) -> str:
    """Formats the origin of a result, one line per entry."""
    return "\n".join(f"{name}: {text}" for name, text in origin.items())


def without_paths(origin: Mapping[str, str]) -> dict[str, str]:
    """Replaces the absolute paths in the origin of a result with "PATH".

    Pictures get published, and whoever looks at one does not see its metadata.
    """
    words = shlex.split(origin["command"])
    command = shlex.join(re.sub(r"(^|=)/.*", r"\1PATH", word) for word in words)
    options = re.sub(r"""Path\((['"])/.*?\1\)""", "Path('PATH')", origin["options"])
    return {**origin, "command": command, "options": options}


def _comment(line: str) -> str:
    """Returns a comment of a CSV file, which spreadsheets split into cells, too."""
    return "# " + re.sub(r'([,;\t])(?=[ "]*[=+\-@])', r"\1'", line) + "\n"


def read_csv(path: Path) -> list[dict[str, str]]:
    """Reads the rows that `Output.csv` wrote."""
    lines = (line for line in read_result(path).splitlines() if line[:1] != "#")
    rows = ([*map(without_apostrophe, row)] for row in csv_rows(lines) if row)
    try:
        columns = next(rows, [])
        return [dict(zip(columns, row, strict=False)) for row in rows]
    except ValueError as error:
        raise UsageError(
            f"{path} cannot be used, because {error}: run the experiment again."
        ) from error


def spread(values: np.ndarray, digits: int) -> str:
    """Formats the mean and, for several values, the standard deviation."""
    if not np.all(np.abs(values) < DIVERGED):
        return "diverged"
    shown = f"{np.mean(values):.{digits}f}"
    if np.size(values) < 2:
        return shown
    return f"{shown} ± {deviation(np.ravel(values)):.{digits}f}"


def short(value: float) -> str:
    """Formats a number with three digits: 1,640 instead of 1.64e+03."""
    return f"{float(f'{value:.3g}'):,g}"


def rate(rates: Sequence[float], best: int) -> str:
    """Formats the best learning rate, with a star if it is at an edge of the grid."""
    ends = min(rates), max(rates)
    return f"{rates[best]:g}" + ("*" if len(rates) > 1 and rates[best] in ends else "")


def comparison(results: Sequence[Result], title: str) -> Table:
    """Tabulates final results, as mean and standard deviation over seeds."""
    several = "shown as the mean and standard deviation over seeds"
    shown = several if results[0].num_seeds > 1 else "from one seed"
    return Table(
        title,
        (
            *("algorithm", "accuracy %", "train loss"),
            *("MB sent", "simulated s", "best rate"),
        ),
        [
            (
                result.name,
                spread(100 * result.at_best("test_accuracy")[:, -1], 1),
                spread(result.at_best("train_loss")[:, -1], 3),
                f"{result.megabytes[-1]:.2f}",
                short(result.seconds[-1]),
                rate(result.rates, result.best),
            )
            for result in results
        ],
        [
            "The test accuracy and the train loss are those of the model that "
            "`dj.eval_params` returns, which is usually the mean of the workers' "
            f"models. They are {shown}. The megabytes are those sent by each worker."
        ],
    )


def summary(settings: Mapping[str, Sequence[Result]], title: str) -> Table:
    """Tabulates algorithms against settings, with the longer list as rows."""
    names = [result.name for result in next(iter(settings.values()))]
    several = (
        "The accuracy and the loss are means over seeds, and ± gives the standard "
        "deviation."
    )
    note = several if next(iter(settings.values()))[0].num_seeds > 1 else "One seed."
    cells = np.array(
        [[_accuracy_and_loss(r) for r in results] for results in settings.values()]
    )
    rows, columns, corner = list(settings), names, ""
    if len(rows) <= len(columns):
        rows, columns, corner, cells = columns, rows, "algorithm", cells.T
    return Table(
        f"Test accuracy and train loss ({title})",
        (corner, *columns),
        [(row, *of_row) for row, of_row in zip(rows, cells, strict=True)],
        [
            "Each cell shows the test accuracy in percent, the train loss, and in "
            f"parentheses the best learning rate. {note}"
        ],
    )


def _accuracy_and_loss(result: Result) -> str:
    """Formats the final accuracy, the final train loss, and the best rate."""
    accuracy = spread(100 * result.at_best("test_accuracy")[:, -1], 1)
    loss = result.at_best("train_loss")[:, -1].mean()
    return f"{accuracy}, {loss:.3f} ({rate(result.rates, result.best)})"


def quantity(result: Result, against: str) -> np.ndarray:
    """Returns a quantity for the horizontal axis, a key of `AGAINST`, shape `[E]`."""
    if against == "iterations":
        return result.curves.iteration
    return {"megabytes": result.megabytes, "seconds": result.seconds}[against]


def plot_curves(ax: Any, results: Sequence[Result], against: str, name: str) -> None:
    """Plots the mean curves at the best rate, with one standard deviation as a band.

    Args:
      ax: The matplotlib axes.
      results: Results of the algorithms, one curve per result.
      against: Quantity on the horizontal axis, a key of `AGAINST`.
      name: Measurement to plot, a field of `Curves`.
    """
    looks = styles.assign(result.name for result in results)
    for index, result in enumerate(results):
        x, y = quantity(result, against), result.at_best(name)
        style = looks[result.name].matplotlib()
        # About eight markers per curve, not at the same places on all curves.
        every = max(1, len(x) // 8)
        marks = (index % every, every)
        ax.plot(x, y.mean(0), label=result.name, markevery=marks, **style)
        # Clip the band at the lowest seed, so that it stays positive on a log axis.
        low = np.maximum(y.mean(0) - deviation(y), y.min(0))
        high = y.mean(0) + deviation(y)
        ax.fill_between(x, low, high, alpha=0.15, lw=0, color=style["color"])
    if against == "megabytes":
        ax.set_xscale("log")
    ax.set_xlabel(AGAINST[against])
    ax.set_ylabel(name.replace("_", " "))
    if name == "train_loss":
        ax.set_yscale("log")
    ax.grid(alpha=0.25)


def plot_seeds(ax: Any, x: Any, y: np.ndarray, label: str, style: styles.Style) -> None:
    """Plots the mean over seeds, `[seeds, E]`, and the range from lowest to highest."""
    every = max(1, y.shape[1] // 8)
    ax.plot(x, y.mean(0), label=label, markevery=every, **style.matplotlib())
    ax.fill_between(x, y.min(0), y.max(0), color=style.color, alpha=0.15, lw=0)
    ax.grid(alpha=0.25)


def count_on_log_axes(ax: Any, workers: Sequence[int]) -> None:
    """Gives a plot of speed-ups logarithmic axes, labeled with plain numbers."""
    ax.set_xscale("log", base=2)
    ax.set_yscale("log", base=2)
    ax.set_xticks(workers)
    for axis in ax.xaxis, ax.yaxis:
        axis.set_major_formatter("{x:g}")
