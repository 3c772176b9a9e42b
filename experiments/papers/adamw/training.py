"""One run of the example's model and step, in a loop that compiles once per method."""

import functools
from typing import Any, NamedTuple

import jax
import numpy as np
from flax import nnx

import decentral_jax as dj
from experiments.data.text import Text
from experiments.errors import UsageError
from experiments.papers.adamw.contenders import (
    CONTENDERS,
    SITUATIONS,
    Contender,
    Situation,
    example,
)

EVALUATED = 2048  # windows of each held-out part


class Task(NamedTuple):
    """What all runs share."""

    text: Text
    width: int
    steps: int  # gradients per worker

    def model(self, seed: int) -> nnx.Module:
        """Returns the initial model."""
        return example.Transformer(self.text.vocabulary, self.width, nnx.Rngs(seed))

    def losses(self, model: nnx.Module) -> dict[str, float]:
        """Evaluates on the first half of the held-out text, and on the second."""
        halves = np.array_split(example.windows_of(self.text.tokens_test), 2)
        return {
            name: float(_loss(model, half[:EVALUATED]))
            for name, half in zip(("validation", "test"), halves, strict=True)
        }

    def batches(self, situation: Situation, seed: int) -> np.ndarray:
        """Returns windows `[workers, steps, batch, tokens]`."""
        windows = example.windows_of(self.text.tokens_train)
        count = example.WORKERS * example.BATCH * self.steps // situation.epochs
        if count > len(windows):
            raise UsageError(
                f"steps={self.steps} needs {count} windows, but the text has "
                f"{len(windows)}: pass fewer steps."
            )
        rng = np.random.default_rng(seed)
        used = windows[rng.permutation(len(windows))[:count]]
        if situation.is_sorted:  # Frequent characters have low numbers.
            used = used[np.argsort(used.mean(1), kind="stable")]
        shards = np.arange(count).reshape(example.WORKERS, -1)
        epochs = [rng.permuted(shards, axis=1) for _ in range(situation.epochs)]
        return used[np.hstack(epochs).reshape(len(shards), self.steps, -1)]


_loss = nnx.jit(example.loss_fn)


def train(
    task: Task, situation: Situation, name: str, rate: float, b1: Any, seed: int
) -> dict[str, float]:
    """Trains, and returns the losses of the model to evaluate."""
    contender = CONTENDERS[name]
    workers, run = _program(name, task.steps, situation.epochs)
    if workers.num_workers == 1:  # Alone, it draws from all text, and repeats none.
        batches = task.batches(SITUATIONS["similar"], seed)[:1]
    else:
        batches = task.batches(situation, seed)
    if contender.is_asynchronous:  # Whoever arrives in a tick has that tick's batch.
        of_ticks = np.concatenate(batches)
        batches = np.broadcast_to(of_ticks, (example.WORKERS, *of_ticks.shape))
    batches = batches.reshape(*workers.shape, *batches.shape[1:])
    model, optimizer = run(workers.replicate(task.model(seed)), batches, (rate, b1))
    return task.losses(workers.model(optimizer, model))


@functools.lru_cache(1)
def _program(name: str, steps: int, epochs: int) -> tuple[dj.Workers, Any]:
    contender = CONTENDERS[name]

    def run(model: nnx.Module, batches: jax.Array, settings: Any) -> Any:
        rate, b1 = settings
        tx = contender.make(rate, steps, b1)
        graph, start = nnx.split((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))
        first_epoch = batches[: steps // epochs]
        microbatches = first_epoch.reshape(2 * len(first_epoch), example.BATCH // 2, -1)

        def step(state: Any, batch: Any) -> tuple[Any, None]:
            model, optimizer = nnx.merge(graph, state, copy=True)
            if contender.orders_examples:
                batch = microbatches[dj.next_examples(optimizer.opt_state, 2)]
            contender.step(model, optimizer, batch)
            return nnx.state((model, optimizer)), None

        return nnx.merge(graph, dj.scan(step, start, batches)[0])

    workers = dj.Workers(contender.workers, jax.devices()[:1])
    return workers, workers.spmd(run, in_place=False, shared_argnames="settings")


def models_sent(task: Task, contender: Contender) -> float:
    """Returns the models that a worker sends per gradient; with hubs, between them."""
    if contender.is_asynchronous:
        return 2.0  # a gradient to the master, and a model back
    params = nnx.as_pure(nnx.state(task.model(0), nnx.Param))
    model_bytes = sum(x.nbytes for x in jax.tree.leaves(params))
    tx = contender.make(0.01, task.steps, 0.9)
    if isinstance(contender.workers, dict):
        costs = dj.communication_costs(tx, params, axis_sizes=contender.workers)
        return costs.bytes_by_axis["hub"] / model_bytes
    sizes = {"workers": contender.workers}
    if contender.orders_examples:
        pair = jax.tree.map(lambda x: np.stack([x, x]), params)
        arguments = pair, jax.eval_shape(tx.init, params), params
        cost = dj.communication_cost(tx.update, *arguments, axis_sizes=sizes)
        return cost.bytes_sent / model_bytes
    costs = dj.communication_costs(tx, params, task.steps, axis_sizes=sizes)
    return costs.bytes_sent.sum() / task.steps / model_bytes
