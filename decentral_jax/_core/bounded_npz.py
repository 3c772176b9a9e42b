"""Opens NumPy's archives of arrays within a limit of size."""

import os
from typing import IO

from numpy.lib.npyio import NpzFile

from decentral_jax._core.bounded_json import LimitError, check_size


def open_npz(file: str | os.PathLike | IO[bytes], max_bytes: int) -> NpzFile:
    """Opens an `.npz` file, whose arrays are read on demand, and never unpickled.

    Raises:
      LimitError: If the arrays together have more than `max_bytes` after decompression.
      zipfile.BadZipFile: If the file is not such an archive.
    """
    archive = NpzFile(file, allow_pickle=False)  # pyright: ignore[reportArgumentType]
    assert archive.zip is not None
    try:
        # `zipfile` never returns more bytes than the directory of the archive states.
        check_size(sum(each.file_size for each in archive.zip.infolist()), max_bytes)
    except LimitError:
        archive.close()
        raise
    return archive
