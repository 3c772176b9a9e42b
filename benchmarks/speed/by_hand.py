"""Compares a step of a tiny nnx model with the same step written by hand.

The algorithm is Local SGD, which is short to write by hand. By hand, the step changes
nnx objects under `nnx.jit`, or maps plain arrays to arrays under `jax.jit`. The library
runs both forms, too. All four must arrive at the same loss.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx
from jax import lax

import decentral_jax as dj
from benchmarks.support.timing import in_turn
from experiments.support import command
from experiments.support.tables import print_times
from experiments.support.training import train_step_with_loss

RATE = 3e-3
PERIOD = 16


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--repeats", type=int, default=501)
    repeats = parser.parse_args().repeats
    runs = _runs()
    losses = [[run() for _ in range(2 * PERIOD)][-1] for run in runs.values()]
    np.testing.assert_allclose(losses[1:], losses[:-1], rtol=1e-3)
    print_times(
        "A step with Local SGD, 8 workers on one device",
        in_turn(runs, repeats, calls=PERIOD),
        [
            ("objects", "objects, by hand"),
            ("objects", "arrays, by hand"),
            ("arrays", "arrays, by hand"),
        ],
    )


def _loss(model: Any, batch: Any) -> jax.Array:
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(model(images), labels).mean()


def _train_step(model: Any, optimizer: Any, batch: Any) -> jax.Array:
    loss, grads = nnx.value_and_grad(_loss)(model, batch)
    optimizer.update(model, grads)
    return loss


def _runs() -> dict[str, Callable[[], jax.Array]]:
    """Returns functions that take a step on one device, and return the losses."""
    workers = dj.Workers(8, jax.devices()[:1])
    rngs, rng = nnx.Rngs(0), np.random.default_rng(0)
    layers = nnx.Linear(64, 64, rngs=rngs), nnx.relu, nnx.Linear(64, 10, rngs=rngs)
    model = nnx.Sequential(*layers)
    images = rng.random((8, 16, 64), np.float32)
    batch = workers.shard((images, rng.integers(10, size=(8, 16), dtype=np.int32)))
    params, structure = jax.tree.flatten(model)
    local_sgd = dj.local_sgd(optax.adam(RATE), period=PERIOD)

    def loss_fn(params, batch):
        return _loss(structure.unflatten(params), batch)

    def on_objects(tx, transform):
        state = workers.replicate((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))
        step = transform(_train_step)
        return lambda: step(*state, batch)

    def on_arrays(tx, transform):
        carry = workers.replicate((params, tx.init(params)))
        step = transform(train_step_with_loss(tx, loss_fn))

        def run():
            nonlocal carry
            carry, loss = step(carry, batch)
            return loss

        return run

    def by_hand(framework):
        return lambda step: framework.jit(framework.vmap(step, axis_name="workers"))

    return {
        "objects": on_objects(local_sgd, workers.spmd),
        "objects, by hand": on_objects(_local_adam(), by_hand(nnx)),
        "arrays": on_arrays(local_sgd, workers.spmd),
        "arrays, by hand": on_arrays(_local_adam(), by_hand(jax)),
    }


def _local_adam() -> optax.GradientTransformation:
    """Returns Local SGD, without this library."""
    adam = optax.adam(RATE)

    def averaged(updates, params):
        mean = lax.pmean(optax.apply_updates(params, updates), "workers")
        return optax.tree.sub(mean, params)

    def update(updates, state, params=None):
        updates, state = adam.update(updates, state)
        is_due = lax.pmax(optax.tree.get(state, "count"), "workers") % PERIOD == 0
        return lax.cond(is_due, averaged, lambda u, _: u, updates, params), state

    return optax.GradientTransformation(adam.init, update)


if __name__ == "__main__":
    command.run(main)
