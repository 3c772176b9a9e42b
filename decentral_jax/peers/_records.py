"""Records of peers: the file in which a peer writes down what it used in each step.

The first line states the format, and each further one is a `Heard` as a JSON list.
Files without a number have format 1, with five fields, or format 2, with six.
"""

import contextlib
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple, Self, TextIO

from decentral_jax._core import bounded_json
from decentral_jax._core.bounded_json import GIB, MIB, LimitError
from decentral_jax._core.text_files import decode
from decentral_jax._core.wording import later_format

logger = logging.getLogger(__name__)

FORMAT = 2
MAX_FILE_BYTES = 4 * GIB
MAX_LINE_BYTES = 16 * MIB


class _Fields(NamedTuple):
    step: int
    steps: dict[int, int]
    seconds: float
    joined: bool = False
    caught_up: bool = False
    processes: Mapping[int, int] = MappingProxyType({})


class Heard(_Fields):
    """A log entry that says which neighbors' models a peer used in one of its steps.

    Attributes:
      step: Number of the step.
      steps: Maps each neighbor's index to the step number of the model that the peer
        used from that neighbor. For example, `{3: 17}` means that the peer used the
        model that peer 3 had in step 17. A model with NaN or infinity is listed too,
        although the average leaves it out.
      seconds: Time at the end of the step, which `Peer` takes from `time.time()`.
      joined: True if the peer copied a neighbor's model and took no training step,
        whatever the reason for the copy, such as a late start. `step` is then the step
        from which the peer continues, and `steps` lists only the copied model.
      caught_up: True if a running peer copied a neighbor's model because it had fallen
        behind or been disconnected (see `Pending.mixed`). `steps` then lists only the
        copied model. If you passed `outer` to `Peer`, the copy replaces the result of
        the peer's local steps, and `joined` is True as well. Without `outer`, the peer
        adds its own optimizer's update to the copy, and `joined` is False.
      processes: Maps the index of this peer, and of each neighbor in `steps`, to an ID
        of that peer's process. A peer draws a random ID whenever it starts or restarts.
        After a disconnection, a peer may copy the model and step number of a neighbor
        that has taken fewer steps. Whenever a copy makes a peer repeat a step number,
        its ID changes too. The IDs thus tell apart models that one peer sent with the
        same step number.
    """

    __slots__ = ()

    def __new__(
        cls,
        step: int,
        steps: dict[int, int],
        seconds: float,
        joined: bool = False,
        caught_up: bool = False,
        processes: Mapping[int, int] = MappingProxyType({}),
    ) -> Self:
        # Pickle and JSON refuse the read-only default, so each entry has a dictionary.
        fields = step, steps, seconds, joined, caught_up, dict(processes)
        return super().__new__(cls, *fields)


class Record:
    """Writes entries to a file. Training continues without it if that fails."""

    def __init__(self, folder: Path, index: int):
        folder = folder.expanduser()
        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder / f"{index}.jsonl"
        with contextlib.suppress(OSError):
            # Others may use a model of a peer that ends before its first entry.
            self._path.touch()
        # The file opens with the first entry, which tells whether a run begins.
        self._file: TextIO | None = None
        self._lost = False  # whether entries are missing from now on
        self._size = 0  # bytes in the file

    def add(self, heard: Heard) -> None:
        """Adds an entry."""
        if self._lost:
            return
        try:
            if self._file is None:
                # A peer that returns continues its file. A run that begins, or that
                # continues from a checkpoint, replaces later steps.
                self._keep(None if heard.joined else heard.step)
                self._file = self._path.open("a", encoding="utf-8", buffering=1)
            line = _line(heard)
            self._size += len(line)
            bounded_json.check_size(self._size, MAX_FILE_BYTES)
            # Write whole lines at once, so that no kill leaves half a line.
            self._file.write(line)
        except (OSError, ValueError) as error:
            self._give_up(f"ends before step {heard.step}", error)

    def _give_up(self, how: str, error: Exception) -> None:
        if not self._lost:
            self._lost = True
            logger.warning(
                "training continues, but the record %s %s: %s", self._path, how, error
            )

    def _keep(self, step: int | None) -> None:
        """Removes what follows the last entry before a step, or an incomplete line.

        If the disk is full, the file stays as it is.
        """
        entries = read(self._path) if step != 0 and self._path.exists() else []
        while entries and step is not None and entries[-1].step >= step:
            entries.pop()
        text = "".join(map(_line, [{"format": FORMAT}, *entries]))
        self._size = len(text)
        bounded_json.check_size(self._size, MAX_FILE_BYTES)
        new = self._path.with_suffix(".new")
        new.write_text(text, "utf-8")
        os.replace(new, self._path)

    def close(self, begins: bool) -> None:
        """Closes the file. A run that `begins` replaces that of an earlier one."""
        try:
            if self._file is not None:
                self._file.close()
            elif begins and not self._lost:
                self._keep(0)
        except OSError as error:
            self._give_up("lacks its end", error)


def _line(value: object) -> str:
    return bounded_json.dumps(value, MAX_LINE_BYTES) + "\n"


def read(path: Path) -> list[Heard]:
    """Returns the entries of a record.

    An incomplete last line, as a full disk leaves it, does not count.

    Raises:
      ValueError: If a line is not an entry, the file exceeds a limit, or it has the
        format of a later version.
    """
    try:
        lines = decode(bounded_json.read_bytes(path, MAX_FILE_BYTES)).split("\n")
    except LimitError as error:
        raise ValueError(
            f"{path} cannot be read: {error}. Keep only its first lines."
        ) from error
    except ValueError as error:
        raise ValueError(f"{path} cannot be read: {error}.") from error
    entries, found = [], FORMAT
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            value = bounded_json.loads(line, MAX_LINE_BYTES)
            if isinstance(value, dict):
                found = int(value["format"])
            else:
                entries.append(_entry(value))
        except LimitError as error:
            raise ValueError(
                f"line {number} of {path} cannot be read: {error}. Correct it, or copy "
                "the file again."
            ) from error
        except (
            TypeError,
            ValueError,
            KeyError,
            AttributeError,
            OverflowError,
        ) as error:
            if number < len(lines) or (number == 1 and not _may_begin_a_record(line)):
                raise ValueError(
                    f"{path} must have one entry per line, but line {number} is "
                    f"{line[:80]!r}: correct it, or copy the file again."
                ) from error
        if found > FORMAT:
            raise ValueError(later_format(path, found, FORMAT))
    return entries


def _may_begin_a_record(text: str) -> bool:
    """Returns whether a text may be what a crash has left of a record's first line."""
    # After a power failure, a file system may show zeros in place of the last bytes.
    text = text.rstrip("\0")
    return text.startswith("[") or _line({"format": FORMAT}).startswith(text)


def _entry(fields: list[Any]) -> Heard:
    """Returns the entry of a decoded line, in which the keys are text."""
    heard = Heard(*fields)
    heard = heard._replace(
        step=int(heard.step),
        steps={int(j): int(step) for j, step in heard.steps.items()},
        seconds=float(heard.seconds),
        processes={int(j): int(number) for j, number in heard.processes.items()},
    )
    if any(abs(step) >= 2**31 - 1 for step in (heard.step, *heard.steps.values())):
        raise ValueError("a trace holds steps as int32")
    return heard
