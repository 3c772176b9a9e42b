"""Resumes interrupted experiments from the parts that they have finished.

A part is a computation whose results are stored together in one file, for example the
training of one algorithm with all rates and seeds. The name of the folder with the
files depends on the options, the code, and the data, so that a run never uses parts
that were computed with others.
"""

import dataclasses
import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral_jax._core.bounded_json import check_size
from decentral_jax._core.bounded_npz import open_npz
from experiments.data import files
from experiments.limits import MAX_RESULT_BYTES, within_limit
from experiments.training.provenance import code


class Memory(NamedTuple):
    """Storage of the finished parts of an experiment."""

    folder: Path
    resume: bool  # whether to use existing files

    def recall(self, name: str, compute: Callable[[], dict[str, Any]]) -> Any:
        """Loads a part from an earlier run, or computes and stores it.

        A part is loaded only if `resume` is true and the part is finished.

        Args:
          name: Name of the part, unique within the experiment.
          compute: Function that computes the arrays and numbers of the part.

        Returns:
          A dictionary from names to arrays.
        """
        path, unfinished = self.folder / f"{_digest(name)}.npz", self.unfinished(name)
        if not (self.resume and path.exists()):
            self.folder.mkdir(parents=True, exist_ok=True)
            if not self.resume:
                unfinished.unlink(missing_ok=True)
            begin = time.perf_counter()
            arrays = compute()
            # Rename the complete file, so that an interruption leaves no broken one.
            partial = path.with_suffix(".partial")
            elapsed = time.perf_counter() - begin
            # Long training may have begun in an earlier run, and counts its own time.
            if isinstance(arrays.get("seconds"), float):
                elapsed = max(elapsed, arrays["seconds"])
            with partial.open("wb") as file:
                np.savez(file, part_seconds=elapsed, **arrays)
            with within_limit(partial, "run a smaller experiment"):
                check_size(partial.stat().st_size, MAX_RESULT_BYTES)
            partial.rename(path)
            unfinished.unlink(missing_ok=True)
        with _open_part(path) as file:
            return {key: file[key] for key in file if key != "part_seconds"}

    def unfinished(self, name: str) -> Path:
        """Returns the file in which `compute` may save its state to continue later."""
        return self.folder / f"{_digest(name)}.unfinished"

    def seconds(self) -> float:
        """Returns the compute time of all parts, including interrupted runs."""
        total = 0.0
        for path in self.folder.glob("*.npz"):
            with _open_part(path) as file:
                total += float(file["part_seconds"])
        return total


def _open_part(path: Path) -> np.lib.npyio.NpzFile:
    with within_limit(path, "delete it, so that it is computed again"):
        return open_npz(path, MAX_RESULT_BYTES)


def memory(options: Any) -> Memory:
    """Returns the storage of an experiment, a subfolder "finished/..." of `out`.

    Load the data first.

    Args:
      options: Options of the experiment, a dataclass with `resume` and the folder
        `out`. These two do not affect the name of the subfolder.
    """
    name = identity(options)
    if files.digests:
        name = _digest(f"{name} {sorted(files.digests)}")
    return Memory(options.out / "finished" / name, options.resume)


def identity(options: Any) -> str:
    """A digest of the options and the code, without the folder `out` and `resume`."""
    same = dataclasses.replace(options, resume=False, out=Path())
    return _digest(f"{code()} {same}")


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:24]
