"""A task, the one from which the others derive, and how workers communicate."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import flax.linen as nn
import optax

import decentral_jax as dj
from experiments.quality.data import VOCABULARY, Data, Folders, texts
from experiments.training import optimizers
from experiments.training.models import Transformer


class Task(NamedTuple):
    """A model, its data, and its optimizer."""

    model: nn.Module
    data: Callable[[Folders, int], Data]  # also takes the number of workers
    optimizer: Callable[..., optax.GradientTransformation]
    rate: float  # at which the search for the all-reduce's best rate begins
    steps: int
    workers: int = 8
    brief: bool = False  # whether it has one seed


LANGUAGE = Task(
    Transformer(VOCABULARY, width=32, heads=2),
    partial(texts, 32),
    partial(optimizers.adamw, b2=0.95),
    rate=0.01,
    steps=2400,
)


class Method(NamedTuple):
    """How the workers of a task communicate."""

    kind: str
    # From the task's optimizer to the transformation that each worker runs.
    wrap: Callable[[optax.GradientTransformation], optax.GradientTransformation]


ALL_REDUCE = Method("all-reduce", dj.all_reduce_sgd)
ALONE = Method("one worker", dj.all_reduce_sgd)
