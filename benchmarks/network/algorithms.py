"""Algorithms of the network benchmark, and their training on any workers."""

import time
from collections.abc import Callable
from typing import Any

import flax.traverse_util
import jax
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.network import tasks

EXAMPLES = "x", "y", "x_test", "y_test", "batches"
OUTER = optax.sgd(0.7, momentum=0.6, nesterov=True)  # of DiLoCo


def algorithms(
    n: int, period: int, outer: optax.GradientTransformation = OUTER
) -> dict[str, Callable]:
    """Returns a dictionary from names to functions of the local optimizer.

    Args:
      n: Number of workers.
      period: Number of steps between exchanges of DiLoCo.
      outer: Its outer optimizer.
    """
    one_peer = dj.topology.one_peer_exponential(n)
    one_bit = dj.error_feedback(
        dj.compression.bidirectional(dj.compression.sign()), feedback=0.95
    )
    return {
        "all-reduce": dj.all_reduce_sgd,
        "one-peer gossip": lambda tx: dj.d_psgd(tx, one_peer),
        "DiLoCo": lambda tx: dj.diloco(tx, period=period, outer=outer),
        "1-bit DiLoCo": lambda tx: dj.diloco(
            tx, period=period, outer=outer, exchange=one_bit
        ),
    }


def train_step(
    task: tasks.Task, tx: optax.GradientTransformation
) -> Callable[..., tuple[Any, Any]]:
    """Returns the training step of one worker."""

    def step(params, opt_state, batch):
        grads = jax.grad(task.loss)(params, *batch)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    return step


class Training:
    """Training of one task by one algorithm.

    Args:
      workers: The workers, on one device or on the network.
      task: The model and the local optimizer.
      arrays: The result of `tasks.arrays`.
      make: Function from the local optimizer to the algorithm.
      rate: Learning rate.
    """

    def __init__(
        self,
        workers: dj.Workers,
        task: tasks.Task,
        arrays: dict[str, np.ndarray],
        make: Callable,
        rate: float,
    ):
        params = {k: v for k, v in arrays.items() if k not in EXAMPLES}
        self.x, self.y, *test, self.batches = (arrays[k] for k in EXAMPLES)
        tx = make(task.optimizer(rate))

        def measure(params, opt_state, part):
            return dj.average(task.loss(dj.eval_params(opt_state, params), *part))

        self.workers, self.done = workers, 0
        self.step = workers.spmd(train_step(task, tx), donate_argnums=(0, 1))
        self.measure = workers.spmd(measure)
        self.test = workers.shard(dj.data.split(tuple(test), workers)[0])
        params = workers.replicate(flax.traverse_util.unflatten_dict(params, sep="/"))
        self.state = params, workers.spmd(tx.init)(params)

    def run(self, steps: int) -> float:
        """Runs some training steps, and returns the seconds that they take."""
        chosen = self.batches[(self.done + np.arange(steps)) % len(self.batches)]
        batches = [self.workers.shard((self.x[c], self.y[c])) for c in chosen]
        start = time.perf_counter()
        for batch in batches:
            self.state = self.step(*self.state, batch)
        jax.block_until_ready(self.state)
        self.done += steps
        return time.perf_counter() - start

    def loss(self) -> float:
        """Returns the test loss of the averaged model."""
        found = self.measure(*self.state, self.test)
        return float(found.addressable_shards[0].data[0])

    def until(self, target: float) -> int | None:
        """Trains until the test loss is at most the target; returns the steps."""
        while self.done < tasks.MOST_STEPS:
            self.run(tasks.EVERY)
            if self.loss() <= target:
                return self.done
        return None
