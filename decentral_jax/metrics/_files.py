"""The logger interface, and log files."""

import contextlib
import csv
import io
import locale
import logging
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, Self

import jax

from decentral_jax._core import bounded_json
from decentral_jax._core.bounded_json import GIB, MIB, LimitError
from decentral_jax._core.checks import check_step
from decentral_jax._core.text_files import as_text, csv_line, decode, read_table

logger = logging.getLogger(__package__)

MAX_FILE_BYTES = 16 * GIB
MAX_ROW_BYTES = 64 * MIB  # of JSON


class Logger(Protocol):
    """The interface of all loggers.

    To write your own logger, define `log` in a subclass. Also define `close` if the
    logger has anything to release. A logger is a context manager, and closes itself at
    the end of a `with` block.

    Example:
      >>> import decentral_jax as dj
      >>> class Printer(dj.metrics.Logger):
      ...     def log(self, step, metrics):
      ...         print(step, metrics)
      >>> with Printer() as logger:
      ...     logger.log(10, {"loss": 0.5})
      10 {'loss': 0.5}
    """

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        """Writes the metrics of one step.

        `metrics` maps names to numbers, as in `{"loss": 0.5}`. To get such a dictionary
        from the workers' metrics, call `dj.metrics.summarize`.
        """

    def close(self) -> None:
        """Finishes writing, and releases what the logger holds, such as a file."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def first_step(start: int | None) -> int:
    """Returns the first step of a run that continues after `start`, or begins anew."""
    return 0 if start is None or not check_step("start", start) else start + 1


def floats(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Returns metrics as numbers, or raises a TypeError."""
    numbers = {}
    for name, value in metrics.items():
        try:
            numbers[name] = float(value)
        except (TypeError, ValueError):
            raise TypeError(
                f"metrics must hold numbers, got {value!r} at {name!r}: pass "
                "dj.metrics.summarize(metrics, workers)."
            ) from None
    return numbers


class _RowFile(Logger):
    """A text file with one row per call, which survives crashes and resumes."""

    def __init__(self, path: str | os.PathLike, start: int | None = None):
        self._path = Path(path).expanduser()
        # A link stays, and the program may change its working directory.
        self._real_path = self._path.resolve()
        # The lowest step that is accepted next.
        self._lowest = first_step(start)
        self._file = None
        if jax.process_index() != 0:
            return
        self._size = self._path.stat().st_size if self._path.exists() else 0
        if self._size and start is None:
            raise FileExistsError(
                f"{self._path} exists: to continue it after a restored checkpoint, "
                "pass its step as start, or start=0 to write the file anew; to keep "
                "it, pass another path."
            )
        if self._size:
            try:
                content = bounded_json.read_bytes(self._path, MAX_FILE_BYTES)
                # A power failure may have left zeros at the end.
                kept = self._kept(_decode(content).rstrip("\0")).encode()
            except LimitError as error:
                raise ValueError(
                    f"{self._path} cannot be continued, because {error}: pass another "
                    "path."
                ) from error
            except ValueError as error:
                raise ValueError(
                    f"{self._path} does not hold rows of {type(self).__name__}, "
                    f"because {error}: correct the file, or pass another path."
                ) from error
            if kept != content:
                self._replace_content(kept)
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._file = self._path.open("a", newline="", encoding="utf-8")

    def _replace_content(self, content: bytes) -> None:
        # Renaming is atomic: a crash loses nothing.
        partial = self._real_path.with_name(self._real_path.name + ".partial")
        with partial.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(self._real_path)
        self._size = len(content)

    def _kept(self, text: str) -> str:
        """Returns only complete rows of steps below `_lowest`, or raises ValueError."""
        raise NotImplementedError

    def _row(self, row: dict[str, float]) -> str:
        raise NotImplementedError

    def log(self, step: int, metrics: Mapping[str, float]) -> None:
        """Writes a row, and hands it to the operating system.

        Raises:
          ValueError: If the step is below that of an earlier row, a metric with the
            name "step" has another value, the file is closed, or it would become too
            large to be continued.
        """
        step = check_step("step", step)
        if step < self._lowest:
            raise ValueError(
                f"step must be at least {self._lowest}, got {step}: rows are in the "
                "order of steps. To continue a file, pass the step of the restored "
                "checkpoint as start."
            )
        numbers = floats(metrics)
        if numbers.pop("step", step) != step:
            raise ValueError(
                'metrics must not hold the name "step" with another value than '
                f"{step}, got {metrics['step']}: rename it, or pass it as the step."
            )
        self._lowest = step
        if self._file is None:
            return
        try:
            row = self._row({"step": step, **numbers})
            size = self._size + len(row.encode())
            bounded_json.check_size(size, MAX_FILE_BYTES)
        except LimitError as error:
            raise ValueError(
                f"{self._path} could not be continued with the row of step {step}, "
                f"because {error}: log fewer metrics, or to another path."
            ) from error
        self._file.write(row)
        self._file.flush()
        self._size = size

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class JSONLines(_RowFile):
    """Writes one JSON object per call of `log`, such as `{"step": 10, "loss": 0.5}`.

    Each row is flushed to the file before `log` returns, so the row is not lost if the
    process is killed. Rows may have different metrics, but their steps must not
    decrease. Infinity and NaN are written as `Infinity` and `NaN`, as Python's `json`
    module writes them.

    Args:
      path: Path of the file. Missing folders are created.
      start: To continue an existing file after a restart, pass the step of the restored
        checkpoint. Rows of later steps are removed, because the run will log them
        again. For example, `start=100` keeps the rows up to step 100, and `log` then
        accepts steps from 101 on. An incomplete last row from a crash is also removed.
        `start=0` is a special case: it removes all rows, and `log` then accepts steps
        from 0 on. With None, the logger raises a `FileExistsError` if the file already
        has content.

    Example:
      >>> import tempfile, decentral_jax as dj
      >>> from pathlib import Path
      >>> path = tempfile.mkdtemp() + "/metrics.jsonl"
      >>> with dj.metrics.JSONLines(path) as logger:
      ...     logger.log(10, {"loss": 0.5})
      ...     logger.log(20, {"loss": 0.3})
      >>> with dj.metrics.JSONLines(path, start=10) as logger:
      ...     logger.log(20, {"loss": 0.25, "accuracy": 0.9})
      >>> print(Path(path).read_text(), end="")
      {"step": 10, "loss": 0.5}
      {"step": 20, "loss": 0.25, "accuracy": 0.9}
    """

    def _kept(self, text: str) -> str:
        kept, lines = [], text.split("\n")
        for number, line in enumerate(lines, start=1):
            if not line.strip():
                continue
            try:
                is_kept = bounded_json.loads(line, MAX_ROW_BYTES)["step"] < self._lowest
            except LimitError as error:
                raise ValueError(f"line {number} cannot be read ({error})") from error
            except (ValueError, LookupError, TypeError) as error:
                begin = '{"step": '
                if number == len(lines) and line[: len(begin)] == begin[: len(line)]:
                    break  # the incomplete row of a crash
                raise ValueError(f"line {number} is {line[:40]!r}") from error
            if is_kept:
                kept.append(f"{line}\n")
        return "".join(kept)

    def _row(self, row: dict[str, float]) -> str:
        return bounded_json.dumps(row, MAX_ROW_BYTES) + "\n"


class CSV(_RowFile):
    """Writes comma-separated values: a header, and one row per call of `log`.

    The columns are `step`, and the metrics in the order in which they first appear. If
    a call omits a metric, its cell stays empty. If it brings a new one, the logger
    writes the file anew, with one more column.

    `path` and `start` are as in `JSONLines`. A file that is continued keeps its
    columns. A name that a spreadsheet could read as a formula gets an apostrophe before
    it. :doc:`/reference/data` has the details, and says what happens to a row that a
    crash has cut off.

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

    _width = 0  # number of columns
    _columns: Mapping[str, int] = {}  # their places, by the cells of the header
    # In a file that continues, also by what is left of a name after an editor.
    _edited_columns: Mapping[str, int] = {}
    _lower_case = False  # whether an editor has changed the case of all names

    def _kept(self, text: str) -> str:
        if "step".startswith(text):
            return ""  # a crash left a part of the header
        header, *rows = read_table(text, "step")
        place = [name.lower() for name in header].index("step")
        header = _with_spaces(header, text)
        if rows and not text.endswith("\n"):
            # An editor has removed the last line end, or a crash a part of the row.
            if len(rows[-1]) < len(header):
                rows.pop()
            elif _step(rows[-1], place) < self._lowest:
                logger.warning(
                    "%s has no line break after the row of step %s: check that %r is "
                    "complete.",
                    self._path,
                    rows[-1][place],
                    rows[-1][-1],
                )
        rows = [row for row in rows if _step(row, place) < self._lowest]
        if not rows:
            return ""
        if header[place] != "step":
            self._lower_case = True
            header = [name.lower() for name in header]
        self._width = len(header)
        cells = _header_cells(header)
        self._columns = {cell: i for i, cell in enumerate(cells)}
        self._edited_columns = {self._edited(name): i for i, name in enumerate(header)}
        return "".join(map(csv_line, [cells, *rows]))

    def _edited(self, name: str) -> str:
        """Returns a name without what editors and spreadsheets add or remove."""
        name = " ".join(name.lstrip("'").split())
        return name.lower() if self._lower_case else name

    def _row(self, row: dict[str, float]) -> str:
        if not self._width:
            cells = _header_cells([*map(str, row)])
            header = csv_line(cells)  # first, because it may refuse a name
            self._columns = _checked_columns(cells, [*map(str, row)])
            self._width = len(cells)
            return header + csv_line(row.values())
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
        known = [values.get(place, "") for place in range(self._width)]
        if new:
            self._add_columns([*new])
        return csv_line([*known, *new.values()])

    def _add_columns(self, names: list[str]) -> None:
        """Writes the file anew, with empty cells for further metrics."""
        assert self._file
        self._file.flush()  # raises if the logger is closed
        if not self._real_path.is_file():
            raise ValueError(
                f"{self._path} is not a regular file, so it cannot gain a column for "
                f"{names[0]!r}: log all metrics in the first call, or use JSONLines."
            )
        text = bounded_json.read_bytes(self._real_path, MAX_FILE_BYTES).decode()
        header, *rows = csv.reader(io.StringIO(text, newline=""))
        header += _header_cells(names)
        columns = _checked_columns(header, names)
        rows = [row + [""] * (len(header) - len(row)) for row in rows]
        content = "".join(map(csv_line, [header, *rows])).encode()
        bounded_json.check_size(len(content), MAX_FILE_BYTES)
        self._replace_content(content)
        self._file.close()
        self._file = self._real_path.open("a", newline="", encoding="utf-8")
        self._columns = columns
        self._width = len(header)


def _checked_columns(cells: list[str], names: list[str]) -> dict[str, int]:
    """Returns the places of a header's cells, of which the last are those of names."""
    columns = {cell: i for i, cell in enumerate(cells)}
    for place, name in enumerate(names, start=len(cells) - len(names)):
        if _column(name, columns) != place:
            raise _shared_column(name)
    return columns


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


def _with_spaces(header: list[str], text: str) -> list[str]:
    """Returns the names with the spaces around them, unless an editor added those."""
    file = io.StringIO(text, newline="")
    with contextlib.suppress(csv.Error):
        written = next(csv.reader(file))
        # An editor that aligns the columns also puts spaces around "step", or in rows.
        is_aligned = "step" not in written or " " in file.read()
        if not is_aligned and [name.strip() for name in written] == header:
            return written
    return header


def _decode(content: bytes) -> str:
    """Returns the text of a file, which may have the encoding of the locale."""
    try:
        return decode(content)
    except ValueError:
        # That of CSV files of version 0.2, and of spreadsheets on Windows.
        with contextlib.suppress(ValueError):
            return decode(content.decode(locale.getencoding()).encode())
        raise


def _step(row: Sequence[str], place: int) -> int:
    try:
        return int(float(row[place]))
    except (ValueError, OverflowError, IndexError) as error:
        raise ValueError(f"the row {','.join(row)[:40]!r} has no step") from error
