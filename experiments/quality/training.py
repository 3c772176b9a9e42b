"""Training of one task with one method, at any rate and with any seed."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

import decentral_jax as dj
from experiments.quality.data import Data
from experiments.quality.tasks import ALL_REDUCE, ALONE, Method, Task
from experiments.training.loop import AXIS, LONGEST

WARMUP = 0.05  # share of the steps, after which the rate falls linearly to 0


class Outcome(NamedTuple):
    """What one run has measured."""

    loss: float  # on the test data, of `dj.eval_params`
    fewer_bytes: float  # than the all-reduce, counted in the traced program


def schedule(rate: float | jax.Array, steps: int) -> optax.Schedule:
    """Returns the learning rate of every task, given its peak."""

    def at(step):
        done = jnp.asarray(step, jnp.float32) / steps
        rising = (done + 1 / steps) / WARMUP
        return rate * jnp.minimum(rising, (1 - done) / (1 - WARMUP))

    return at


def loss_of(logits: Any, labels: Any) -> jax.Array:
    """Returns the mean cross-entropy."""
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def trainer(
    task: Task, method: Method, data: Data, pretrained: Any = None
) -> Callable[..., tuple[Outcome, Any]]:
    """Returns a function from a rate and a seed to an outcome and the trained model.

    All its calls share one compiled program. The seed determines the initial model,
    unless there is a `pretrained` one, and the batches, which are the same for all
    methods. One worker alone takes those of the first worker. Keyword arguments of the
    function are further numbers for the task's optimizer.
    """
    workers = 1 if method == ALONE else task.workers

    def algorithm(rate, **others):
        return method.wrap(task.optimizer(schedule(rate, task.steps), **others))

    # On a CPU, workers that take turns are faster than a batch of them.
    @jax.custom_batching.sequential_vmap
    @functools.partial(jax.grad, has_aux=True)
    def gradient(params, statistics, inputs, labels):
        variables = {"params": params, **statistics}
        logits, statistics = task.model.apply(
            variables, inputs, train=True, mutable=list(statistics)
        )
        return loss_of(logits, labels), statistics

    @jax.jit
    def start(key, pretrained):
        variables = pretrained or task.model.init(key, data.test[0][:1])
        statistics = {k: v for k, v in variables.items() if k != "params"}
        params = variables["params"]
        state = params, statistics, algorithm(1.0).init(params)
        return jax.tree.map(lambda x: jnp.broadcast_to(x, (workers, *x.shape)), state)

    def advance(settings, state, batches):
        tx = algorithm(**settings)

        def step(state, batch):
            params, statistics, opt_state = state
            grads, statistics = gradient(params, statistics, *batch)
            updates, opt_state = tx.update(grads, opt_state, params)
            params = optax.apply_updates(params, updates)
            return (params, statistics, opt_state), None

        return lax.scan(step, state, batches)[0]

    advance_all = jax.jit(jax.vmap(advance, (None, 0, 0), axis_name=AXIS))

    def common_model(params, statistics, opt_state):
        # Each worker has kept its own statistics of batch normalization.
        return {"params": dj.eval_params(opt_state, params), **dj.average(statistics)}

    @jax.jit
    def evaluate(state, inputs, labels):
        models = jax.vmap(common_model, axis_name=AXIS)(*state)
        variables = jax.tree.map(lambda x: x[0], models)
        logits: Any = task.model.apply(variables, inputs)
        return loss_of(logits, labels), variables

    params = pretrained or jax.eval_shape(
        task.model.init, jax.random.key(0), data.test[0][:1]
    )
    # The traffic of other methods need not repeat, as with a last exchange out of turn.
    counted = None if method in (ALL_REDUCE, ALONE) else task.steps
    whole, sent = (
        dj.communication_costs(
            tx, params["params"], counted, axis_sizes={AXIS: task.workers}
        ).bytes_per_step
        for tx in (dj.all_reduce_sgd(1.0), algorithm(1.0))
    )
    each = max(k for k in range(1, LONGEST + 1) if task.steps % k == 0)

    def train(rate: float, seed: int, **others: float) -> tuple[Outcome, Any]:
        settings = jax.tree.map(jnp.float32, {"rate": rate, **others})
        state = start(jax.random.key(seed), pretrained)
        examples = data.batches(seed, task.steps)
        for first in range(0, task.steps, each):
            batches = [x[:workers, first : first + each] for x in examples]
            state = advance_all(settings, state, batches)
        loss, variables = evaluate(state, *data.test)
        return Outcome(float(loss), whole / sent if whole else 1.0), variables

    return train
