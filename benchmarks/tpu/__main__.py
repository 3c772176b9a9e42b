"""Reads from compiled TPU programs how much of an exchange the computation hides.

`python -m benchmarks.tpu` compiles the training step of a language model with
AdamW for a TPU slice, which this machine does not need to have, and prints for each
algorithm:

- the simulated time of a step, of its transfers, and the part of this time in which
  nothing but transfers runs (see `schedule.py` for the assumptions);
- the scratch memory beyond that of AdamW alone, in copies of the parameters;
- the memory per chip, and the least possible: the parameters and the optimizer's state,
  evenly split over the chips of a worker. They exist before and after the step;
- the bytes sent per worker, and the same from `dj.communication_costs`;
- the seconds to compile its programs, their number, and the size of the largest.

With `--inner 4`, a worker has four chips, over which its arrays are split. The bytes
that these chips send each other are listed, too; those of AdamW alone are those of the
model. With `--slices 2`, there are two slices, algorithms that exchange rarely between
them, and the bytes sent between them.

Where a schedule or a period makes steps differ, the figures are means over one period,
and the memory is the largest of all steps. XLA uses free memory to run transfers beside
computation. With `--scarce-memory`, it may use only as much scratch memory as AdamW
alone needs, rounded up to one percent of the chip's memory. With `--scan 8`, each call
runs eight steps in a `jax.lax.scan`. With `--one-program`, all steps share one program,
as they do by default; its times and bytes are those of the slowest step.

Needs libtpu (the extra `tpu`), but no TPU.
"""

import itertools
import os
from collections.abc import Sequence

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.tpu.algorithms import Algorithm, algorithms, between_slices
from benchmarks.tpu.language_model import SIZES, abstract, fsdp
from benchmarks.tpu.programs import Program, devices, libtpu_version, programs, size_of
from decentral_jax._core.wording import counted
from experiments.errors import UsageError
from experiments.support import command
from experiments.support.tables import print_table


def main() -> None:
    """Runs the benchmark and prints one row per algorithm."""
    parser = command.parser(__doc__)
    parser.add_argument("--slice", default="v5e:2x4", help="such as v5e:16x16")
    parser.add_argument("--slices", type=int, default=1, help="number of equal slices")
    parser.add_argument("--inner", type=int, default=1, help="chips per worker")
    parser.add_argument("--model", default="42M", choices=SIZES, help="parameters")
    parser.add_argument("--batch", type=int, default=8, help="sequences per chip")
    parser.add_argument(
        "--algorithms", nargs="+", default=[""], help="names, or parts of names"
    )
    parser.add_argument(
        "--scarce-memory", action="store_true", help="as little as AdamW alone needs"
    )
    parser.add_argument("--scan", type=int, default=1, help="steps per call")
    parser.add_argument(
        "--one-program", action="store_true", help="compile without `specialize`"
    )
    options = parser.parse_args()
    chips = list(devices(options.slice, options.slices))
    if options.inner < 1 or len(chips) % options.inner:
        raise UsageError(
            f"--inner must divide the {len(chips)} chips, got {options.inner}."
        )
    number = len(chips) // options.inner
    inner = {"fsdp": options.inner} if options.inner > 1 else {}
    available = algorithms(number)
    if options.slices > 1 and number % options.slices == 0:
        available |= between_slices(number, options.slices)
    chosen = {
        name: algorithm
        for name, algorithm in available.items()
        if any(part in name for part in options.algorithms)
    }
    if not chosen:
        raise UsageError(
            f"--algorithms must match one of {list(available)}, "
            f"got {options.algorithms}."
        )
    params, loss = abstract(SIZES[options.model])
    specs = fsdp(params)

    def compile_calls(
        algorithm: Algorithm, scratch: int | None = None
    ) -> list[Program]:
        """Returns the program of each call in one period."""
        shape = algorithm.shape or number
        topology = algorithm.topology
        workers = dj.Workers(shape, chips, topology=topology, inner=inner)
        batch = options.batch * options.inner
        return list(
            programs(
                algorithm.make(),
                params,
                loss,
                workers,
                batch,
                scratch=scratch,
                scan=options.scan,
                specs=specs,
                specialize=not options.one_program,
            )
        )

    (alone,) = compile_calls(available["AdamW alone"])
    limit = alone.scratch if options.scarce_memory else None

    def cells_by_column(name: str, algorithm: Algorithm) -> dict[str, str]:
        tx = algorithm.make()
        steps = [alone] if name == "AdamW alone" else compile_calls(algorithm, limit)
        costs = dj.communication_costs(
            dj.sharded(tx, specs) if inner else tx,
            params,
            axis_sizes=algorithm.shape or {"workers": number},
            inner=inner,
        )
        state = jax.eval_shape(tx.init, params)
        extra = max(step.scratch for step in steps) - alone.scratch
        cells = {
            "algorithm": name,
            **_times(steps, options.scan),
            "scratch copies": f"{extra * options.inner / size_of(params):.2f}",
            "MB per chip": f"{max(step.memory for step in steps) / 1e6:.0f}",
            "least MB": f"{size_of((params, state)) / options.inner / 1e6:.0f}",
        }
        sent = {"MB sent": "sent"}
        if inner:
            sent["MB inside a worker"] = "inside"
        if options.slices > 1:
            sent["MB between slices"] = "between_slices"
        for column, field in sent.items():
            mean = np.mean([getattr(step.times, field) for step in steps])
            cells[column] = f"{options.inner * mean / options.scan / 1e6:.2f}"
        cells["MB counted"] = f"{costs.bytes_per_step / 1e6:.2f}"
        if algorithm.shape:
            cells["MB counted between hubs"] = f"{costs.bytes_by_axis['hub'] / 1e6:.2f}"
        elif options.slices > 1:
            cells["MB counted between hubs"] = ""
        distinct = {id(step): step for step in steps}.values()
        cells["compile s"] = f"{sum(step.seconds for step in distinct):.0f}"
        cells["programs"] = f"{len(distinct)}"
        cells["MB of program"] = f"{max(step.size for step in distinct) / 1e6:.1f}"
        return cells

    # The columns depend on the options, and are the same in all rows.
    rows = itertools.starmap(cells_by_column, chosen.items())
    first_row = next(rows)
    size = sum(x.size for x in jax.tree.leaves(params)) / 1e6
    print_table(
        f"Estimates for {options.slices} x {options.slice}, "
        f"{counted(number, 'worker')}, {size:.1f} million parameters",
        list(first_row),
        (list(row.values()) for row in itertools.chain([first_row], rows)),
        [libtpu_version()],
    )


def _times(steps: Sequence[Program], scan: int) -> dict[str, str]:
    """Returns the simulated milliseconds per step, by column."""
    total, transfer, exposed = (
        1e3 * np.mean([getattr(step.times, field) for step in steps]) / scan
        for field in ("total", "transfer", "exposed")
    )
    return {
        "step ms": f"{total:.2f}",
        "transfer ms": f"{transfer:.2f}",
        "exposed ms": f"{exposed:.2f}",
        "exposed share": f"{exposed / transfer:.1%}" if transfer else "",
    }


if __name__ == "__main__":
    command.run(main)
