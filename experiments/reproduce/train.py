"""The training program of all five papers: Flax nnx on whatever devices there are."""

import functools
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from experiments.data.images import Dataset
from experiments.reproduce.batches import Batch, batches
from experiments.reproduce.experiment import Run
from experiments.reproduce.layers import on_cpu

Curve = list[dict[str, float]]  # the step and the results of each evaluation


def loss_fn(model: Any, batch: Batch) -> jax.Array:
    """Returns the mean cross-entropy."""
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(model(images), labels).mean()


def train_step(
    model: nnx.Module,
    optimizer: nnx.Optimizer,
    batch: Batch,
    needs_turns: bool = False,
    skips_idle: bool = False,
) -> None:
    """Takes the step of one worker."""
    gradient = nnx.grad(loss_fn)
    if skips_idle:
        arrives = dj.uses_gradient(optimizer.tx, optimizer)
        gradient = dj.in_turns(gradient, active=arrives)
    elif needs_turns or on_cpu():  # One worker's arrays fit into a CPU's cache.
        gradient = dj.in_turns(gradient)
    if batch[1].ndim == 1:
        grads = gradient(model, batch)
    else:  # D-GraB takes several gradients; its LeNet has no statistics.
        grads = jax.vmap(gradient, (None, 0))(model, batch)
    optimizer.update(model, grads)


def step_of(run: Run, workers: dj.Workers) -> Any:
    """Returns the step of all workers."""
    step = functools.partial(
        train_step, needs_turns=run.experiment.needs_turns, skips_idle=run.skips_idle
    )
    return workers.spmd(step, donate_argnums=(0, 1))


def new_model(run: Run, classes: int) -> nnx.Sequential:
    """Returns the initial model, which is the same for all methods with one seed."""
    return run.experiment.model(classes, run.experiment.width, nnx.Rngs(run.seed))


def train(
    run: Run,
    data: Dataset,
    folder: Path,
    evaluations: Sequence[int],
    on_step: Callable[[int], None],
) -> Curve:
    """Trains, or resumes. Evaluates and saves after the steps in `evaluations`."""
    workers = workers_of(run)
    model = new_model(run, data.num_classes)
    optimizer = nnx.Optimizer(model, run.method.make(run), wrt=nnx.Param)
    model, optimizer = workers.replicate((model, optimizer))
    step = step_of(run, workers)
    done, curve = 0, []
    with Checkpoints(folder, workers, keep=1) as checkpoints:
        if found := checkpoints.restore((model, optimizer)):
            done, (model, optimizer), curve = found.step, found.state, found.data
        stream = batches(run, data, workers, optimizer, done)
        for t in range(done + 1, run.experiment.steps + 1):
            step(model, optimizer, workers.shard(next(stream), local=True))
            on_step(t)
            if t in evaluations:
                mean = for_evaluation(workers.model(optimizer, model), run, data)
                results = evaluate(mean, data)
                curve = [*curve, {"step": t, **results}]
                if not math.isfinite(results["train loss"]):
                    break
                checkpoints.save(t, (model, optimizer), data=curve)
    return curve


def workers_of(run: Run) -> dj.Workers:
    """Uses as many devices of each process as can have equally many workers."""
    per_process = run.experiment.num_workers // jax.process_count()
    most = jax.local_device_count()
    count = max(k for k in range(1, most + 1) if per_process % k == 0)
    processes = range(jax.process_count())
    devices = [d for p in processes for d in jax.local_devices(p)[:count]]
    return dj.Workers(run.experiment.workers, devices)


def for_evaluation(model: nnx.Module, run: Run, data: Dataset) -> nnx.Module:
    """Returns the model, with new batch statistics if the experiment asks for them.

    With stale gradients, the running statistics can fit the last model so badly that
    they decide the order of the methods.
    """
    if not run.experiment.fresh_statistics:
        return model
    model, forward = nnx.clone(model), nnx.jit(loss_fn)
    # At the momentum 0.9, half a percent of the old statistics remains.
    shape = 50, run.experiment.batch_size
    for chosen in np.random.default_rng(0).integers(run.examples, size=shape):
        forward(model, (data.x_train[chosen], data.y_train[chosen]))
    return model


def evaluate(model: nnx.Module, data: Dataset) -> dict[str, float]:
    """Returns the loss on all training images, and the test accuracy in percent."""
    graph, state = nnx.split(
        nnx.with_attributes(
            model,
            deterministic=True,
            use_running_average=True,
            raise_if_not_found=False,
        )
    )
    leaves, structure = jax.tree.flatten(state)

    def logits(images: np.ndarray) -> np.ndarray:
        size = 40 if on_cpu() else 1000
        parts = np.split(images, range(size, len(images), size))
        forward = _forward(graph, structure)
        return np.concatenate([forward(leaves, part) for part in parts])

    loss = loss_fn(logits, (data.x_train, data.y_train))
    accuracy = np.mean(logits(data.x_test).argmax(1) == data.y_test)
    return {"train loss": float(loss), "test accuracy": 100 * float(accuracy)}


@functools.lru_cache(1)
def _forward(graph: Any, structure: Any) -> Callable[..., jax.Array]:
    return jax.jit(lambda leaves, x: nnx.merge(graph, structure.unflatten(leaves))(x))
