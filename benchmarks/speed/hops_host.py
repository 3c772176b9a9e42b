"""One process of `benchmarks.speed.hops`."""

from benchmarks.support.answers import RANK, SIZE, join, obey

join()

import time

import jax
import numpy as np
import optax
from jax import lax

import decentral_jax as dj

WIDTH = 64


def drawn(parameters: int, seed: int) -> list[np.ndarray]:
    """Returns two random matrices and two vectors, with about so many entries."""
    rows = parameters // WIDTH - 2
    shapes = (rows - rows // 3, WIDTH), (rows // 3, WIDTH), (WIDTH,), (WIDTH,)
    rng = np.random.default_rng(seed)
    return [rng.standard_normal(shape, np.float32) for shape in shapes]


class Run:
    """A run of `dj.send_less` in which every step exchanges."""

    def __init__(self, parameters: int, streaming: bool):
        # Without streaming, a ratio of 15 gives a period of one step.
        ratio = 200 if streaming else 15
        tx = dj.send_less(0.01, ratio=ratio, num_steps=1000, streaming=streaming)

        def update(carry, grads):
            params, state = carry
            updates, state = tx.update(grads, state, params)
            return optax.apply_updates(params, updates), state

        workers = dj.Workers(SIZE)
        params = workers.replicate(drawn(parameters, SIZE))
        self.carry = params, workers.spmd(tx.init)(params)
        # Each process reads only its own row.
        own = drawn(parameters, RANK)
        self.grads = workers.shard([np.broadcast_to(x, (SIZE, *x.shape)) for x in own])
        self.update = workers.spmd(update, donate_argnums=0)
        self.token = workers.replicate(np.zeros(SIZE, np.float32))
        self.meet = workers.spmd(lambda x: lax.all_to_all(x, "workers", 0, 0))

    def step(self) -> float:
        """Returns the seconds of a step that all processes begin together."""
        jax.block_until_ready(self.meet(self.token))
        start = time.perf_counter()
        self.carry = jax.block_until_ready(self.update(self.carry, self.grads))
        return time.perf_counter() - start

    def save(self, path: str) -> None:
        """Writes this process's model as one vector."""
        leaves = [np.ravel(x.addressable_data(0)) for x in self.carry[0]]
        np.save(path, np.concatenate(leaves))


obey({"Run": Run})
