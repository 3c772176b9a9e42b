"""The data of the tasks: texts that no worker sees twice, and images."""

import functools
import sys
import sysconfig
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from experiments.data import files, images
from experiments.errors import MissingFileError, UsageError

# Tokens are the 95 printable characters of ASCII, and one for all other bytes.
VOCABULARY = 96
BATCH_TEXTS = 4  # examples per worker and step
BATCH_IMAGES = 8
TEST_TEXTS = 2048  # examples, or a tenth of a shorter text

Examples = tuple[np.ndarray, np.ndarray]  # inputs and labels


class Folders(NamedTuple):
    """Where the files are."""

    data: Path  # with MNIST, CIFAR-10, Shakespeare, and WikiText-2
    dictionary: Path  # with gcide.dict.dz


class Data(NamedTuple):
    """The examples of one task for a number of workers."""

    # From a seed and a number of steps to examples `[workers, steps, batch, ...]`.
    batches: Callable[[int, int], Examples]
    test: Examples


def _standard_library() -> bytes:
    """Returns the source of this Python's own modules."""
    folder = Path(sysconfig.get_path("stdlib"))
    return b"".join(
        path.read_bytes()
        for name in sorted(sys.stdlib_module_names)
        for path in sorted(
            [*folder.glob(f"{name}.py"), *folder.glob(f"{name}/**/*.py")]
        )
    )


@functools.cache
def _tokens(folders: Folders, name: str) -> np.ndarray:
    """Reads a text as tokens."""
    if name == "dictionary":
        try:
            _, content = files.read_file(folders.dictionary, "dictd", "gcide.dict.dz")
        except MissingFileError:
            raise MissingFileError(
                f"dictionary_dir='{folders.dictionary}' holds no gcide.dict.dz: "
                "install Debian's package dict-gcide, or pass its folder."
            ) from None
    elif name == "python":
        content = _standard_library()
    elif name == "shakespeare":
        _, text = files.read_text(folders.data, "tinyshakespeare", "input.txt")
        content = text.encode()
    else:
        names = "wiki.valid.tokens", "valid.txt"
        content = files.read_text(folders.data, "wikitext2", *names)[1].encode()
    codes = np.frombuffer(content, np.uint8)
    return np.where((codes < 32) | (codes > 126), 127, codes) - 32


def texts(names: Sequence[str], context: int, folders: Folders, workers: int) -> Data:
    """Divides texts among the workers, who take them in turn.

    Each text is cut into examples. The test examples are a random part of them, with
    each text's share as in training.
    """
    readers = [range(i, workers, len(names)) for i in range(len(names))]
    train, test = [], []
    for name, own in zip(names, readers, strict=True):
        tokens = _tokens(folders, name)
        count = len(tokens) // (context + 1)
        rows = tokens[: count * (context + 1)].reshape(count, context + 1)
        rows = np.random.default_rng(0).permutation(rows)
        held_out = min(TEST_TEXTS, count // 10) * len(own) // workers
        test.append(rows[:held_out])
        train.append(rows[held_out:])

    def examples(rows):
        return rows[..., :-1].astype(np.int32), rows[..., 1:].astype(np.int32)

    def batches(seed, steps):
        rng = np.random.default_rng(seed)
        drawn = np.empty((workers, steps, BATCH_TEXTS, context + 1), np.uint8)
        for name, rows, own in zip(names, train, readers, strict=True):
            shape = len(own), steps, BATCH_TEXTS
            if np.prod(shape) > len(rows):
                raise UsageError(
                    f"the text {name!r} has {len(rows):,} examples, and a run that "
                    f"repeats none needs {np.prod(shape):,}: pass the whole text, or a "
                    "smaller length."
                )
            drawn[own] = rows[rng.choice(len(rows), shape, replace=False)]
        return examples(drawn)

    return Data(batches, examples(np.concatenate(test)))


def pooled(data: Data, workers: int) -> Data:
    """Gives one worker the batches of the first `workers` workers."""

    def joined(x: np.ndarray) -> np.ndarray:
        return np.concatenate(x[:workers], axis=1)[None]

    def batches(seed: int, steps: int) -> Examples:
        inputs, labels = data.batches(seed, steps)
        return joined(inputs), joined(labels)

    return Data(batches, data.test)


def pictures(
    name: str,
    own_classes: bool,
    folders: Folders,
    workers: int,
    batch: int = BATCH_IMAGES,
) -> Data:
    """Divides images among the workers, at random or sorted by their labels."""
    dataset = images.load(name, folders.data)
    parts = images.partition(dataset.y_train, workers, 0 if own_classes else 100)

    def batches(seed, steps):
        rng, needed = np.random.default_rng(seed), steps * batch
        epochs = -(-needed // parts.shape[1])
        orders = np.hstack([rng.permuted(parts, axis=1) for _ in range(epochs)])
        drawn = orders[:, :needed].reshape(workers, steps, batch)
        return dataset.x_train[drawn], dataset.y_train[drawn]

    return Data(batches, (dataset.x_test, dataset.y_test))
