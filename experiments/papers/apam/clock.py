"""Trains by the clock: the workers are threads of `dj.engine`, each at its own pace."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
from flax import nnx

import decentral_jax as dj
from experiments.data.images import Dataset
from experiments.reproduce.batches import Batch
from experiments.reproduce.experiment import Run
from experiments.reproduce.records import read_curve, write_json
from experiments.reproduce.train import (
    Curve,
    evaluate,
    for_evaluation,
    loss_fn,
    new_model,
)


def train_by_the_clock(
    run: Run,
    data: Dataset,
    folder: Path,
    evaluations: Sequence[int],
    on_step: Callable[[int], None],
) -> Curve:
    """Like `train`, with the seconds of training. The engine stops for evaluations."""
    assert run.method.master
    graph, params, statistics = nnx.split(
        new_model(run, data.num_classes), nnx.Param, ...
    )
    num_workers = run.experiment.num_workers
    per_step = 1 if run.method.is_asynchronous else num_workers

    def loss(params: Any, statistics: Any, batch: Batch) -> tuple[jax.Array, Any]:
        model = nnx.merge(graph, params, statistics, copy=True)
        return loss_fn(model, batch), (nnx.state(model, nnx.Not(nnx.Param)), {})

    def batches(worker: int) -> Iterator[Batch]:
        rng = np.random.default_rng([run.seed, worker])
        while True:
            chosen = rng.integers(run.examples, size=run.own_batch_size)
            yield data.x_train[chosen], data.y_train[chosen]

    gradient = jax.value_and_grad(loss, has_aux=True)
    master = run.method.master(run.rate)
    so_far = folder / "curve.json"
    curve = read_curve(so_far) if so_far.exists() else []
    for step in evaluations[len(curve) :]:
        try:
            result = dj.engine.run(
                gradient,
                params,
                batches,
                master,
                num_gradients=step * per_step,
                num_workers=num_workers,
                has_aux=True,
                model_state=statistics,
                synchronous=not run.method.is_asynchronous,
                on_progress=lambda progress: on_step(progress.applied // per_step),
                checkpoints=folder / "engine",
                checkpoint_every=step * per_step,
            )
        except FloatingPointError:
            diverged = dict.fromkeys(["seconds", "train loss", "test accuracy"], np.nan)
            return [*curve, {"step": step, **diverged}]
        model = nnx.merge(graph, result.eval_params, result.model_state)
        model = for_evaluation(model, run, data)
        curve.append({"step": step, "seconds": result.seconds, **evaluate(model, data)})
        write_json(so_far, {"curve": curve})
    return curve
