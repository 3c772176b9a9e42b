"""What each recommended call costs for a real model, compiled for eight workers' H100s.

It compiles the update from shapes alone, without activations, and runs nothing. A range
goes from the cheapest step to the dearest. A *copy* is one device's part of the model
in float32. Seconds are those of the CPU, for tracing and compiling.

GPT-2 has 148 leaves, and the other GPT 49. The Llamas have stacked layers. That of 8
billion parameters is in bfloat16 with float32 master weights, and each worker splits it
over eight devices.

Needs the extra `gpu-compiler`, but no GPU.
"""

import math
import os
import time
from typing import NamedTuple

os.environ["JAX_PLATFORMS"] = "cpu"

import jax

import decentral_jax as dj
from benchmarks.compiled import gpu
from benchmarks.compiled.programs import (
    Program,
    compiled_program,
    initial_state,
    stacked,
)
from benchmarks.support import model_shapes
from benchmarks.support.recommended import BASELINE, CALLS, Call, Job
from experiments.support import command
from experiments.support.tables import print_table

WORKERS = 8


class Model(NamedTuple):
    """The shapes of a model, and how a worker holds it."""

    shapes: model_shapes.Shapes
    devices: int = 1  # per worker
    dtype: str = "float32"  # A narrower one has master weights.

    @property
    def copy_bytes(self) -> float:
        """The bytes of one device's part, in float32."""
        return 4 * sum(map(math.prod, self.shapes)) / self.devices

    @property
    def specs(self) -> list[jax.P] | None:
        """Splits the rows of each matrix, if a worker has several devices."""
        if self.devices == 1:
            return None
        return [
            jax.P(*[None] * (len(x) - 2), "fsdp") if len(x) > 1 else jax.P()
            for x in self.shapes
        ]


MODELS = {
    "gpt2": Model(model_shapes.gpt2()),
    "gpt-110m": Model(model_shapes.gpt_without_biases()),
    "llama-1.2b": Model(model_shapes.stacked_llama(16, 2048, 512, 8192)),
    "llama-8b": Model(
        model_shapes.stacked_llama(32, 4096, 1024, 14336, is_tied=False), 8, "bfloat16"
    ),
}


def cpu_seconds() -> float:
    """Returns those of this process and its children, such as NVIDIA's assembler."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def compiled(call: Call, model: Model, worker_adamw: bool = False) -> Program:
    """Compiles the update of a model. Its `seconds` are those of the CPU."""
    job = Job(WORKERS, model.specs, model.dtype != "float32", worker_adamw)
    inner = {"fsdp": model.devices} if model.specs else {}
    devices = gpu.devices(f"h100:{WORKERS}x{model.devices}")
    workers = dj.Workers(call.shape(job), devices, inner=inner)
    tx = call.make(job)
    shapes = [jax.ShapeDtypeStruct(x, model.dtype) for x in model.shapes]
    params = stacked(shapes, workers, model.specs)
    state = initial_state(tx, params, workers)
    numbers = stacked(jax.ShapeDtypeStruct((call.microbatches,), "float32"), workers)
    step = workers.spmd(call.step(tx), donate_argnums=(0, 1))
    start = cpu_seconds()
    program = compiled_program(step.lower(params, state, numbers), workers)
    program.seconds = cpu_seconds() - start
    return program


def cells(program: Program, baseline: Program, model: Model) -> dict[str, str]:
    """Returns the costs of a program, by column."""
    works = [program.kernels(choose).work() for choose in (min, max)]

    def spread(values: list[float], form: str) -> str:
        return " to ".join(dict.fromkeys(format(x, form) for x in sorted(values)))

    return {
        "seconds to compile": f"{program.seconds:.0f}",
        f"beside {BASELINE}": f"{program.seconds / baseline.seconds:.1f}",
        "kernels": spread([x.kernels for x in works], ","),
        "GB touched": spread([x.touched / 1e9 for x in works], ".1f"),
        "peak GB": f"{program.memory / 1e9:.2f}",
        "peak copies": f"{program.memory / model.copy_bytes:.1f}",
        "GB sent": spread([x.sent / 1e9 for x in works], ".2f"),
    }


def main() -> None:
    """Runs the benchmark and prints one table per model."""
    parser = command.parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--calls", nargs="+", choices=CALLS, default=[*CALLS])
    parser.add_argument(
        "--worker-adamw", action="store_true", help="in place of dj.for_workers"
    )
    options = parser.parse_args()
    for name in options.models:
        print_costs(name, options.calls, options.worker_adamw)


def print_costs(title: str, calls: list[str], worker_adamw: bool) -> None:
    """Prints the table of one model, row by row."""
    model = MODELS[title]
    baseline = compiled(CALLS[BASELINE], model)

    def row(name: str) -> list[str]:
        program = baseline
        if name != BASELINE:
            program = compiled(CALLS[name], model, worker_adamw)
        return [name, *cells(program, baseline, model).values()]

    header = ["call", *cells(baseline, baseline, model)]
    print_table(title, header, map(row, calls), ["Per device. Compiled, and not run."])


if __name__ == "__main__":
    command.run(main)
