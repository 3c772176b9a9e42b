"""APAM in the engine, with a process for each worker, which talk over loopback."""

from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.scenes import steps
from benchmarks.scenes.settings import APAM, COMPUTE, Scene, master
from benchmarks.scenes.waiting import after_wait
from experiments.suite.calls import Job
from experiments.suite.tasks import take

TIMED_STEPS = 100


def step_time(scene: Scene, job: Job) -> float:
    """Returns the milliseconds for as many gradients as an all-reduce has in a step."""
    job = steps.stretched(scene, job, APAM, TIMED_STEPS)
    task, n = job.task, job.workers

    def batches(worker: int) -> Iterator[Any]:
        for batch in task.batches(n, seed=0):
            own = take(batch, slice(worker, None, n))
            yield own, np.float32(scene.waits[worker] * COMPUTE)

    def loss(params: Any, examples: Any) -> Any:
        return task.model.apply({"params": params}, examples, train=True)

    def gradient(params: Any, batch: Any) -> Any:
        examples, seconds = batch
        return jax.grad(loss)(after_wait(float, params, seconds), examples)

    run = dj.engine.run(
        *(gradient, task.start(0)[0], batches, master(job, job.rate), task.steps),
        num_workers=n,
        actors={"num_cpus": 0.1},
        timeout=300,
    )
    return 1000 * run.seconds / TIMED_STEPS
