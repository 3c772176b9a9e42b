"""Measures the cost of ordering examples, relative to averaging their gradients.

`python -m benchmarks.speed.ordering` compares a step of D-GraB, which orders and
averages, with one mean over the same array of gradients. All workers are on one device,
with microbatches of 4, for 4 to 64 workers and 10^4 to 10^6 parameters.

`python -m benchmarks.speed.ordering training` compares complete training steps of
D-GraB and of random orders with the same gradients, for LeNet on images of 8x8 to 32x32
pixels and for the LSTM.
"""

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

import decentral_jax as dj
from benchmarks.support.timing import in_turn
from experiments.support import command
from experiments.support.tables import print_times
from experiments.training import models, ordered, tasks

BATCH = 4


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("what", choices=("alone", "training"), nargs="?")
    parser.add_argument("--repeats", type=int, default=11)
    options = parser.parse_args()
    if options.what == "training":
        _training(options.repeats)
    else:
        _alone(options.repeats)


def _alone(repeats):
    """Times ordering without training."""
    for size in (10_000, 100_000, 1_000_000):
        for workers in (4, 16, 64):
            steps = max(1, 20_000_000 // (workers * BATCH * size))
            runs = {
                name: _repeated(run, steps)
                for name, run in _runs(workers, size).items()
            }
            print_times(
                f"{workers} workers with {BATCH} gradients of {size:,} entries",
                {name: t / steps for name, t in in_turn(runs, repeats).items()},
                [("D-GraB", "mean"), ("D-GraB, sketch 1000", "mean")],
            )


def _repeated(run, steps):
    """Returns a function that runs all steps, and returns the last result."""
    return lambda: [run() for _ in range(steps)][-1]


def _runs(workers, size):
    """Returns functions that average, or order and average, the same gradients."""
    grads = jax.random.normal(jax.random.key(0), (workers, BATCH, size))

    def run(tx):
        # Return the mean once, like the other function, and not once per worker.
        update = jax.vmap(tx.update, out_axes=(None, 0), axis_name="workers")
        order = jax.jit(update, donate_argnums=1)
        state = jax.vmap(tx.init)(jnp.zeros((workers, size)))

        def step():
            nonlocal state
            mean, state = order(grads, state)
            return mean

        return step

    mean = jax.jit(lambda grads: grads.mean((0, 1)))
    return {
        "mean": lambda: mean(grads),
        "D-GraB": run(dj.d_grab(1000, workers)),
        "D-GraB, sketch 1000": run(dj.d_grab(1000, workers, sketch=1000)),
    }


def _training(repeats):
    """Times complete training steps."""
    rng = np.random.default_rng(0)

    def lenet(size, channels):
        task = tasks.load("lenet", None, None, None)
        x = rng.uniform(size=(640, size, size, channels)).astype(np.float32)
        return task._replace(x=x, y=task.y[: len(x)], model=models.LeNet(10))

    lstm = tasks.load("lstm", None, None, 640)
    for name, task, workers in (
        ("LeNet, 8x8 images", lenet(8, 1), 8),
        ("LeNet, 28x28 images", lenet(28, 1), 8),
        ("LeNet, 32x32 images of 3 colors", lenet(32, 3), 8),
        ("LSTM, 35 words of 500", lstm, 4),
    ):
        orders = ordered.methods(len(task.x) // workers, workers)
        steps = {
            name: _step(task, order, workers, per_example=name == "D-RR")
            for name, order in orders.items()
        }
        steps["D-RR, one gradient"] = _step(task, orders["D-RR"], workers)
        times = in_turn(steps, repeats, calls=5)
        balancing = "D-GraB", "ID-GraB, pairs", "ID-GraB, mean"
        print_times(
            f"Training step of {name}; {workers} workers with {BATCH} examples",
            times,
            [
                *((method, "D-RR") for method in balancing),
                ("D-GraB", "D-RR, one gradient"),
            ],
            ["D-RR computes the gradient of each example, as the other methods must."],
        )


def _step(task, order, workers, per_example=False):
    """Returns a function that takes a step of SGD with `BATCH` examples per worker.

    Args:
      task: Training task.
      order: Ordering method.
      workers: Number of workers.
      per_example: Whether random orders must compute the gradient of every example.
        Otherwise, the compiler may replace the mean of the gradients with the gradient
        of the mean. Methods that balance gradients need every gradient anyway. Forcing
        them too would fix the layout of the gradients, and add a slow transposition.
    """
    x = jnp.asarray(task.x)
    y = jnp.asarray(task.y)
    params = task.model.init(jax.random.key(0), x[:1])["params"]

    def loss_fn(params, x, y):
        return task.loss(task.model.apply({"params": params}, x[None]), y[None])

    def worker(params, state, part, x, y):
        chosen = part[dj.next_examples(state, BATCH)]
        grads = jax.vmap(jax.grad(loss_fn), (None, 0, 0))(params, x[chosen], y[chosen])
        if per_example:
            grads = lax.optimization_barrier(grads)
        mean, state = order.update(grads, state)
        params = jax.tree.map(lambda x, g: x - 0.01 * g, params, mean)
        return params, state

    mapped = jax.vmap(worker, (None, 0, 0, None, None), (None, 0), axis_name="workers")
    step = jax.jit(mapped, donate_argnums=(0, 1))
    per_worker = len(x) // workers
    parts = jnp.arange(workers * per_worker, dtype=jnp.int32).reshape(workers, -1)
    state = jax.vmap(lambda _: order.init(params))(parts)

    def run():
        nonlocal params, state
        params, state = step(params, state, parts, x, y)
        # Return a copy, because the next step overwrites the array.
        return jnp.copy(jax.tree.leaves(params)[0])

    return run


if __name__ == "__main__":
    command.run(main)
