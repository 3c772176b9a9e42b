"""Reads and writes JSON within limits of size and nesting.

Python's parser raises a `RecursionError` for deep nesting, and needs tens of times the
memory of its input. The functions here raise a `ValueError` before they parse. Its
message is a clause such as "it is larger than the limit of 16 MiB", for callers to put
into a sentence that names the file and a remedy.
"""

import itertools
import json
import os
import re
from typing import Any

from decentral_jax._core.text_files import decode

KIB, MIB, GIB = 2**10, 2**20, 2**30
# The most lists and objects inside each other. Python fails at about 1,000.
MAX_DEPTH = 200


class LimitError(ValueError):
    """A file or message exceeds a limit. It may be intact otherwise."""


def check_size(size: int, max_bytes: int) -> None:
    """Raises a `LimitError` if `size` bytes exceed the limit."""
    if size > max_bytes:
        raise too_large(max_bytes)


def too_large(max_bytes: int) -> LimitError:
    """Returns the error for content that is longer than `max_bytes`."""
    return LimitError(f"it is larger than the limit of {_in_units(max_bytes)}")


def read_bytes(path: str | os.PathLike, max_bytes: int) -> bytes:
    """Returns the content of a file, or raises a `LimitError` if it is too large."""
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        check_size(size, max_bytes)
        # Pipes and devices report no size, and a file may grow.
        parts, total = [], 0
        while part := file.read(max(size - total, MIB)):
            total += len(part)
            check_size(total, max_bytes)
            parts.append(part)
    return b"".join(parts)


def load(path: str | os.PathLike, max_bytes: int) -> Any:
    """Returns the value in a JSON file. Raises as `loads` does, or an `OSError`."""
    return loads(read_bytes(path, max_bytes), max_bytes)


def loads(text: str | bytes, max_bytes: int) -> Any:
    """Returns the value of JSON text. Bytes must be UTF-8.

    Raises:
      LimitError: If the text is longer than `max_bytes`, or nested too deeply.
      ValueError: If the text is not JSON.
    """
    check_size(len(text), max_bytes)
    if not isinstance(text, str):
        text = decode(text)
    _check_depth(text)
    return json.loads(text)


def dumps(value: Any, max_bytes: int, **options: Any) -> str:
    """Returns `json.dumps(value, **options)`, unless `loads` would refuse it.

    Raises:
      LimitError: If the text is longer than `max_bytes`, or nested too deeply.
    """
    try:
        text = json.dumps(value, **options)
    except RecursionError:
        raise _too_deep() from None
    check_size(len(text.encode()), max_bytes)
    _check_depth(text)
    return text


def _check_depth(text: str) -> None:
    if text.count("[") + text.count("{") <= MAX_DEPTH:
        return
    # Brackets in strings do not count. Without escapes, every other quote opens one.
    unescaped = text.replace("\\\\", "").replace('\\"', "")
    outside = "".join(unescaped.split('"')[::2])
    brackets = re.sub(r"[^\[\]{}]+", "", outside)
    depths = itertools.accumulate(1 if bracket in "[{" else -1 for bracket in brackets)
    if any(depth > MAX_DEPTH for depth in depths):
        raise _too_deep()


def _too_deep() -> LimitError:
    return LimitError(f"it is nested deeper than the limit of {MAX_DEPTH} levels")


def _in_units(size: int) -> str:
    for unit, name in (GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB"):
        if size % unit == 0:
            return f"{size // unit} {name}"
    return f"{size} bytes"
