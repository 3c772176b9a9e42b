"""The training tasks: an image model and a language model.

The JAX hosts, the PyTorch hosts, and the tuning on one device read the same arrays.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import flax.linen as nn
import flax.traverse_util
import jax
import numpy as np
import optax
from jax.typing import ArrayLike

from experiments.data import images, text
from experiments.training import models

MOST_STEPS = 8192
EVERY = 128  # steps between evaluations
CONTEXT = 32  # characters per example
# What the hosts exchange to check the planner.
PLANNED = [np.zeros((1000, 1000), np.float32), np.zeros(1000, np.float32)]


class Best(NamedTuple):
    """How an algorithm reaches the target with the fewest steps, given its period."""

    rate: float
    steps: int
    period: int = 1  # steps per exchange

    @property
    def every(self) -> int:
        """Steps between evaluations on a network, which are whole periods."""
        return math.lcm(EVERY, self.period)


class Task(NamedTuple):
    """A model with its data, local optimizer, and target."""

    model: nn.Module
    load: Callable[[str], tuple[np.ndarray, ...]]  # from a folder to x, y, and tests
    batch: int  # examples per worker and step
    optimizer: Callable[..., optax.GradientTransformation]  # from the rate
    rates: tuple[float, ...]  # that `benchmarks.network.tuning` tries
    # By algorithm, for the periods that may be fastest on some network. The first one
    # serves benchmarks that run only one.
    best: dict[str, list[Best]]
    target: float  # test loss

    def loss(self, params: Any, x: ArrayLike, y: ArrayLike) -> jax.Array:
        """Returns the mean loss of some examples."""
        logits: Any = self.model.apply({"params": params}, x)
        return optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()


def _mnist(folder: str) -> tuple[np.ndarray, ...]:
    data = images.load("mnist", folder)
    return data.x_train, data.y_train, data.x_test[::4], data.y_test[::4]


def _shakespeare(folder: str) -> tuple[np.ndarray, ...]:
    found = text.load_text("shakespeare", folder)
    x_test, y_test = text.segments(found.tokens_test, CONTEXT)
    return *text.segments(found.tokens_train, CONTEXT), x_test[::8], y_test[::8]


TASKS = {
    "image": Task(
        models.MLP((512,), 10),
        _mnist,
        batch=8,
        optimizer=partial(optax.sgd, momentum=0.9),
        rates=(0.01, 0.02, 0.03, 0.05, 0.1),
        best={
            "all-reduce": [Best(0.05, 2560)],
            "one-peer gossip": [Best(0.05, 2816)],
            "DiLoCo": [
                Best(0.03, 3072, period=16),
                Best(0.03, 3200, period=32),
                Best(0.03, 3456, period=64),
                Best(0.02, 4352, period=128),
                Best(0.02, 4608, period=256),
                Best(0.02, 5120, period=512),
            ],
            "1-bit DiLoCo": [Best(0.03, 3328, period=32), Best(0.03, 4096, period=64)],
        },
        target=0.065,
    ),
    "language": Task(
        models.Transformer(66, width=128),
        _shakespeare,
        batch=1,
        optimizer=partial(optax.adamw, weight_decay=0.1),
        rates=(0.0005, 0.001, 0.002),
        best={
            "all-reduce": [Best(0.001, 2176)],
            "one-peer gossip": [Best(0.002, 2688)],
            "DiLoCo": [
                Best(0.001, 3072, period=16),
                Best(0.001, 3584, period=32),
                Best(0.001, 4736, period=64),
                Best(0.001, 5504, period=128),
            ],
            "1-bit DiLoCo": [
                Best(0.001, 3456, period=16),
                Best(0.001, 3328, period=8),
                Best(0.001, 3968, period=32),
            ],
        },
        target=2.0,
    ),
}


def arrays(
    task: Task, folder: str, workers: int, seed: int = 0
) -> dict[str, np.ndarray]:
    """Returns the examples, those of each batch, and the initial parameters.

    Each worker draws from its own part of the examples: `batches` are indices, shape
    `[MOST_STEPS, workers, batch]`. All other names are those of parameters.
    """
    x, y, x_test, y_test = task.load(folder)
    rng = np.random.default_rng(seed)
    parts = rng.permutation(len(x) // workers * workers).reshape(workers, -1)
    drawn = rng.integers(parts.shape[1], size=(MOST_STEPS, workers, task.batch))
    batches = np.take_along_axis(parts[None], drawn, axis=2).astype(np.int32)
    params: Any = task.model.init(jax.random.key(seed), x[:1])["params"]
    params = flax.traverse_util.flatten_dict(params, sep="/")
    examples = {"x": x, "y": y, "x_test": x_test, "y_test": y_test, "batches": batches}
    return {**examples, **params}
