"""Compares a step of the README's program with the same step written by hand.

`python -m benchmarks.speed.readme` runs the README's step with Local SGD, which is
short to write by hand. By hand, the step changes nnx objects under `nnx.jit`, as the
program does, or maps plain arrays to arrays under `jax.jit`. The library runs that
second form, too. All four must arrive at the same loss.
"""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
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
    text = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
    program: dict[str, Any] = {}
    exec(re.findall(r"```python\n(.*?)```", text, re.DOTALL)[0], program)
    runs = _runs(program)
    losses = [[run() for _ in range(2 * PERIOD)][-1] for run in runs.values()]
    np.testing.assert_allclose(losses[1:], losses[:-1], rtol=1e-3)
    print_times(
        "The README's step with Local SGD, 8 workers on one device",
        in_turn(runs, repeats, calls=PERIOD),
        [
            ("objects", "objects, by hand"),
            ("objects", "arrays, by hand"),
            ("arrays", "arrays, by hand"),
        ],
    )


def _runs(program: dict[str, Any]) -> dict[str, Callable[[], jax.Array]]:
    """Returns functions that take a step on one device, and return the losses."""
    workers = dj.Workers(8, jax.devices()[:1])
    model = jax.tree.map(lambda x: np.asarray(x)[0], program["model"])
    batch = workers.shard(jax.device_get(program["batch"]))
    params, structure = jax.tree.flatten(model)
    local_sgd = dj.local_sgd(optax.adam(RATE), period=PERIOD)

    def loss_fn(params, batch):
        return program["loss_fn"](structure.unflatten(params), batch)

    def on_objects(tx, transform):
        state = workers.replicate((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))
        step = transform(program["train_step"])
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
        "objects": on_objects(local_sgd, partial(workers.spmd, in_place=True)),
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
