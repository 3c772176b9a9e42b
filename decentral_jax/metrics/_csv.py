"""The logger for CSV files, which it also continues as spreadsheets have saved them."""

import io
import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from decentral_jax._core.text_files import (
    as_text,
    csv_line,
    csv_rows,
    find_header,
    read_numbers,
)
from decentral_jax.metrics._files import RowFile

logger = logging.getLogger(__package__)


class _Line(NamedTuple):
    """A row of a table. Within quotes, its text may have further line breaks."""

    text: str  # as in the file, with its line end
    cells: list[str]


class CSV(RowFile):
    """Writes comma-separated values: a header, and one row per call of `log`.

    The columns are `step`, and the metrics in the order in which they first appear. If
    a call omits a metric, its cell stays empty. If it brings a new one, each line gets
    one more cell.

    `path` and `start` are as in `JSONLines`. A file that is continued keeps its
    columns, its separator, and any lines above its header. A name that a spreadsheet
    could read as a formula gets an apostrophe before it. :doc:`/training` has the
    details, and says what happens to a row that a crash has cut off.

    Example:
      >>> import tempfile, decentral_jax as dj
      >>> from pathlib import Path
      >>> path = tempfile.mkdtemp() + "/metrics.csv"
      >>> with dj.metrics.CSV(path) as logger:
      ...     logger.log(10, {"loss": 0.5, "accuracy": 0.8})
      ...     logger.log(20, {"loss": 0.3})
      >>> print(Path(path).read_text(), end="")
      step,loss,accuracy
      10,0.5,0.8
      20,0.3,
    """

    _separator = ","
    _decimal_mark = "."
    _header_start = 0  # the number of characters above the header
    _width = 0  # number of columns
    _columns: Mapping[str, int] = {}  # their places, by the cells of the header
    # In a file that continues, also by what is left of a name after an editor.
    _edited_columns: Mapping[str, int] = {}
    _lower_case = False  # whether an editor has changed the case of all names

    def _kept(self, text: str) -> str:
        if "step".startswith(text):
            return ""  # a crash left a part of the header
        start, separator = find_header(text, "step")
        header, *rows = _lines(text[start:], separator)
        place = [name.lower() for name in header.cells].index("step")
        is_cut_off = not text.endswith(("\r", "\n"))
        if rows and is_cut_off and len(rows[-1].cells) < len(header.cells):
            rows.pop()
        mark, plain = read_numbers({cell for row in rows for cell in row.cells})
        rows = [
            row
            for row in rows
            if not any(row.cells) or _step(row, place, plain) < self._lowest
        ]
        above = text[:start]
        if not above.strip("\ufeff\r\n") and not any(any(row.cells) for row in rows):
            return ""  # The next call of `log` chooses the columns.
        if rows and any(rows[-1].cells) and not rows[-1].text.endswith(("\r", "\n")):
            # An editor has removed the last line end, or a crash a part of the number.
            logger.warning(
                "%s has no line break after the row of step %s: check that %r is "
                "complete.",
                self._path,
                rows[-1].cells[place],
                rows[-1].cells[-1],
            )

        self._header_start = start
        self._separator = separator
        self._decimal_mark = mark
        self._width = max(len(line.cells) for line in (header, *rows))
        self._lower_case = header.cells[place] != "step"
        self._edited_columns = {self._edited(x): i for i, x in enumerate(header.cells)}
        # The names of metrics may begin or end with spaces.
        written = next(csv_rows([header.text], delimiter=separator))
        if len(written) == len(header.cells):
            self._columns = {cell: i for i, cell in enumerate(_header_cells(written))}
        return above + "".join(line.text for line in (header, *rows))

    def _edited(self, name: str) -> str:
        """Returns a name without what editors and spreadsheets add or remove."""
        name = " ".join(name.lstrip("'").split())
        return name.lower() if self._lower_case else name

    def _line(self, cells: Iterable[str]) -> str:
        return csv_line(cells, self._separator).removesuffix("\n") + self._line_end

    def _numbers(self, values: Iterable[float | None]) -> str:
        cells = ["" if value is None else str(value) for value in values]
        if self._decimal_mark == ",":
            cells = [cell.replace(".", ",") for cell in cells]
        quoted = (f'"{x}"' if self._separator in x else x for x in cells)
        return self._separator.join(quoted) + self._line_end

    def _row(self, row: dict[str, float]) -> str:
        if not self._width:
            names = [*map(str, row)]
            cells = _header_cells(names)
            header = self._line(cells)  # first, because it may refuse a name
            self._columns = self._with_columns(cells, names)
            self._width = len(cells)
            return header + self._numbers(row.values())
        values: dict[int, float] = {}
        new: dict[str, float] = {}
        for key, value in row.items():
            name = str(key)
            place = _column(name, self._columns)
            if place is None:
                place = self._edited_columns.get(self._edited(name))
            if place in values:
                raise _shared_column(name)
            if place is None:
                new[name] = value
            else:
                values[place] = value
        known = [values.get(place) for place in range(self._width)]
        if new:
            self._add_columns([*new])
        return self._numbers([*known, *new.values()])

    def _with_columns(self, cells: list[str], names: list[str]) -> dict[str, int]:
        """Returns the places of all columns, with further cells for these names."""
        added = {cell: place for place, cell in enumerate(cells, start=self._width)}
        columns = {**self._columns, **added}
        for place, name in enumerate(names, start=self._width):
            if _column(name, columns) != place:
                raise _shared_column(name)
        return columns

    def _add_columns(self, names: list[str]) -> None:
        """Appends names to the header, and empty cells to the rows."""
        assert self._file
        self._file.flush()  # raises if the logger is closed
        if not self._real_path.is_file():
            raise ValueError(
                f"{self._path} is not a regular file, so it cannot gain a column for "
                f"{names[0]!r}: log all metrics in the first call, or use JSONLines."
            )
        cells = _header_cells(names)
        columns = self._with_columns(cells, names)
        width = self._width + len(cells)

        def padded(line: _Line, num_cells: int) -> str:
            padding = self._separator * (num_cells - len(line.cells))
            return line.text.rstrip("\r\n") + padding

        text = self._read()
        header, *rows = _lines(text[self._header_start :], self._separator)
        lines = [padded(header, self._width + 1) + self._line(cells)]
        for row in rows:
            lines.append(padded(row, width) + self._line_end if row.cells else row.text)
        self._replace(text[: self._header_start] + "".join(lines))
        self._columns = columns
        self._width = width


def _lines(table: str, separator: str) -> Iterator[_Line]:
    """Yields the rows of a table, whose texts add up to it."""
    file = io.StringIO(table, newline="")
    start = 0
    # Quotes count only at the beginning of a cell.
    for cells in csv_rows(file, delimiter=separator, skipinitialspace=True):
        yield _Line(table[start : file.tell()], [cell.strip() for cell in cells])
        start = file.tell()


def _step(row: _Line, place: int, plain: Mapping[str, str]) -> int:
    try:
        return int(float(plain.get(row.cells[place], row.cells[place])))
    except (ValueError, OverflowError, IndexError) as error:
        raise ValueError(f"the row {row.text.strip()[:40]!r} has no step") from error


def _shared_column(name: str) -> ValueError:
    return ValueError(
        f"each metric needs a column of its own, but {name!r} would share one with "
        "another metric: rename it, or use JSONLines."
    )


def _header_cells(names: list[str]) -> list[str]:
    """Returns the cells of a header. Those of `=a` and `'=a` differ."""
    taken = {name for name in names if as_text(name) == name}
    return [_spare_cell(x) if as_text(x) in taken else as_text(x) for x in names]


def _spare_cell(name: str) -> str:
    """Returns the cell of a formula whose usual cell is another metric's name."""
    return name if as_text(name) == name else f"{as_text(name)} (apostrophe added)"


def _column(name: str, columns: Mapping[str, int]) -> int | None:
    """Returns the place of a metric, given the places of the header's cells."""
    return columns.get(_spare_cell(name), columns.get(as_text(name)))
