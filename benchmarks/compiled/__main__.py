"""Reads from programs for GPUs or TPUs what a step costs, and what of it is hidden.

`python -m benchmarks.compiled` compiles the training step of a language model with
AdamW for devices that this machine does not need to have, and prints for each
algorithm:

- for GPUs, its kernels and their bytes, its copies of the parameters, the waits of the
  host, and the overlap (see `gpu.py`). A range goes from the cheapest branches of
  conditionals to the dearest ones;
- for TPUs, the simulated time of a step, of its transfers, and the part of this time in
  which nothing but transfers runs (see `benchmarks/compiled/schedule.py`);
- the scratch memory beyond that of AdamW alone, in copies of the parameters;
- the memory per chip, and the least possible: the parameters and the optimizer's state,
  evenly split over the chips of a worker. They exist before and after the step;
- the bytes sent per worker, and for TPUs the same from `dj.communication_costs`;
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

Needs the extra `gpu-compiler` or `tpu`, but no such device.
"""

import itertools
import os
from collections.abc import Sequence

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.compiled import gpu
from benchmarks.compiled.algorithms import Algorithm, algorithms, between_slices, papers
from benchmarks.compiled.chips import devices, libtpu_version
from benchmarks.compiled.language_model import SIZES, abstract, fsdp
from benchmarks.compiled.programs import Program, programs, size_of
from decentral_jax._core.wording import counted
from experiments.errors import UsageError
from experiments.support import command
from experiments.support.tables import print_table


def main(**defaults: str) -> None:
    """Runs the benchmark and prints one row per algorithm."""
    parser = command.parser(__doc__)
    parser.add_argument(
        "--slice", default="h100:8x1", help="h100:MACHINESxGPUS, or such as v5e:16x16"
    )
    parser.add_argument("--slices", type=int, default=1, help="number of equal slices")
    parser.add_argument("--inner", type=int, default=1, help="chips per worker")
    parser.add_argument("--model", default="124M", choices=SIZES, help="parameters")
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
    parser.add_argument(
        "--papers", action="store_true", help="the five papers and streaming send_less"
    )
    parser.add_argument("--update-only", action="store_true", help="omit the gradient")
    parser.add_argument("--unroll", action="store_true", help="no loop over the layers")
    parser.set_defaults(**defaults)
    options = parser.parse_args()
    on_gpus = options.slice.startswith("h100")
    if on_gpus and (options.slices > 1 or options.scarce_memory):
        raise UsageError("--slices and --scarce-memory are for TPUs: leave them out.")
    if on_gpus:
        chips = list(gpu.devices(options.slice))
    else:
        chips = list(devices(options.slice, options.slices))
    if options.inner < 1 or len(chips) % options.inner:
        raise UsageError(
            f"--inner must divide the {len(chips)} chips, got {options.inner}."
        )
    number = len(chips) // options.inner
    inner = {"fsdp": options.inner} if options.inner > 1 else {}
    available = papers(number) if options.papers else algorithms(number)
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
    params, loss = abstract(SIZES[options.model]._replace(unroll=options.unroll))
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
                None if options.update_only else loss,
                workers,
                batch,
                scratch=scratch,
                scan=options.scan,
                specs=specs,
                specialize=not options.one_program,
                microbatches=algorithm.microbatches,
            )
        )

    (alone,) = compile_calls(algorithms(number)["AdamW alone"])
    limit = alone.scratch if options.scarce_memory else None

    def bytes_on_tpus(algorithm: Algorithm, steps: list[Program]) -> dict[str, str]:
        sent = {"MB sent": "sent"}
        if inner:
            sent["MB inside a worker"] = "inside"
        if options.slices > 1:
            sent["MB between slices"] = "between_slices"
        cells = {}
        for column, field in sent.items():
            mean = np.mean([getattr(step.times, field) for step in steps])
            cells[column] = f"{options.inner * mean / options.scan / 1e6:.2f}"
        if options.papers:  # D-GraB cannot be counted from the parameters alone.
            return cells
        costs = dj.communication_costs(
            dj.sharded(algorithm.make(), specs) if inner else algorithm.make(),
            params,
            axis_sizes=algorithm.shape or {"workers": number},
            inner=inner,
        )
        cells["MB counted"] = f"{costs.bytes_per_step / 1e6:.2f}"
        if algorithm.shape:
            cells["MB counted between hubs"] = f"{costs.bytes_by_axis['hub'] / 1e6:.2f}"
        elif options.slices > 1:
            cells["MB counted between hubs"] = ""
        return cells

    def cells_by_column(name: str, algorithm: Algorithm) -> dict[str, str]:
        tx = algorithm.make()
        steps = [alone] if name == "AdamW alone" else compile_calls(algorithm, limit)
        state = jax.eval_shape(tx.init, params)
        extra = max(step.scratch for step in steps) - alone.scratch
        cells = {
            "algorithm": name,
            **(
                _work(steps, options.scan, size_of(params))
                if on_gpus
                else _times(steps, options.scan)
            ),
            "scratch copies": f"{extra * options.inner / size_of(params):.2f}",
            "MB per chip": f"{max(step.memory for step in steps) / 1e6:.0f}",
            "least MB": f"{size_of((params, state)) / options.inner / 1e6:.0f}",
        }
        if not on_gpus:
            cells |= bytes_on_tpus(algorithm, steps)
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
        ["Compiled, and never run." if on_gpus else libtpu_version()],
    )


def _work(steps: Sequence[Program], scan: int, model_bytes: int) -> dict[str, str]:
    """Returns what a GPU does per step, by column."""
    extremes = [[step.kernels(x).work() for step in steps] for x in (min, max)]

    def cell(field: str, unit: float = 1, decimals: int = 0) -> str:
        means = [np.mean([getattr(x, field) for x in works]) for works in extremes]
        ends = (f"{mean / scan / unit:.{decimals}f}" for mean in sorted(means))
        return " to ".join(dict.fromkeys(ends))

    return {
        "kernels": cell("kernels"),
        "GB": cell("touched", 1e9, 1),
        "ms": cell("seconds", 1e-3, 1),
        "copies": cell("copied", model_bytes, 1),
        "waits": cell("waits"),
        "collectives": cell("collectives"),
        "MB sent": cell("sent", 1e6, 1),
        "overlap": f"{max(step.kernels().overlap() for step in steps):.2f}",
    }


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
