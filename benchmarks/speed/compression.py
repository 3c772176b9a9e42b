"""Measures the compute cost of compression, with all workers on one device.

`python -m benchmarks.speed.compression` prints the time that each compressor adds
to a step with momentum, with and without error feedback. The unit is one read and one
write of parameters, residual, and momentum. With `--before CHECKOUT`, another version
of the library takes turns with this one.
"""

import itertools
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.support import versions
from benchmarks.support.timing import in_turn, stepper
from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._core.wording import counted
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import Carry, apply_gradients

SGD = optax.sgd(0.01, momentum=0.9)
Steps = dict[str, optax.GradientTransformation]


def main() -> None:
    """Runs the benchmark and prints one table in Markdown per model."""
    parser = command.parser(__doc__)
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--before", type=Path, help="checkout of another version")
    options = parser.parse_args()
    optimizers = variants(options.before)
    for width in (128, 560):
        params = _params(width, options.workers)
        size = sum(x.size for x in jax.tree.leaves(params)) // options.workers
        runs = {
            "unit": _in_place(read_and_write, [params] * 3),
            "alone": _step(SGD, params),
        }
        for row, steps in optimizers.items():
            runs |= {row + name: _step(tx, params) for name, tx in steps.items()}
        times = in_turn(runs, options.repeats)
        unit = times["unit"]
        alone = times["alone"]
        added = {name: np.median((t - alone) / unit) for name, t in times.items()}
        print_added_times(
            f"{counted(options.workers, 'worker')} with {size:,} parameters",
            optimizers,
            {name: f"{units:.2f}" for name, units in added.items()},
            unit_ms=float(np.median(unit)),
            momentum_ms=float(np.median(alone)),
        )


def variants(before: Path | None) -> dict[str, Steps]:
    """Returns the optimizers to compare, by row and column of the table."""
    rows = {"with feedback": _with_feedback(dj)}
    if before is not None:
        rows["before"] = _with_feedback(versions.imported(before))
    rows["without feedback"] = {
        name: optax.chain(SGD, _compressed(compressor))
        for name, compressor in _compressors(dj).items()
    }
    return rows


def print_added_times(
    setting: str,
    optimizers: Mapping[str, Steps],
    cells: Mapping[str, str],
    *,
    unit_ms: float,
    momentum_ms: float,
) -> None:
    """Prints the time that each compressor adds to a step.

    Args:
      setting: The workers and the model, for the title.
      optimizers: The result of `variants`.
      cells: Added times in units, by the concatenated names of row and column.
      unit_ms: Milliseconds of `read_and_write`.
      momentum_ms: Milliseconds of a step without compression.
    """
    columns = list(optimizers["with feedback"])
    print_table(
        f"Time added to a step with momentum, in units; {setting}",
        ["", *columns],
        [[row, *(cells.get(row + name, "") for name in columns)] for row in optimizers],
        [
            f"A unit is one read and write of the state: {unit_ms:.2f} ms.",
            f"A step with momentum alone takes {momentum_ms:.2f} ms.",
        ],
    )


def _compressors(library: ModuleType) -> dict[str, dj.compression.Compressor]:
    # Other versions may lack this argument.
    nearest = {"4 bits, nearest": dj.compression.quantize(4, stochastic=False)}
    return {
        "random block": library.compression.random_block(64),
        "signs": library.compression.sign(),
        "4 bits": library.compression.quantize(4),
        **(nearest if library is dj else {}),
        "top-one": library.compression.top_one(64),
        "top-k": library.compression.top_k(64),
    }


def _with_feedback(library: ModuleType) -> Steps:
    compressors = _compressors(library)
    steps = {name: library.ef_sgd(SGD, c) for name, c in compressors.items()}
    return {
        "DEF-A": library.detached_sgd(
            SGD, compressors["random block"], variant="DEF-A"
        ),
        **steps,
    }


def _compressed(compressor: dj.compression.Compressor) -> optax.GradientTransformation:
    """Returns a transformation that averages compressed updates, and keeps no error."""

    def update(updates, state, params=None):
        leaves, structure = jax.tree.flatten(updates)
        axis = WorkerAxis.bind("workers")
        _, mean, _ = compressor.average(axis.step_key(0, state), leaves, (), axis)
        return structure.unflatten(mean), state + 1

    # The state is the number of steps.
    return optax.GradientTransformation(lambda params: jnp.zeros([], jnp.int32), update)


def _params(width, workers):
    """Returns the leaves of a multilayer perceptron, with one copy per worker."""
    rng = np.random.default_rng(0)
    shapes = list(itertools.pairwise([784, width, width, width, 10]))
    return [
        {
            "kernel": jnp.asarray(rng.normal(size=(workers, i, o)), jnp.float32),
            "bias": jnp.zeros((workers, o)),
        }
        for i, o in shapes
    ]


def _in_place(fn: Callable[[Any], Any], state: Any) -> Callable[[], Any]:
    """Returns a function that repeatedly applies `fn` to its result, in place."""
    return stepper(jax.jit(fn, donate_argnums=0), jax.tree.map(jnp.copy, state))


def read_and_write(state: Any) -> Any:
    """Reads and writes each array."""
    return jax.tree.map(lambda x: x * jnp.float32(0.9999999), state)


def step(tx: optax.GradientTransformation, carry: Carry) -> Carry:
    """Takes a step of one worker."""
    params, _ = carry
    # The gradient of |x|^2 / 2 is x, so that no pass is needed to compute it.
    return apply_gradients(tx, carry, grads=params)


def _step(tx, params):
    """Returns a function that takes a step of all workers, in place."""
    carry = params, jax.vmap(tx.init)(params)
    return _in_place(jax.vmap(partial(step, tx), axis_name="workers"), carry)


if __name__ == "__main__":
    command.run(main)
