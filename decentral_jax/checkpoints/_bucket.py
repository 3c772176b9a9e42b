"""Paths in Google Cloud Storage, with the methods of `Path` that checkpoints use.

Orbax writes the arrays to such a URL by itself. General classes for remote paths take
any error for a missing file, so a run with wrong keys would silently begin anew.
"""

import contextlib
import dataclasses
import functools
import os
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Any, Self

from decentral_jax._core.redaction import redacted

SCHEME = "gs://"


class BucketError(RuntimeError):
    """A bucket fails or refuses. That says nothing about the checkpoints in it."""


@functools.cache
def _file_system() -> Any:
    try:
        import gcsfs  # pyright: ignore[reportMissingImports]
    except ImportError as error:
        raise ImportError(
            "checkpoints in a bucket need gcsfs: pip install gcsfs."
        ) from error
    # Other processes write there, too.
    return gcsfs.GCSFileSystem(use_listings_cache=False)


@dataclasses.dataclass(frozen=True, order=True)
class BucketPath:
    """An object, or the folder of all objects whose names begin with it and a slash."""

    path: PurePosixPath  # which begins with the bucket's name

    @classmethod
    def of(cls, url: str) -> Self:
        return cls(PurePosixPath(url.removeprefix(SCHEME)))

    def __fspath__(self) -> str:
        return f"{SCHEME}{self.path}"

    __str__ = __fspath__

    def __truediv__(self, name: str) -> Self:
        return type(self)(self.path / name)

    @property
    def name(self) -> str:
        return self.path.name

    @property
    def parent(self) -> Self:
        return type(self)(self.path.parent)

    def relative_to(self, folder: Self) -> PurePosixPath:
        return self.path.relative_to(folder.path)

    def is_symlink(self) -> bool:
        return False

    def exists(self) -> bool:
        return self._kind() is not None

    def is_file(self) -> bool:
        return self._kind() == "file"

    def is_dir(self) -> bool:
        return self._kind() == "directory"

    def stat(self) -> os.stat_result:
        """Returns a status in which only the size is set."""
        with self._asking() as files:
            size = files.info(str(self))["size"]
        return os.stat_result((0, 0, 0, 0, 0, 0, size, 0, 0, 0))

    def iterdir(self) -> list[Self]:
        with self._asking() as files:
            return self._children(files.ls(str(self)))

    def files(self) -> list[Self]:
        """Returns all objects in this folder, at any depth."""
        with self._asking() as files:
            names = files.find(str(self))
        # Mounts and Google's console mark folders by empty objects.
        return self._children([name for name in names if not name.endswith("/")])

    @contextlib.contextmanager
    def open(self, mode: str) -> Iterator[Any]:
        with self._asking() as files, files.open(str(self), mode) as file:
            yield file

    def write_text(self, text: str) -> None:
        """Writes an object, which appears whole or not at all."""
        with self._asking() as files:
            files.pipe_file(str(self), text.encode())

    def touch(self) -> None:
        self.write_text("")

    def unlink(self, missing_ok: bool = False) -> None:
        missing = [FileNotFoundError] if missing_ok else []
        with contextlib.suppress(*missing), self._asking() as files:
            files.rm_file(str(self))

    def remove_folders(self) -> None:
        """Removes this folder and those in it, which must hold no files.

        They outlast their files in a bucket with a hierarchical namespace, and where
        empty objects mark them.
        """
        with contextlib.suppress(FileNotFoundError), self._asking() as files:
            found = files.find(str(self), withdirs=True)
            names = [x for x in found if self.of(x).path.is_relative_to(self.path)]
            for marker in [name for name in names if name.endswith("/")]:
                files.rm_file(marker)
            for folder in sorted({self, *self._children(names)}, reverse=True):
                with contextlib.suppress(FileNotFoundError):
                    files.rmdir(str(folder))

    def check_bucket(self) -> None:
        """Raises a `BucketError` if the bucket itself does not exist."""
        bucket, *names = self.path.parts or [""]
        try:
            with self._asking() as files:
                # The account may have rights only below this path.
                files.ls(f"{SCHEME}{bucket}", prefix="".join(f"{x}/" for x in names))
        except FileNotFoundError:
            raise BucketError(
                f"the bucket {SCHEME}{bucket} does not exist: correct its name in "
                f"{self}, or create it."
            ) from None

    def _children(self, names: list[str]) -> list[Self]:
        return sorted({self.of(name) for name in names} - {self})

    def _kind(self) -> str | None:
        with contextlib.suppress(FileNotFoundError), self._asking() as files:
            return files.info(str(self))["type"]
        return None

    @contextlib.contextmanager
    def _asking(self) -> Iterator[Any]:
        files = _file_system()
        try:
            yield files
        except FileNotFoundError:
            raise
        except Exception as error:
            raise BucketError(
                f"the bucket refuses or fails at {self}: check that this machine's "
                "account may read, list, write, and delete there. It says: "
                f"{redacted(repr(error))}"
            ) from None
