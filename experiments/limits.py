"""Limits of the files that the experiments read."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from decentral_jax._core.bounded_json import GIB, MIB, LimitError, read_bytes
from decentral_jax._core.text_files import decode
from experiments.errors import UsageError

MAX_DATA_BYTES = GIB  # of a file of a data set, also after decompression
MAX_RESULT_BYTES = 16 * GIB  # of a table, a finished part, or the state of training
MAX_RECORD_BYTES = 16 * MIB  # of the record of a run


@contextlib.contextmanager
def within_limit(path: Path | str, remedy: str) -> Iterator[None]:
    """Converts the error of a file that exceeds its limit to a UsageError."""
    try:
        yield
    except LimitError as error:
        raise UsageError(
            f"{path} cannot be used, because {error}: {remedy}."
        ) from error


def read_result(path: Path) -> str:
    """Returns the text of a file with results, however an editor has saved it."""
    with within_limit(path, "run the experiment again"):
        return decode(read_bytes(path, MAX_RESULT_BYTES))
