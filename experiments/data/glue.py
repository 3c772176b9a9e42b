"""Loads QNLI, a task of GLUE: does a sentence hold the answer to a question?

GLUE is by Wang et al. (2019). QNLI derives from SQuAD (Rajpurkar et al., 2016), whose
contributors wrote and answered the questions, and has the license CC BY-SA 4.0. This
module does not download anything: it reads GLUE's files, optionally gzipped.
"""

import hashlib
from pathlib import Path
from typing import NamedTuple

import numpy as np

from experiments.data import files
from experiments.errors import MissingFileError, UsageError

LABELS = ("entailment", "not_entailment")
_COLUMNS = ("question", "sentence", "label")


class Pairs(NamedTuple):
    """Labeled pairs of a question and a sentence."""

    texts: list[tuple[str, str]]
    labels: np.ndarray  # shape=[N], dtype=int32, indices into `LABELS`


class Split(NamedTuple):
    """Pairs to train on, and pairs to test on."""

    train: Pairs
    test: Pairs
    description: str  # which files the pairs come from


def load_qnli(data_dir: str | Path, hold_out: float | None = None) -> Split:
    """Loads QNLI.

    GLUE's `test.tsv` has no labels, so that `dev.tsv` provides the test pairs.

    Args:
      data_dir: Folder with `train.tsv` and `dev.tsv`, or with a subfolder `QNLI`,
        `glue`, or `glue/QNLI` that holds them. The names may begin with `qnli_`.
      hold_out: If None, train on `train.tsv`, and test on `dev.tsv`. Otherwise, read
        only `dev.tsv`, test on this fraction of its questions, and train on the others.
        The same file and fraction always give the same split.

    Raises:
      MissingFileError: If a file is missing.
      UsageError: If a file is broken, or `hold_out` leaves one side empty.
    """
    dev = _read(data_dir, "dev.tsv", "Put GLUE's folder QNLI there.")
    if hold_out is not None:
        return _divide(dev, hold_out)
    remedy = "Put it there, or pass hold_out, a fraction, to divide dev.tsv instead."
    train = _read(data_dir, "train.tsv", remedy)
    return Split(train, dev, "train.tsv to train and dev.tsv to test")


def _divide(dev: Pairs, hold_out: float) -> Split:
    """Divides by question, because a question can occur with several sentences."""
    # Digests shuffle the questions in the same way with every version of NumPy.
    questions = sorted(
        {question for question, _ in dev.texts},
        key=lambda question: hashlib.sha256(question.encode()).digest(),
    )
    count = round(hold_out * len(questions)) if 0 < hold_out < 1 else 0
    if not 0 < count < len(questions):
        raise UsageError(
            f"hold_out={hold_out} must be a fraction that leaves some of the "
            f"{len(questions):,} questions for training and some for testing, such as "
            "0.2."
        )
    test_questions = set(questions[:count])
    is_test = np.array([question in test_questions for question, _ in dev.texts])
    train, test = (
        Pairs([dev.texts[i] for i in np.flatnonzero(mask)], dev.labels[mask])
        for mask in (~is_test, is_test)
    )
    description = (
        f"only the validation set, with {100 * hold_out:g}% of its questions held out "
        "for testing"
    )
    return Split(train, test, description)


def _read(data_dir: str | Path, name: str, remedy: str) -> Pairs:
    """Finds and parses a file; `remedy` ends the message if the file is missing."""
    # Every task of GLUE has files of these names, so QNLI's own folders come first.
    parents = files.folders(data_dir, "glue")
    folders = [f for parent in parents for f in files.folders(parent, "QNLI")]
    for folder in sorted(folders, key=lambda folder: folder.name.lower() != "qnli"):
        path = files.find_file(folder, f"qnli_{name}") or files.find_file(folder, name)
        if path is not None:
            return _parse(path)
    raise MissingFileError(
        f"data_dir='{data_dir}' holds no {name} of QNLI (or .gz of it), nor do its "
        f"subfolders QNLI and glue. {remedy}"
    )


def _parse(path: Path) -> Pairs:
    # Only tabs and line feeds separate. Quotation marks are text, and need not pair up.
    lines = files.text_of(path).removesuffix("\n").split("\n")
    header, *rows = (line.split("\t") for line in lines)
    if not rows or not set(_COLUMNS) <= set(header):
        raise UsageError(
            f"{path} is not a labeled file of QNLI, which has the columns "
            f"{', '.join(_COLUMNS)}, separated by tabs, and at least one row: fetch it "
            "again."
        )
    question, sentence, label = map(header.index, _COLUMNS)
    for number, row in enumerate(rows, start=2):
        if len(row) != len(header) or row[label] not in LABELS:
            raise UsageError(
                f"{path}, line {number}: expected {len(header)} cells between tabs, "
                f"with the label {' or '.join(LABELS)}: correct the line, or fetch the "
                "file again."
            )
    return Pairs(
        [(row[question], row[sentence]) for row in rows],
        np.array([LABELS.index(row[label]) for row in rows], np.int32),
    )
