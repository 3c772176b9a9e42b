"""Training in which an ordering transformation determines the order of the examples.

`experiments.training.loop` draws batches at random on the host. In this module, each
worker calls `dj.next_examples` instead. One compiled program trains a method with all
rates and seeds.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import decentral_jax as dj
from experiments.papers.d_grab.tasks import Task

# Number of examples per worker per step: one pair.
BATCH = 2
# Maximum number of examples per part when measuring the loss of all examples.
LOSS_PART = 2000


def methods(
    examples: int, workers: int, epochs: int = 1
) -> dict[str, optax.GradientTransformation]:
    """Returns the ordering methods to compare.

    Each of them replaces the gradients with the mean gradient of all workers.

    Args:
      examples: Number of examples per worker.
      workers: Number of workers.
      epochs: Number of epochs, which only KH-SGD needs to know.
    """

    def averaged(order):
        return optax.chain(order, dj.average_gradients())

    return {
        "D-GraB": dj.d_grab(examples, workers),
        "D-RR": averaged(dj.random_reshuffling(examples)),
        "ID-GraB, pairs": averaged(dj.pair_balance(examples)),
        "ID-GraB, mean": averaged(dj.grab(examples)),
        "KH-SGD": dj.kernel_halving(examples, workers, epochs=epochs),
    }


def learning_curves(
    order: optax.GradientTransformation,
    task: Task,
    workers: int,
    rates: tuple[float, ...],
    seeds: tuple[int, ...],
    on_epoch: Callable[[], None] = lambda: None,
) -> dict[str, np.ndarray]:
    """Trains with every rate and seed.

    The initial model and the examples of each worker depend only on the seed. If the
    number of workers does not divide the number of examples, the seed determines which
    remaining examples are excluded from training. The loss includes all examples.

    Args:
      order: Ordering method, one of `methods`.
      task: Training task.
      workers: Number of workers.
      rates: Learning rates.
      seeds: Seeds of the runs.
      on_epoch: Function that is called after every epoch.

    Returns:
      The "train_loss" over all examples and, if the task has test examples, the
      "test_loss" and the "test_accuracy" in percent. Each has the shape
      `[rates, seeds, epochs + 1]`: before training, and after each epoch.
    """
    x = jnp.asarray(task.x)
    y = jnp.asarray(task.y)
    test = jax.tree.map(jnp.asarray, task.test)
    # Partition the examples among workers at random, for each seed.
    each = len(x) // workers
    parts = jnp.asarray(
        [
            np.random.default_rng(seed).permutation(len(x))[: workers * each]
            for seed in seeds
        ],
        jnp.int32,
    ).reshape(len(seeds), workers, each)
    keys = jnp.stack([jax.random.key(seed) for seed in seeds])

    def gradient(params, x, y):
        return jax.grad(task.objective)(params, x[None], y[None])

    def start(rate, key):
        params = task.model.init(key, x[:1])["params"]
        orders = jax.tree.map(
            lambda s: jnp.broadcast_to(s, (workers, *jnp.shape(s))), order.init(params)
        )
        return params, optax.sgd(rate, task.momentum).init(params), orders

    def epoch(rate, state, parts, x, y):
        sgd = optax.sgd(rate, task.momentum)

        def mean_gradient(params, orders, part):
            chosen = part[dj.next_examples(orders, BATCH)]
            grads = jax.vmap(gradient, (None, 0, 0))(params, x[chosen], y[chosen])
            return order.update(grads, orders)

        # Every worker has its own order, and all workers have the same mean.
        mapped = jax.vmap(mean_gradient, (None, 0, 0), axis_name="workers")

        def step(state, _):
            params, momentum, orders = state
            means, orders = mapped(params, orders, parts)
            mean = jax.tree.map(lambda x: x[0], means)
            updates, momentum = sgd.update(mean, momentum, params)
            return (optax.apply_updates(params, updates), momentum, orders), None

        state, _ = lax.scan(step, state, length=-(-each // BATCH))
        return state

    def measure(params, x, y, test):
        measurements = {"train_loss": train_loss(params, x, y)}
        if test is not None:
            x_test, y_test = test
            logits = jnp.asarray(task.model.apply({"params": params}, x_test))
            measurements["test_loss"] = task.loss(logits, y_test)
            measurements["test_accuracy"] = 100 * (logits.argmax(-1) == y_test).mean()
        return measurements

    def train_loss(params, x, y):
        # Measure parts of equal size one after the other, to save memory.
        size = next(size for size in range(LOSS_PART, 0, -1) if len(x) % size == 0)
        x, y = (z.reshape(-1, size, *z.shape[1:]) for z in (x, y))
        return lax.map(lambda part: task.objective(params, *part), (x, y)).mean()

    # Train the runs one after the other. Under `vmap`, a condition executes both
    # branches, so that every step would also reshuffle.
    runs = [(rate, i) for rate in rates for i in range(len(seeds))]
    rate = jnp.asarray([rate for rate, _ in runs], jnp.float32)
    seed = jnp.asarray([i for _, i in runs], jnp.int32)
    state = jax.jit(jax.vmap(start))(rate, keys[seed])
    history = [jax.jit(jax.vmap(measure, (0, None, None, None)))(state[0], x, y, test)]

    def epochs(state, parts, x, y, test):
        def one_run(run):
            rate, seed, state = run
            state = epoch(rate, state, parts[seed], x, y)
            return state, measure(state[0], x, y, test)

        return lax.map(one_run, (rate, seed, state))

    step = jax.jit(epochs, donate_argnums=0)
    for _ in range(task.epochs):
        state, measurements = step(state, parts, x, y, test)
        history.append(jax.block_until_ready(measurements))
        on_epoch()
    shape = (len(rates), len(seeds), task.epochs + 1)
    return jax.tree.map(lambda *values: np.stack(values, -1).reshape(shape), *history)
