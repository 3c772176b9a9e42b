"""One run of a user's program: the conventions of its state, its step, and its data."""

import dataclasses
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import numpy as np
import optax

from decentral_jax._core.nnx import is_optimizer
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import tied, tied_like, untied
from decentral_jax.communication import CommunicationCost
from decentral_jax.traffic import costs_of_step
from decentral_jax.workers import Workers

State = tuple[Any, ...]  # the arguments of the user's step before the batch


@dataclasses.dataclass(frozen=True)
class Program:
    """The user's functions; `dj.compare` describes them."""

    init: Callable[[optax.GradientTransformation, int], Any]
    step: Callable[..., Any]
    batches: Callable[[int], Iterable[PyTree]]
    evaluate: Callable[[Any], Any]

    def start(self, tx: optax.GradientTransformation, seed: int) -> State:
        """Returns one worker's first state."""
        state = self.init(tx, seed)
        if hasattr(state, "params") and hasattr(state, "opt_state"):
            return (state,)
        if type(state) is not tuple or len(state) < 2:
            raise TypeError(
                "init must return a TrainState, (model, optimizer), or (params, "
                f"opt_state), got a {type(state).__name__}: return the arguments that "
                "step takes before its batch."
            )
        return state

    def next_state(self, state: State, batch: PyTree) -> State:
        """Takes one worker's step."""
        old = jax.tree.structure(state)
        result = self.step(*state, batch)
        if any(map(is_optimizer, state)):
            return state
        new = (result if type(result) is tuple else (result,))[: len(state)]
        if jax.tree.structure(new) != old:
            raise TypeError(
                "step must return the new state first, as init returns it, got "
                f"{jax.tree.map(lambda _: '*', result)}: pass a function that returns "
                "the state, and after it anything else."
            )
        return new

    def loss(self, model: Any) -> float:
        """Evaluates one model."""
        loss = self.evaluate(model)
        is_array = isinstance(loss, jax.Array | np.ndarray | np.generic)
        if not (loss.shape == () if is_array else isinstance(loss, int | float)):
            raise TypeError(
                "evaluate must return one number, got the shapes "
                f"{jax.tree.map(np.shape, loss)}: return the mean held-out loss."
            )
        return float(loss)

    def first_batches(self, seed: int, steps: int, parts: int) -> Iterator[PyTree]:
        """Yields `steps` batches, each of which can be divided into `parts`."""
        count = 0
        for batch in itertools.islice(self.batches(seed), steps):
            shapes = [np.shape(x) for x in jax.tree.leaves(batch)]
            sizes = {shape[0] if shape else 0 for shape in shapes}
            if len(sizes) != 1 or min(sizes) % parts or not min(sizes):
                raise ValueError(
                    f"a batch must hold arrays [examples, ...] for all {parts} "
                    f"workers, got the shapes {shapes} in batch {count}: give all its "
                    f"arrays the same multiple of {parts} examples."
                )
            count += 1
            yield batch
        check_enough_batches(count, steps)


def check_enough_batches(count: int, steps: int) -> None:
    """Checks that there is a batch for each step."""
    if count < steps:
        raise ValueError(
            f"batches must have steps={steps} batches, got {count}: repeat the data, "
            "or pass fewer steps."
        )


class Trainer:
    """Trains with one transformation, for which all seeds share a compiled step.

    With `alone`, there is only one of the workers. Its axes keep their names, so that
    the step may still average over them.
    """

    def __init__(
        self,
        program: Program,
        tx: optax.GradientTransformation,
        workers: Workers,
        steps: int,
        alone: bool,
    ):
        self._program = program
        self._tx = tx
        self._steps = steps
        self._parts = workers.num_workers
        self._structures: dict[str, Any] = {}
        self._workers = _one_of(workers) if alone else workers
        self._step = self._workers.spmd(
            program.next_state, donate_argnums=0, in_place=False, batch_argnames="batch"
        )

    def costs(self) -> list[CommunicationCost]:
        """Returns what a worker sends in each step, without training."""
        batch = next(self._program.first_batches(0, 1, self._parts))
        part = jax.tree.map(lambda x: x[:: self._parts], batch)
        state = self._program.start(self._tx, 0)
        layout = self._workers.sizes, self._workers.inner

        def step(state: State, batch: PyTree) -> State:
            new = self._program.next_state(tied(state), batch)
            return untied(new, only_modules=True)

        state = untied(state, only_modules=True)
        return costs_of_step(step, state, part, self._steps, *layout)

    def curve(
        self, seed: int, evaluated: Iterable[int], report: Callable[[int, float], None]
    ) -> dict[int, float]:
        """Returns the loss after some steps, up to the first one that is not finite."""
        state, curve, due = self._start(seed), {}, set(evaluated)
        for count, batch in enumerate(self._batches(seed), start=1):
            state = self._step(state, batch)
            if count in due:
                curve[count] = self._loss(state)
                report(count, curve[count])
                if not math.isfinite(curve[count]):
                    break
        return curve

    def check_evaluation(self) -> None:
        """Evaluates a first model, so that an error there costs no training."""
        self._loss(self._start(0))

    def _loss(self, state: State) -> float:
        return self._program.loss(self._workers.model(*state[1::-1]))

    def _start(self, seed: int) -> State:
        """Returns the first state of all workers."""
        start = self._program.start(self._tx, seed)
        leaves, structure = jax.tree.flatten(start)
        # A new `functools.partial` or bound method in a model equals no earlier one, so
        # each seed would compile again. Structures that print alike count as the same.
        structure = self._structures.setdefault(str(structure), structure)
        return self._workers.replicate(tied_like(structure.unflatten(leaves), start))

    def _batches(self, seed: int) -> Iterator[PyTree]:
        """Yields the batches. One worker gets every n-th example, from all parts."""
        stride = self._parts // self._workers.num_workers
        batches = self._program.first_batches(seed, self._steps, self._parts)
        for count, batch in enumerate(batches):
            rows = slice(count % stride, None, stride)
            yield jax.tree.map(lambda x, rows=rows: x[rows], batch)


def _one_of(workers: Workers) -> Workers:
    """Returns a single worker with the same axes, on devices of this process."""
    devices = workers.mesh.local_devices[: math.prod(workers.inner.values())]
    return Workers(
        dict.fromkeys(workers.sizes, 1),
        devices,
        inner=workers.inner,
        explicit=bool(workers.mesh.explicit_axes),
    )
