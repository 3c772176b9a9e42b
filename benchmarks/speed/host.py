"""The time of a step on the host, beside another checkout of the library.

The steps compute almost nothing, so that the Python around them is what counts.
"""

from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx

import decentral_jax
from benchmarks.support import versions
from benchmarks.support.timing import in_turn
from experiments.support import command
from experiments.support.tables import print_times

WORKERS = 8


def nnx_step(dj: ModuleType, layers: int) -> Callable[[], Any]:
    """Returns a step that trains a tiny model in place."""
    workers = dj.Workers(WORKERS, jax.devices()[:1])
    rngs = nnx.Rngs(0)
    model = nnx.Sequential(*(nnx.Linear(2, 2, rngs=rngs) for _ in range(layers)))
    tx = dj.local_sgd(optax.adam(1e-3), period=4)
    objects = workers.replicate((model, nnx.Optimizer(model, tx, wrt=nnx.Param)))

    def train_step(model: Any, optimizer: Any, batch: jax.Array) -> jax.Array:
        loss, grads = nnx.value_and_grad(lambda model: model(batch).sum())(model)
        optimizer.update(model, grads)
        return loss

    step = workers.spmd(train_step)
    batch = workers.shard(np.ones((WORKERS, 2, 2), np.float32))
    return lambda: step(*objects, batch)


def array_step(dj: ModuleType, leaves: int) -> Callable[[], Any]:
    """Returns a step that adds 1 to some arrays."""
    workers = dj.Workers(WORKERS, jax.devices()[:1])
    step = workers.spmd(lambda arrays: [x + 1 for x in arrays])
    arrays = workers.replicate([np.ones(2, np.float32)] * leaves)
    return lambda: step(arrays)


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("checkout", type=Path, help="of the other version")
    parser.add_argument("--repeats", type=int, default=101)
    options = parser.parse_args()
    libraries = {"this": decentral_jax, "other": versions.imported(options.checkout)}
    steps = {
        "nnx, 2 layers": (nnx_step, 2),
        "nnx, 50 layers": (nnx_step, 50),
        "1 array": (array_step, 1),
        "100 arrays": (array_step, 100),
    }
    for title, (make, size) in steps.items():
        variants = {name: make(dj, size) for name, dj in libraries.items()}
        times = in_turn(variants, options.repeats, calls=20)
        print_times(title, times, [("this", "other")])


if __name__ == "__main__":
    command.run(main)
