"""One host of `benchmarks.race.predicted`."""

from benchmarks.support import answers  # isort: skip

import functools
import itertools
import statistics
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.race import predicted_task as task

TIMED_STEPS = 20


class Host:
    """Measures and trains as a user would, with a wait for each batch of a worker."""

    def __init__(self, wait: float):
        answers.join()
        self._wait = wait
        self._workers = dj.Workers(answers.SIZE)
        self._compiled: dict[str, Callable[..., task.State]] = {}

    def network(self) -> dict[str, Any]:
        """Returns the arguments of a `dj.planning.Network`."""
        network = dj.planning.measure(self._workers)
        return {
            "bandwidth": network.bandwidth.tolist(),
            "latency": network.latency.tolist(),
            "measured": network.measured,
        }

    def compute(self) -> float:
        """Returns the mean seconds of a worker's step without communication."""
        steps = self._steps("optimizer", parts_alone=1, seed=0)
        return statistics.fmean(x for x, _ in itertools.islice(steps, TIMED_STEPS))

    def train(
        self, call: str, parts_alone: int, seed: int, target: float, most_steps: int
    ) -> tuple[float, float, bool]:
        """Returns the steps and the seconds to a loss, and whether it was reached.

        The clock stops for evaluations, between which the loss is interpolated.
        """
        steps = itertools.islice(self._steps(call, parts_alone, seed), most_steps)
        clock, last_loss = [0.0], np.inf
        for count, (seconds, (params, opt_state)) in enumerate(steps, 1):
            clock.append(clock[-1] + seconds)
            if count % task.EVALUATE_EVERY:
                continue
            loss = float(task.evaluate(self._workers.model(opt_state, params)))
            if loss <= target:
                surplus = task.EVALUATE_EVERY * (target - loss) / (last_loss - loss)
                needed = count - surplus
                return needed, float(np.interp(needed, range(count + 1), clock)), True
            last_loss = loss
        return most_steps, clock[-1], False

    def _steps(
        self, call: str, parts_alone: int, seed: int
    ) -> Iterator[tuple[float, task.State]]:
        """Yields each step's seconds and state.

        With `parts_alone`, all hosts act as one machine, which computes so many parts
        of the batch. With 0, each host has its own part.
        """
        n, tx = answers.SIZE, task.algorithm(call)
        if call not in self._compiled:
            step = functools.partial(task.step, tx=tx)
            self._compiled[call] = self._workers.spmd(step)
        step = self._compiled[call]

        def divided(x: np.ndarray) -> np.ndarray:
            if parts_alone:
                return np.stack([x[: parts_alone * task.BATCH]] * n)
            return x.reshape(n, task.BATCH, -1)

        batches = (
            self._workers.shard(jax.tree.map(divided, batch))
            for batch in task.batches(n, seed)
        )
        state = self._workers.replicate(task.init(tx, seed))
        first = next(batches)
        jax.block_until_ready(step(*step(*state, first), first))  # compiles
        jax.block_until_ready(self._workers.model(state[1], state[0]))  # waits for all
        for batch in itertools.chain([first], batches):
            start = time.monotonic()
            time.sleep(max(parts_alone, 1) * self._wait)
            state = jax.block_until_ready(step(*state, batch))
            yield time.monotonic() - start, state


if __name__ == "__main__":
    answers.obey({"host": Host})
