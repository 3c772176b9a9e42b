"""One host of `benchmarks.race.overlap`."""

from benchmarks.support import answers  # isort: skip

import functools
import os
import time

import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.race.jax_model import CLIP, adamw, model_of, padded
from benchmarks.race.task import BATCH, CONTEXT, TASK
from experiments.quality.data import VOCABULARY
from experiments.quality.training import loss_of


class Trainer:
    """Has a compiled step with an exchange, and one without."""

    def __init__(self, ratio: float):
        # The padding sleeps in a thread of XLA's pool, which must not be the only one.
        os.environ["PJRT_NPROC"] = "4"
        answers.join()
        workers = dj.Workers(answers.SIZE)
        self._model = model_of(TASK)
        shape = answers.SIZE, BATCH, CONTEXT + 1
        rows = np.random.default_rng(0).integers(VOCABULARY, size=shape, dtype="int32")
        self._rows = workers.shard(rows)
        params = jax.jit(self._model.init)(jax.random.key(0), rows[0, :, :-1])
        alone = adamw(1e-3, 0.01)
        together = dj.send_less(alone, ratio=ratio, streaming=True)
        self._steps = {}
        self._states = {}
        for sends, optimizer in (False, alone), (True, together):
            tx = optax.chain(CLIP, optimizer)
            self._steps[sends] = workers.spmd(functools.partial(self._step, tx), (0, 1))
            self._states[sends] = workers.replicate((params, jax.jit(tx.init)(params)))
            self.seconds_per_step(2, sends, 0)

    def seconds_per_step(self, steps: int, sends: bool, padded_seconds: float) -> float:
        """Takes some steps, and returns their mean time."""
        start = time.monotonic()
        for _ in range(steps):
            self._due = time.monotonic() + padded_seconds
            results = self._steps[sends](*self._states[sends], self._rows)
            self._states[sends] = jax.block_until_ready(results)
        return (time.monotonic() - start) / steps

    def _step(
        self,
        tx: optax.GradientTransformation,
        params: optax.Params,
        state: optax.OptState,
        rows: jax.Array,
    ) -> tuple[optax.Params, optax.OptState]:
        def loss(params):
            return loss_of(self._model.apply(params, rows[:, :-1]), rows[:, 1:])

        grads = padded(jax.grad(loss)(params), self._wait)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    def _wait(self) -> None:
        time.sleep(max(self._due - time.monotonic(), 0))


if __name__ == "__main__":
    answers.obey({"trainer": Trainer})
