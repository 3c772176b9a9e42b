"""Checkpoint folders: their order, and the verification of their files."""

import hashlib
import logging
import os
import re
import shutil
import uuid
from pathlib import Path
from typing import Any

from decentral_jax._core import bounded_json
from decentral_jax._core.bounded_json import GIB, MIB, LimitError
from decentral_jax._core.urls import check_not_url, cut_at_delimiter
from decentral_jax.checkpoints._bucket import SCHEME, BucketError, BucketPath
from decentral_jax.checkpoints._state import to_json

logger = logging.getLogger("decentral_jax.checkpoints")

DIGESTS, NOTES, STATE = "digests.json", "notes.json", "state"
# Version of the format of notes.json. Format 1 has a copy of each array per worker.
FORMAT = 2
DELETED = ".deleted"  # a file in a checkpoint that is being deleted
EARLY_NOTES = "notes/metadata"  # of early checkpoints of version 0.1
# The notes hold the user's data, such as the history of tens of millions of gradients.
MAX_NOTES_BYTES = GIB
MAX_DIGESTS_BYTES = 64 * MIB  # enough for 400,000 files

AnyPath = Path | BucketPath


class Damage(Exception):
    """A checkpoint is unfinished, damaged, or not written by this library."""


def rank(folder: AnyPath) -> tuple[int, int]:
    """Returns the step and attempt in a folder's name; (-1, 0) for other names."""
    match = re.fullmatch(r"(0|[1-9][0-9]*)(?:\.([1-9][0-9]*))?", folder.name)
    return (int(match[1]), int(match[2] or 0)) if match else (-1, 0)


def attempts(folder: AnyPath) -> list[tuple[tuple[int, int], AnyPath]]:
    """Returns (step, attempt) and the path of all checkpoints, the earliest first."""
    if not folder.is_dir():
        if isinstance(folder, BucketPath):
            folder.check_bucket()
        return []
    named = [(rank(path), path) for path in folder.iterdir()]
    return sorted(x for x in named if x[0][0] >= 0)


def encode_notes(notes: dict[str, Any]) -> str:
    """Returns the text of the notes, unless `verified` would refuse it."""
    try:
        return bounded_json.dumps(notes, MAX_NOTES_BYTES, default=to_json)
    except LimitError as error:
        raise LimitError(
            f"data does not fit into {NOTES}, as {error}: write it to a file of its "
            "own, and pass the name of that file as data."
        ) from None
    except (TypeError, ValueError) as error:
        raise TypeError(
            f"data must hold JSON values or NumPy arrays: {error}. Convert "
            "other values to lists, numbers, and strings."
        ) from error


def verified(folder: AnyPath) -> dict[str, Any]:
    """Verifies all files of a checkpoint, and returns its notes."""
    # The notes are written first, the digests last.
    if not (folder / NOTES).is_file() and not (folder / EARLY_NOTES).is_file():
        raise Damage(f"{NOTES} is missing, so this library did not write it")
    if not (folder / DIGESTS).is_file():
        raise Damage("it is unfinished")
    try:
        digests = _load(folder / DIGESTS, MAX_DIGESTS_BYTES)
    except LimitError as error:
        raise Damage(f"{DIGESTS} is refused, as {error}") from None
    except ValueError:
        digests = None
    if not isinstance(digests, dict) or not {NOTES, EARLY_NOTES} & digests.keys():
        raise Damage(f"{DIGESTS} is damaged")
    file = folder / (NOTES if NOTES in digests else EARLY_NOTES)
    # To skip a checkpoint that may be intact would continue from an older one, or from
    # the beginning: too large notes and later formats are errors.
    try:
        bounded_json.check_size(file.stat().st_size, MAX_NOTES_BYTES)
        _check_files(folder, digests)
        notes = _load(file, MAX_NOTES_BYTES)
    except LimitError as error:
        raise ValueError(
            f"{file} is refused, as {error}: move {folder} elsewhere to continue from "
            "an earlier checkpoint, or pass another folder to start a new run."
        ) from None
    except ValueError:
        notes = None
    if not isinstance(notes, dict):
        raise Damage(f"{file.name} is no JSON object, so this library did not write it")
    if NOTES not in digests:
        return _early_notes(folder, notes)
    if notes.get("format") not in (1, FORMAT):
        raise ValueError(
            f"the checkpoint {folder} has format {notes.get('format')!r:.40}, and this "
            f"version reads formats up to {FORMAT}: a later version of decentral_jax "
            "wrote it. Install that version, or pass another folder to start a new "
            "run."
        )
    return notes


def _check_files(folder: AnyPath, digests: dict[str, Any]) -> None:
    """Checks that every file with a digest is unchanged. Other files do no harm."""
    files = _files_in(folder)
    for name, digest in digests.items():
        if name not in files:
            raise Damage(f"{name!r:.200} is missing")
        if digest_of(folder / name) != digest:
            raise Damage(f"{name!r} is damaged")


def _files_in(folder: AnyPath) -> dict[str, AnyPath]:
    """Returns all files in a folder, at any depth, by their relative names."""
    if isinstance(folder, BucketPath):
        return {str(file.relative_to(folder)): file for file in folder.files()}
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {str(file.relative_to(folder)): file for file in files}


def _load(file: AnyPath, max_bytes: int) -> Any:
    """Returns the value in a JSON file; see `bounded_json.load`."""
    if isinstance(file, Path):
        return bounded_json.load(file, max_bytes)
    bounded_json.check_size(file.stat().st_size, max_bytes)
    with file.open("rb") as content:
        text = content.read(max_bytes + 1)
    return bounded_json.loads(text, max_bytes)


def _early_notes(folder: AnyPath, notes: dict[str, Any]) -> dict[str, Any]:
    """Converts the notes of an early checkpoint, which describe only leaves."""
    axes, state = len(notes["workers"]), []
    for path, shape, dtype in notes["leaves"]:
        for old, new in (
            ("['params']", "state[0]"),
            ("['opt_state']", "state[1]"),
            (".kept", ".residual"),
        ):
            path = path.replace(old, new, 1)
        state.append([path, dtype, shape[axes:]])
    return {"step": rank(folder)[0], "run": folder.parent.name, "state": state, **notes}


def _may_delete(folder: AnyPath) -> bool:
    """Returns False and warns if a checkpoint's digests exceed their limits.

    Such a checkpoint cannot be verified, but may be intact.

    Raises:
      OSError: If the digests cannot be read.
    """
    try:
        if (folder / DIGESTS).is_file():
            _load(folder / DIGESTS, MAX_DIGESTS_BYTES)
    except LimitError as error:
        logger.warning(
            "the checkpoint %s stays: %s is refused, as %s", folder, DIGESTS, error
        )
        return False
    except ValueError:
        pass  # It is damaged.
    return True


def delete(folder: AnyPath) -> None:
    """Deletes a checkpoint, or logs a warning if that fails.

    Marks it first, so that it is never half a checkpoint, and so that the next deletion
    finds what an interrupted one left. Mounted buckets cannot rename a folder for that.
    """
    if folder.is_symlink():
        logger.warning("superseded checkpoint %s is a link, and stays", folder)
        return
    try:
        if folder.exists():  # The last deletion may have found it marked.
            (folder / DELETED).touch()
        for path in list(folder.parent.iterdir()):
            # Earlier releases renamed the folder. Other names belong to the user.
            step, _ = rank(Path(path.name.removesuffix(DELETED)))
            if step < 0 or path.is_symlink():
                continue
            if path.name.endswith(DELETED) or (path / DELETED).is_file():
                (path / DIGESTS).unlink(missing_ok=True)
                _remove(path)
    except (OSError, BucketError) as error:
        logger.warning("superseded checkpoint %s was not deleted: %s", folder, error)


def _remove(folder: AnyPath) -> None:
    """Removes a marked folder. The mark goes last, or with the other small files."""
    if isinstance(folder, BucketPath):
        for file in sorted(folder.files(), key=lambda file: file.name == DELETED):
            file.unlink()
        folder.remove_folders()
        return
    for part in [x for x in folder.iterdir() if x.is_dir()]:
        shutil.rmtree(part)
    shutil.rmtree(folder)


def digest_of(file: AnyPath, sync: bool = False) -> str:
    """Returns the SHA-256 digest of a file; with `sync`, after it is on the disk."""
    with file.open("rb") as content:
        if sync and isinstance(file, Path):
            os.fsync(content.fileno())
        return hashlib.file_digest(content, "sha256").hexdigest()


def _write_at_once(path: AnyPath, text: str) -> None:
    """Writes a file that appears only when it is complete."""
    if isinstance(path, BucketPath):
        path.write_text(text)
        return
    partial = path.with_name(f"{path.name}.partial")
    with partial.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    partial.rename(path)


class Folder:
    """A folder of checkpoints, some of which belong to this run."""

    def __init__(self, path: str | os.PathLike, keep: float):
        text = os.fspath(path)
        self.path: AnyPath
        if text.startswith(SCHEME):
            self.path = BucketPath.of(text)
        elif "://" in text:
            raise ValueError(
                'folder must be a path, or a URL as a string that begins with "gs://", '
                f"got {text!r}: mount any other store, and pass the path of the mount."
            )
        else:
            check_not_url("folder", text)
            self.path = Path(path).expanduser().absolute()
        if "[" in str(self.path):
            raise ValueError(
                f"folder must be a path without brackets, got {str(self.path)!r}: "
                "Orbax would take them for a pattern, and never find the arrays again. "
                "Use parentheses instead."
            )
        if self.path.exists() and not self.path.is_dir():
            raise NotADirectoryError(
                f"folder must be a directory, but {self.path} is a file: pass "
                "another path."
            )
        try:
            self._check_may_save()
        except ValueError as error:
            if not self.path.exists():
                raise
            logger.warning(
                "%s You can restore the checkpoint that is there, but it has the "
                "arrays that were last saved to that place, by any run.",
                error,
            )
        self._keep = keep
        self.run = uuid.uuid4().hex  # as in the notes of this run's checkpoints
        self._damaged: set[str] = set()  # names of folders

    def _check_may_save(self) -> None:
        """Raises if no checkpoint may be saved here, although one may be restored."""
        start, delimiter = cut_at_delimiter(str(self.path))
        if delimiter and isinstance(self.path, BucketPath):
            raise ValueError(
                f"folder={str(self.path)!r} has a {delimiter!r}, so Orbax would write "
                f"the arrays of all checkpoints to {start!r}, over each other: save to "
                'a URL without "#" and "?".'
            )

    def claim(self, step: int, notes: str) -> tuple[str, str]:
        """Creates a new folder for a checkpoint, after all others of its step.

        Returns the name of the folder, and a name that no other save has.
        """
        self._check_may_save()
        # Find the next free attempt, and refuse to save before a later step.
        attempt = 0
        for order, folder in attempts(self.path):
            if order[0] == step:
                attempt = order[1] + 1
            later = order[0] > step and folder.name not in self._damaged
            # `restore` prefers only complete checkpoints.
            if later and self._whole(folder) is not None:
                raise ValueError(
                    f"{self.path} holds a checkpoint of step {order[0]}, which "
                    f"restore prefers over step {step}: restore it and continue from "
                    "its step, pass another folder to start a new run, or remove it."
                )
        if isinstance(self.path, Path):
            self.path.mkdir(parents=True, exist_ok=True)
        while True:
            folder = self.path / (f"{step}.{attempt}" if attempt else str(step))
            try:
                if isinstance(folder, Path):  # A bucket has no empty folders.
                    folder.mkdir()
                break
            except FileExistsError:  # Another program has just created it.
                attempt += 1
        (folder / NOTES).write_text(notes)
        return folder.name, uuid.uuid4().hex

    def complete(self, folder: AnyPath) -> None:
        """Completes a checkpoint, and deletes the checkpoints that it supersedes."""
        # All files must be on disk before the digests.
        files = _files_in(folder).items()
        digests = {name: digest_of(file, sync=True) for name, file in files}
        _write_at_once(folder / DIGESTS, bounded_json.dumps(digests, MAX_DIGESTS_BYTES))
        self._delete_superseded(folder)

    def _delete_superseded(self, sealed: AnyPath) -> None:
        """Deletes this run's checkpoints before `sealed`, except the latest ones.

        It also deletes what interrupted runs have left: a run that restarts without a
        complete checkpoint has a different identity.
        """
        # Earlier checkpoints of this run, in order.
        before = []
        for _, folder in attempts(self.path):
            if folder == sealed:
                break
            if not (folder / NOTES).is_file():
                continue
            left = folder.name in self._damaged and not (folder / DIGESTS).exists()
            try:
                notes = _load(folder / NOTES, MAX_NOTES_BYTES)
                if (notes["run"] == self.run or left) and _may_delete(folder):
                    before.append(folder)
            except (OSError, ValueError, TypeError, LookupError):
                continue  # Not a checkpoint of this library, or beyond the limits.
        # From the latest to the earliest, keep one complete checkpoint per step until
        # there are `keep` of them, and delete all others.
        kept = {rank(sealed)[0]}
        for folder in reversed(before):
            step = rank(folder)[0]
            whole = (folder / DIGESTS).is_file() and folder.name not in self._damaged
            if whole and step not in kept and len(kept) < self._keep:
                kept.add(step)
            else:
                delete(folder)

    def latest(self) -> tuple[str, dict[str, Any]] | None:
        """Returns the name and the notes of the latest complete checkpoint, if any."""
        found = attempts(self.path)
        for _, folder in reversed(found):
            notes = self._whole(folder)
            if notes is not None:
                return folder.name, notes
        # A run that still saves may have deleted them all after newer ones.
        return None if attempts(self.path) == found else self.latest()

    def _whole(self, folder: AnyPath) -> dict[str, Any] | None:
        """Returns the notes of a checkpoint, or None and warns if it is incomplete."""
        try:
            self._damaged.discard(folder.name)
            return verified(folder)
        except (OSError, Damage) as problem:
            self._damaged.add(folder.name)
            logger.warning("the checkpoint %s is skipped: %s", folder, problem)
            return None
