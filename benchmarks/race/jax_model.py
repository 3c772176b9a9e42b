"""The model and the optimizer of the race, in JAX."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from flax.traverse_util import unflatten_dict

import decentral_jax as dj
from benchmarks.race.task import B2, LARGEST_NORM, Task
from experiments.quality.data import VOCABULARY
from experiments.quality.training import loss_of
from experiments.training.models import Transformer
from experiments.training.optimizers import muon

CLIP = optax.clip_by_global_norm(LARGEST_NORM)


def model_of(task: Task) -> Transformer:
    """Constructs the model."""
    return Transformer(VOCABULARY, task.width, task.layers, task.heads)


def loss_fn(task: Task, params: dict[str, Any], rows: Any) -> jax.Array:
    """Returns the mean cross-entropy; the keys of the parameters are their paths."""
    variables = {"params": unflatten_dict(params, "/")}
    return loss_of(model_of(task).apply(variables, rows[:, :-1]), rows[:, 1:])


def adamw(rate: optax.ScalarOrSchedule, decay: float) -> optax.GradientTransformation:
    """Constructs the optimizer, without its clipping."""
    return optax.adamw(rate, b2=B2, weight_decay=decay)


def optimizer_of(rate: Any, settings: dict[str, Any]) -> optax.GradientTransformation:
    """Constructs AdamW or Muon."""
    return (muon if settings.get("muon") else adamw)(rate, settings["decay"])


def send_less(
    optimizer: optax.GradientTransformation, settings: dict[str, Any]
) -> optax.GradientTransformation:
    """Wraps an optimizer, with the clipping in front."""
    algorithm = dj.send_less(
        optimizer,
        ratio=settings["ratio"],
        num_steps=settings["steps"],
        outer=settings["outer"],
        streaming=settings["streaming"],
    )
    return optax.chain(CLIP, algorithm)


def padded(grads: optax.Updates, wait: Callable[[], None]) -> optax.Updates:
    """Returns a gradient only after `wait`, as if it took so long to compute."""

    def one(_: jax.Array) -> np.float32:
        wait()
        return np.float32(1)

    like = jax.ShapeDtypeStruct((), "float32")
    return optax.tree.scale(jax.pure_callback(one, like, optax.tree.norm(grads)), grads)
