"""Text files."""

import os

from decentral_jax._core.bounded_json import GIB, LimitError, read_bytes
from decentral_jax._core.text_files import decode

MAX_TEXT_BYTES = 4 * GIB


def read_text(path: str | os.PathLike) -> str:
    r"""Reads a text file in UTF-8.

    The result is the same on every operating system: a byte-order mark is removed, and
    all line endings become ``"\n"``.

    Raises:
      ValueError: If the file is not valid UTF-8, or is larger than 4 GiB.

    Example:
      >>> import decentral_jax as dj, pathlib, tempfile
      >>> path = pathlib.Path(tempfile.mkdtemp()) / "text.txt"
      >>> _ = path.write_bytes("one\r\ntwo".encode("utf-8-sig"))
      >>> dj.data.read_text(path)
      'one\ntwo'
    """
    try:
        return decode(read_bytes(os.path.expanduser(path), MAX_TEXT_BYTES))
    except LimitError as error:
        raise ValueError(f"{path} cannot be read: {error}. Split the file.") from error
    except ValueError as error:
        raise ValueError(f"{path} cannot be read: {error}.") from error
