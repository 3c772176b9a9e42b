"""Estimates the compute cost of compression on TPUs.

`python -m benchmarks.tpu.compression` compiles the steps that
`benchmarks.speed.compression` measures for eight TPU v5e, with one worker each and the
parameters of a language model. It prints the same table, without the time in which a
chip waits for the links.

The times are estimates of the compiler. It has none for sorting, and for reading or
writing entries at computed places. Where a step does so with large arrays, the table
has the time of all other operations, after a ">".

Needs libtpu (the extra `tpu`), but no TPU.
"""

import os

os.environ["JAX_PLATFORMS"] = "cpu"

from collections.abc import Callable
from functools import partial
from pathlib import Path

import optax

import decentral_jax as dj
from benchmarks.compiled.chips import devices, libtpu_version
from benchmarks.compiled.language_model import SIZES, abstract
from benchmarks.compiled.programs import (
    compiled_program,
    initial_state,
    stacked,
)
from benchmarks.compiled.schedule import Times
from benchmarks.speed.compression import (
    SGD,
    print_added_times,
    read_and_write,
    step,
    variants,
)
from decentral_jax._core.numbers import PyTree
from experiments.support import command


def main() -> None:
    """Runs the benchmark and prints a table in Markdown."""
    parser = command.parser(__doc__)
    parser.add_argument("--before", type=Path, help="checkout of another version")
    parser.add_argument("--only", nargs="+", help="columns; default: all")
    options = parser.parse_args()
    rows = variants(options.before)
    workers = dj.Workers(8, list(devices("v5e:2x4")))
    params = stacked(abstract(SIZES["42M"])[0], workers)

    def times(step: Callable[[PyTree], PyTree], state: PyTree) -> Times:
        lowered = workers.spmd(step, donate_argnums=0).lower(state)
        return compiled_program(lowered, workers).times

    def times_of(tx: optax.GradientTransformation) -> Times:
        return times(partial(step, tx), (params, initial_state(tx, params, workers)))

    unit = times(read_and_write, [params] * 3).total
    alone = times_of(SGD).total
    cells = {}
    for row, steps in rows.items():
        for name in steps.keys() & (options.only or steps):
            estimate = times_of(steps[name])
            added = (estimate.total - estimate.exposed - alone) / unit
            unknown = estimate.irregular / unit
            is_lower_bound = unknown >= 0.05  # large enough to show in the table
            cells[row + name] = (
                f">{added - unknown:.1f}" if is_lower_bound else f"{added:.1f}"
            )
    print_added_times(
        "estimates for 8 TPU v5e with 42.5 million parameters",
        rows,
        cells,
        unit_ms=1e3 * unit,
        momentum_ms=1e3 * alone,
    )
    print(libtpu_version())


if __name__ == "__main__":
    command.run(main)
