"""The steps that a call needs for the all-reduce's loss, in a simulation."""

import dataclasses
import functools

import numpy as np

from benchmarks.scenes.settings import (
    ALL_CALLS,
    APAM,
    EPOCH_STEPS,
    FAST_ONLY,
    MEANS,
    Scene,
)
from experiments.suite import program
from experiments.suite.calls import Job

SEEDS = 3


def stretched(scene: Scene, job: Job, name: str, steps: int) -> Job:
    """Returns a call's run. A step of APAM has as many gradients as there are hosts."""
    steps *= job.workers if name == APAM else 1
    task = dataclasses.replace(job.task, steps=steps, epochs=steps // EPOCH_STEPS)
    hosts = scene.without_slow_hosts() if name.endswith(FAST_ONLY) else scene
    return Job(task, job.optimizer, len(hosts.waits))


@functools.cache
def losses(scene: Scene, job: Job, name: str, steps: int) -> np.ndarray:
    """Returns the loss of each seed, after a run with the all-reduce's settings."""
    call = ALL_CALLS[name.removesuffix(FAST_ONLY)]
    call = call._replace(has_epochs=bool(scene.epochs))
    run = stretched(scene, job, name, steps)
    return program.train(run, call, [job.rate], SEEDS).losses[0]


def steps_to_loss(scene: Scene, job: Job, name: str) -> float | None:
    """Interpolates between two lengths of runs; None stands for more than the longest.

    No call counts as needing fewer steps than the shortest run.
    """
    if name in MEANS:
        return job.task.steps
    target = losses(scene, job, "pmean", job.task.steps).mean()
    shorter = None
    for length in scene.lengths:
        steps = round(length * job.task.steps)
        loss = losses(scene, job, name, steps).mean()
        if loss <= target:
            if shorter is None:
                return steps
            return float(np.interp(target, (loss, shorter[0]), (steps, shorter[1])))
        shorter = loss, steps
    return None
