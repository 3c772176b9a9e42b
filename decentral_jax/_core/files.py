"""Writes a file so that a failure or a crash leaves the earlier one whole."""

import contextlib
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def replacing(path: str | os.PathLike) -> Iterator[Path]:
    """Yields a path to write to, which replaces `path` once the block has succeeded.

    A link stays a link, and a file keeps its permissions. Pipes and devices have no
    content to lose, and are yielded themselves.
    """
    given = Path(os.fsdecode(path)).expanduser()
    if given.exists() and not given.is_file():
        yield given
        return
    target = given.resolve()
    # Several processes may write the same file at once.
    partial = target.with_name(f"{target.name}.{secrets.token_hex(4)}.partial")
    try:
        yield partial
        with partial.open("ab") as file:
            os.fsync(file.fileno())
        if target.exists():
            shutil.copymode(target, partial)
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)
