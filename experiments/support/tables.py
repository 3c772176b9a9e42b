"""Printed tables, in Markdown that can be pasted into the documentation.

They have the format of `experiments.text_table`, but appear row by row.
"""

from collections.abc import Generator, Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import ArrayLike

from experiments.text_table import Table, escaped, markdown_row
from experiments.training import provenance


def machine() -> str:
    """Describes the devices, the processor, and the versions of the packages."""
    return f"{provenance.device()}; {provenance.versions()}"


def print_table(
    title: str,
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    notes: Sequence[str] = (),
) -> None:
    """Prints a table under a line that names the hardware and the package versions.

    Args:
      title: What the table shows, with the settings that its rows share.
      columns: Headings of the columns.
      rows: Cells of each row, which are converted by `str`. The rows of a generator
        appear one by one, so that an interrupted benchmark keeps its first results.
      notes: Sentences below the table.

    Raises:
      ValueError: If a row does not have one cell per column.
    """
    print(f"\n{machine()}\n\n{title}:\n")
    print(*map(markdown_row, [columns, ["---"] * len(columns)]), sep="\n", flush=True)
    printed_rows = []
    try:
        for row in rows:
            cells = [str(cell) for cell in row]
            if len(cells) != len(columns):
                raise ValueError(f"a row needs a cell for each of {columns}: {cells}")
            printed_rows.append(cells)
            print(markdown_row(cells), flush=True)
    finally:
        # A generator may hold processes and network namespaces.
        if isinstance(rows, Generator):
            rows.close()
    if all_notes := Table(title, columns, printed_rows, notes).all_notes:
        print("", *map(escaped, all_notes), sep="\n", flush=True)


def print_times(
    title: str,
    times: Mapping[str, np.ndarray],
    comparisons: Sequence[tuple[str, str]],
    notes: Sequence[str] = (),
) -> None:
    """Prints the times of variants that took turns, and the ratios of some pairs.

    Args:
      title: What was timed.
      times: Milliseconds of each variant in each round, as `timing.in_turn` returns.
      comparisons: Pairs of a variant and its baseline. Their times are divided round by
        round. A variant has one row for each of its baselines.
      notes: Sentences below the table.
    """
    rows = []
    for name, milliseconds in times.items():
        time = median_and_range(milliseconds, 3)
        baselines = [baseline for variant, baseline in comparisons if variant == name]
        for baseline in baselines:
            ratio = median_and_quartiles(milliseconds / times[baseline], 3)
            rows.append([name, time, baseline, ratio])
        if not baselines:
            rows.append([name, time, "", ""])
    columns = "variant", "ms: median (range)", "baseline", "ratio: median (quartiles)"
    print_table(title, columns, rows, notes)


def median_and_range(values: ArrayLike, decimals: int) -> str:
    """Formats values as "median (smallest to largest)"."""
    return _median_and_interval(values, 0.0, decimals)


def median_and_quartiles(values: ArrayLike, decimals: int) -> str:
    """Formats values as "median (lower quartile to upper quartile)"."""
    return _median_and_interval(values, 0.25, decimals)


def _median_and_interval(values: ArrayLike, tail: float, decimals: int) -> str:
    low, median, high = np.quantile(np.asarray(values, float), [tail, 0.5, 1 - tail])
    return f"{median:.{decimals}f} ({low:.{decimals}f} to {high:.{decimals}f})"
