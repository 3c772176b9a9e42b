"""Runs of the engine on a quadratic, with parameters as their only state."""

import contextlib
import functools
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax import engine
from tests.support.batches import target

RATE = 0.125
X = np.zeros(3, np.float32)


def quadratic(x, batch):
    return jax.grad(lambda x: jnp.sum((x - batch) ** 2) / 2)(x)


class Source:
    """Batches of which some draws fail. Those that a new iterator repeats never do."""

    def __init__(self, worker, batch=target, fails=lambda index: False, seconds=0.0):
        self.worker, self.batch, self.fails = worker, batch, fails
        self.seconds = seconds
        self.index = self.draws = 0

    def __iter__(self):
        for index in range(self.index):
            yield self.batch(self.worker, index)
        with contextlib.suppress(StopIteration):
            while True:
                yield next(self)

    def __next__(self):
        time.sleep(self.seconds)
        self.draws += 1
        if self.fails(self.draws):
            raise OSError(f"no disk at draw {self.draws}")
        self.index += 1
        return self.batch(self.worker, self.index - 1)


ONE = jax.devices()[:1]
# On one device, most runs share one compilation.
start = functools.partial(
    engine.run, quadratic, X, optimizer=optax.sgd(RATE), devices=ONE
)


def threads():
    return [t for t in threading.enumerate() if t.name.startswith("decentral_jax")]


def replayed(result, batch=target, rate=RATE):
    """Replays the trace and the batch indices; returns the last iterate."""
    iterates = [X]
    for k, (worker, index) in enumerate(
        zip(result.trace.workers, result.batch_indices, strict=True)
    ):
        stale = iterates[k - result.trace.staleness[k]]
        iterates.append(iterates[-1] - rate * (stale - batch(worker, index)))
    return iterates[-1]
