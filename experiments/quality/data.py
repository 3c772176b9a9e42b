"""The data of the tasks: texts that no worker sees twice, and images."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from experiments.data import files, images
from experiments.errors import MissingFileError, UsageError

# Tokens are the 95 printable characters of ASCII, and one for all other bytes.
VOCABULARY = 96
BATCH_TEXTS = 4  # examples per worker and step
BATCH_IMAGES = 4
TEST_TEXTS = 2048  # examples, or a tenth of a shorter text

Examples = tuple[np.ndarray, np.ndarray]  # inputs and labels


class Folders(NamedTuple):
    """Where the files are."""

    data: Path  # with MNIST
    dictionary: Path  # with gcide.dict.dz


class Data(NamedTuple):
    """The examples of one task for a number of workers."""

    # From a seed and a number of steps to examples `[workers, steps, batch, ...]`.
    batches: Callable[[int, int], Examples]
    test: Examples


@functools.cache
def _tokens(folders: Folders) -> np.ndarray:
    """Reads the dictionary as tokens."""
    try:
        _, content = files.read_file(folders.dictionary, "dictd", "gcide.dict.dz")
    except MissingFileError:
        raise MissingFileError(
            f"dictionary_dir='{folders.dictionary}' holds no gcide.dict.dz: "
            "install Debian's package dict-gcide, or pass its folder."
        ) from None
    codes = np.frombuffer(content, np.uint8)
    return np.where((codes < 32) | (codes > 126), 127, codes) - 32


def texts(context: int, folders: Folders, workers: int) -> Data:
    """Cuts the dictionary into examples, of which a random part is for testing."""
    tokens = _tokens(folders)
    count = len(tokens) // (context + 1)
    rows = tokens[: count * (context + 1)].reshape(count, context + 1)
    rows = np.random.default_rng(0).permutation(rows)
    test, train = np.split(rows, [min(TEST_TEXTS, count // 10)])

    def examples(rows):
        return rows[..., :-1].astype(np.int32), rows[..., 1:].astype(np.int32)

    def batches(seed, steps):
        shape = workers, steps, BATCH_TEXTS
        if np.prod(shape) > len(train):
            raise UsageError(
                f"the dictionary has {len(train):,} examples, and a run that "
                f"repeats none needs {np.prod(shape):,}: pass the whole text, or a "
                "smaller length."
            )
        drawn = np.random.default_rng(seed).choice(len(train), shape, replace=False)
        return examples(train[drawn])

    return Data(batches, examples(test))


def pooled(data: Data, workers: int) -> Data:
    """Gives one worker the batches of the first `workers` workers."""

    def joined(x: np.ndarray) -> np.ndarray:
        return np.concatenate(x[:workers], axis=1)[None]

    def batches(seed: int, steps: int) -> Examples:
        inputs, labels = data.batches(seed, steps)
        return joined(inputs), joined(labels)

    return Data(batches, data.test)


def mnist(folders: Folders, workers: int) -> Data:
    """Divides the images among the workers at random."""
    dataset = images.load("mnist", folders.data)
    parts = images.partition(dataset.y_train, workers, 100)

    def batches(seed, steps):
        rng, needed = np.random.default_rng(seed), steps * BATCH_IMAGES
        epochs = -(-needed // parts.shape[1])
        orders = np.hstack([rng.permuted(parts, axis=1) for _ in range(epochs)])
        drawn = orders[:, :needed].reshape(workers, steps, BATCH_IMAGES)
        return dataset.x_train[drawn], dataset.y_train[drawn]

    return Data(batches, (dataset.x_test, dataset.y_test))
