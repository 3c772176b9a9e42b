"""The tasks of the suite, and the methods that it compares on them."""

from collections.abc import Callable
from functools import partial
from typing import Literal, NamedTuple

import flax.linen as nn
import optax

import decentral_jax as dj
from experiments.quality.data import VOCABULARY, Data, Folders, pictures, texts
from experiments.training import optimizers
from experiments.training.models import MLP, PatchCNN, Transformer

RATIOS = (30, 200, 1000)


class Task(NamedTuple):
    """A model, its data, and its optimizer."""

    model: nn.Module
    data: Callable[[Folders, int], Data]  # also takes the number of workers
    optimizer: Callable[..., optax.GradientTransformation]
    rate: float  # at which the search for the all-reduce's best rate begins
    steps: int
    workers: int = 8
    measure: Literal["loss", "accuracy"] = "loss"
    different_data: bool = False
    pretraining: "Task | None" = None  # whose all-reduce yields the initial weights
    held_out: bool = False  # whether the rule that it measures was fixed without it
    brief: bool = False  # whether it has one seed, and no other rates


def _language(name: str, context: int = 32) -> Callable[[Folders, int], Data]:
    return partial(texts, [name], context)


_LANGUAGE = Task(
    Transformer(VOCABULARY, width=32, heads=2),
    _language("dictionary"),
    partial(optimizers.adamw, b2=0.95),
    rate=0.01,
    steps=2400,
)
_IMAGES = Task(
    PatchCNN(10),
    partial(pictures, "mnist", False),
    optimizers.momentum_sgd,
    rate=0.1,
    steps=1200,
    measure="accuracy",
)
_OWN_CLASSES = _IMAGES._replace(
    model=PatchCNN(10, batch_norm=False),
    data=partial(pictures, "mnist", True),
    different_data=True,
)

TASKS = {
    "language": _LANGUAGE,
    "language-muon": _LANGUAGE._replace(optimizer=optimizers.muon, rate=0.02),
    "mnist": _IMAGES,
    "mnist-large-batch": _IMAGES._replace(
        model=MLP((32,), 10),
        data=partial(pictures, "mnist", False, batch=128),
        rate=0.4,
        steps=300,
    ),
    "fine-tuning": _LANGUAGE._replace(
        data=_language("shakespeare"), steps=300, pretraining=_LANGUAGE
    ),
    "own-classes": _OWN_CLASSES._replace(optimizer=_LANGUAGE.optimizer, rate=0.01),
    "own-classes-sgd": _OWN_CLASSES,
    "own-texts": _LANGUAGE._replace(
        data=partial(texts, ["dictionary", "shakespeare", "wikitext2"], 32),
        different_data=True,
    ),
    "language-large": _LANGUAGE._replace(
        model=Transformer(256, width=64), data=_language("dictionary", context=64)
    ),
    "cifar10": _IMAGES._replace(
        data=partial(pictures, "cifar10", False), rate=0.025, steps=600
    ),
    "language-16": _LANGUAGE._replace(workers=16, steps=1200),
    "language-long": _LANGUAGE._replace(steps=7200, brief=True),
    "wikipedia-4": _LANGUAGE._replace(
        data=_language("wikitext2"),
        optimizer=optimizers.adamw,
        steps=1800,
        workers=4,
        held_out=True,
    ),
    "shakespeare-sgd": _LANGUAGE._replace(
        data=_language("shakespeare"),
        optimizer=optimizers.momentum_sgd,
        rate=0.2,
        steps=900,
        held_out=True,
    ),
}


class Method(NamedTuple):
    """How the workers of a task communicate."""

    kind: Literal["all-reduce", "one worker", "send_less", "plain averaging"]
    ratio: int = 1  # times fewer bytes than the all-reduce

    def wrap(
        self, optimizer: optax.GradientTransformation, task: Task
    ) -> optax.GradientTransformation:
        """Returns the transformation that each worker runs."""
        if self.kind == "send_less":
            return dj.send_less(
                optimizer,
                ratio=self.ratio,
                num_steps=task.steps,
                different_data=task.different_data,
            )
        if self.kind == "plain averaging":
            return dj.local_sgd(optimizer, period=self.ratio)
        return dj.all_reduce_sgd(optimizer)


class Variant(NamedTuple):
    """A method with settings of its own."""

    kind: str
    make: Callable[[optax.GradientTransformation], optax.GradientTransformation]

    def wrap(
        self, optimizer: optax.GradientTransformation, task: Task
    ) -> optax.GradientTransformation:
        """Returns the transformation that each worker runs."""
        return self.make(optimizer)


ALL_REDUCE = Method("all-reduce")
ALONE = Method("one worker")
