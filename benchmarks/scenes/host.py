"""One host of `benchmarks.scenes`."""

from benchmarks.support import answers  # isort: skip

import dataclasses
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.scenes.settings import ALL_CALLS, FAST_ONLY, SCENES
from benchmarks.scenes.waiting import after_wait


class Host:
    """Takes the real steps of a call, in which a wait stands for the gradient."""

    def __init__(self, scene: str, data_dir: str):
        answers.join()
        job = SCENES[scene].job(Path(data_dir))
        self._job = dataclasses.replace(job, workers=jax.process_count())
        self._wait = 0.0
        self._runs: dict[str, tuple[Callable[..., Any], Any]] = {}

    def set_wait(self, seconds: list[float]) -> None:
        """Takes the time of each host's gradient."""
        self._wait = seconds[answers.RANK]

    def seconds(self, name: str, steps: int) -> float:
        """Returns the seconds that some steps take."""
        if name not in self._runs:
            self._runs[name] = self._compiled(name)
        step, state = self._runs[name]
        start = time.monotonic()
        for _ in range(steps):
            state = jax.block_until_ready(step(*state))
        self._runs[name] = step, state
        return time.monotonic() - start

    def _gradient(self, params: Any) -> Any:
        params = after_wait(lambda: self._wait, params)
        return jax.tree.map(lambda x: x - 1, params)

    def _compiled(self, name: str) -> tuple[Callable[..., Any], Any]:
        job, call = self._job, ALL_CALLS[name.removesuffix(FAST_ONLY)]
        workers = dj.Workers(job.hubs if call.has_hubs else job.workers)
        tx = call.make(job, job.rate)

        @workers.spmd
        def step(params: Any, opt_state: Any) -> Any:
            gradient = self._gradient
            if call.has_hubs:
                gradient = dj.in_turns(gradient, active=dj.uses_gradient(tx, opt_state))
            factor = 1.0 + dj.worker_index(workers.axis_name)
            grads = optax.tree.scale(factor, gradient(params))
            if call.has_epochs:  # D-GraB takes those of two microbatches.
                grads = jax.tree.map(lambda x: jnp.stack([x, x / 2]), grads)
            updates, opt_state = tx.update(grads, opt_state, params)
            return optax.apply_updates(params, updates), opt_state

        params = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), job.task.shapes())
        return step, workers.replicate((params, jax.jit(tx.init)(params)))


if __name__ == "__main__":
    answers.obey({"host": Host})
