"""What the tests of all claims share: their data, and where their results go."""

from typing import Any, NamedTuple

import numpy as np

from decentral_jax._core.wording import counted
from experiments import report
from experiments.catalog import Entry
from experiments.data import images
from experiments.training import models, results
from experiments.training.loop import Setting
from experiments.training.resuming import Memory

DATA = "MNIST, reduced to 14 by 14 pixels"
NETWORK = "a network with one hidden layer of 32 units"
# Training examples on which the train loss is measured.
MEASURED = 2000


class Bench(NamedTuple):
    """The data and the output of one command."""

    dataset: images.Dataset
    seeds: int
    shorter: int  # divisor of the lengths of all runs
    memory: Memory
    output: report.Output

    def setting(self, workers: int, model: str = "small_mlp", **fields: Any) -> Setting:
        """Returns a setting in which the workers divide the data at random."""
        return Setting(
            dataset=self.dataset,
            parts=images.partition(self.dataset.y_train, workers, shuffled=100.0),
            model=models.get_model(model, self.dataset.num_classes),
            seeds=tuple(range(self.seeds)),
            measured=MEASURED,
            **fields,
        )

    def train(
        self, entries: dict[str, Entry], setting: Setting, title: str
    ) -> dict[str, results.Result]:
        """Returns the results by name. `title` must be unique in the command."""
        progress = self.output.progress
        found = results.run_all(entries, setting, progress, title, self.memory)
        return {result.name: result for result in found}

    @property
    def spread_note(self) -> str:
        """The sentence that explains the cells of a table."""
        return (
            "Figures with ± are the mean and standard deviation over "
            f"{counted(self.seeds, 'seed')}."
        )


def halved(dataset: images.Dataset) -> images.Dataset:
    """Replaces each block of 2 by 2 pixels with its mean, rounded to a byte."""

    def pooled(x: np.ndarray) -> np.ndarray:
        count, height, width, channels = x.shape
        blocks = x.reshape(count, height // 2, 2, width // 2, 2, channels)
        return np.round(255 * blocks.mean((2, 4))) / np.float32(255)

    return dataset._replace(
        x_train=pooled(dataset.x_train), x_test=pooled(dataset.x_test)
    )


def doublings(lowest: float, count: int) -> tuple[float, ...]:
    """Returns a grid of learning rates, each twice the one before."""
    return tuple(lowest * 2**k for k in range(count))


def speed_ups(alone: np.ndarray, times: np.ndarray) -> np.ndarray:
    """Returns by seed how much sooner runs are; NaN if any has missed its goal."""
    if np.isinf(alone).any() or np.isinf(times).any():
        return np.full(len(times), np.nan)
    return alone.mean() / times


def spread_if_reached(values: np.ndarray, digits: int) -> str:
    """Formats times or speed-ups, which are not finite if a run has missed its goal."""
    return report.spread(values, digits) if np.isfinite(values).all() else "not reached"
