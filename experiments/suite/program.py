"""An ordinary linen program for a task, and its call of `dj.compare`."""

import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax.training import train_state

import decentral_jax as dj
from experiments.suite.calls import Call, Job, plain
from experiments.suite.tasks import EPOCHS, Batch, Optimizer, Task, reshuffled, take


class TrainState(train_state.TrainState):
    """With the variables that are not parameters."""

    statistics: Any


def compare(
    job: Job, calls: Mapping[str, Call], rates: Sequence[float], seeds: int
) -> dj.comparison.Comparison:
    """Runs some calls, which must all have hubs or none, and all order or none."""
    task, (first, *_) = job.task, [*calls.values(), Call(plain)]
    batches, step = functools.partial(task.batches, job.workers), train_step
    if first.orders_examples:
        batches, step = _in_epochs(job)
    return dj.compare(
        _init(task),
        step,
        batches,
        functools.partial(_held_out_loss, task),
        workers=dj.Workers(job.hubs if first.has_hubs else job.workers),
        optimizer=functools.partial(plain, job),
        methods={x: functools.partial(call.make, job) for x, call in calls.items()},
        rates=rates,
        steps=task.steps,
        seeds=seeds,
        evaluations=1,
    )


def shapes(task: Task) -> Any:
    """Returns the shapes and dtypes of a task's parameters."""
    return jax.eval_shape(lambda: _init(task)(optax.identity(), 0).params)


def _init(task: Task) -> Callable[[Optimizer, int], TrainState]:
    example = take(task.test, slice(1))
    start = jax.jit(functools.partial(task.model.init, train=False))

    def init(tx: Optimizer, seed: int) -> TrainState:
        variables = start(jax.random.key(seed), example)
        params = variables.pop("params")
        return TrainState.create(
            apply_fn=task.model.apply, params=params, statistics=variables, tx=tx
        )

    return init


def _gradient(state: TrainState, batch: Batch) -> tuple[Any, Any]:
    """Returns the gradient, and the new statistics."""

    def loss(params: Any) -> Any:
        variables = {"params": params, **state.statistics}
        return state.apply_fn(variables, batch, train=True, mutable=["batch_stats"])

    gradient = jax.grad(loss, has_aux=True)
    # Only the ResNet has statistics, and its convolutions are faster in turns.
    return (dj.in_turns(gradient) if state.statistics else gradient)(state.params)


def train_step(state: TrainState, batch: Batch) -> TrainState:
    """Takes one worker's step."""
    grads, statistics = _gradient(state, batch)
    return state.apply_gradients(grads=grads, statistics=statistics)


def _held_out_loss(task: Task, state: TrainState) -> jax.Array:
    return _loss(task.model, {"params": state.params, **state.statistics}, task.test)


@functools.partial(jax.jit, static_argnums=0)
def _loss(model: Any, variables: Any, batch: Batch) -> jax.Array:
    return model.apply(variables, batch, train=False)


def _in_epochs(job: Job) -> tuple[Callable[[int], Iterator[Batch]], Callable[..., Any]]:
    """Returns batches and a step for so few examples that a run has `EPOCHS` epochs.

    A batch has only the numbers of examples. D-GraB replaces them by its own choice,
    from the same shard. An example's noise is drawn once, so that it repeats, too.
    """
    size = job.task.batch_size
    count = job.workers * size * (job.task.steps // EPOCHS)
    one_batch = dataclasses.replace(job.task, batch_size=count).batches(1, seed=0)
    examples = jax.tree.map(jnp.asarray, next(one_batch))
    shards = np.arange(count).reshape(job.workers, -1)

    def batches(seed: int) -> Iterator[np.ndarray]:
        rng = np.random.default_rng(seed)
        orders = [reshuffled(shard, size, rng) for shard in shards]
        return map(np.concatenate, zip(*orders, strict=True))

    def step(state: TrainState, rows: jax.Array) -> TrainState:
        if not isinstance(state.opt_state[0], dj.OrderingState):  # pyright: ignore
            return train_step(state, take(examples, rows))
        microbatches = jnp.asarray(shards).reshape(job.workers, -1, size // 2)
        pair = []
        for rows in microbatches[
            dj.worker_index(), dj.next_examples(state.opt_state, 2)
        ]:
            grads, statistics = _gradient(state, take(examples, rows))
            state = state.replace(statistics=statistics)
            pair.append(grads)
        return state.apply_gradients(grads=jax.tree.map(lambda *x: jnp.stack(x), *pair))

    return batches, step
