"""By which factors the costs of the five papers grow with ten times the workers.

A tiny model trains on eight CPU devices. To *build* includes the topology or the trace.
Times are medians of pairs of CPU seconds; compiling is timed once. The calls that take
a worker's own gradients have `dj.worker_adamw`. DeTAG has two local steps and four
rounds. Its default number of rounds on a ring grows faster than the workers, and is in
a row of its own.
"""

import functools
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

import decentral_jax as dj
from benchmarks.support.recommended import CALLS, PAPERS, Call, Job, Optimizer
from benchmarks.support.timing import in_turn, stepper
from experiments.support import command
from experiments.support.tables import print_table

DEVICES = 8
PERIOD = 4  # steps after which all these calls repeat


def _detag_with_four_rounds(job: Job) -> Optimizer:
    ring = dj.topology.ring(job.workers)
    return dj.detag(job.local_adamw(), ring, rounds=4, local_steps=2)


MEASURED = {
    "all-reduce": Call(lambda job: dj.all_reduce_sgd(job.adamw())),
    **PAPERS,
    "DeTAG": Call(_detag_with_four_rounds),
    "D2": CALLS["D2"],
    "DeTAG, default rounds": PAPERS["DeTAG"],
}


class Run(NamedTuple):
    """A compiled step with its state."""

    advance: Callable[[], Any]
    seconds_to_compile: float
    nbytes: int  # on one device


def prepared(call: Call, job: Job, width: int) -> Run:
    """Builds a call, and compiles its step for a perceptron with one hidden layer."""
    workers, tx = dj.Workers(call.shape(job)), call.make(job)
    shapes = [(64, width), (width,), (width, 10), (10,)]
    params = [np.ones(shape, np.float32) for shape in shapes]
    state = workers.replicate((params, jax.jit(tx.init)(params)))
    shape = *workers.shape, call.microbatches
    numbers = np.random.default_rng(0).random(shape, np.float32)
    numbers = jax.device_put(numbers, workers.sharding)
    start = time.process_time()
    step = workers.spmd(call.step(tx), (0, 1)).lower(*state, numbers).compile()
    seconds = time.process_time() - start
    memory = step.memory_analysis()
    nbytes = memory.argument_size_in_bytes + memory.temp_size_in_bytes
    advance = stepper(lambda x: jax.block_until_ready(step(*x, numbers)), state)
    return Run(advance, seconds, nbytes)


def factors(call: Call, workers: int, width: int, repeats: int) -> list[float]:
    """Returns those of building, compiling, a step, and its memory."""

    def factor(variants: dict[str, Callable[[], Any]]) -> float:
        times = in_turn(variants, repeats, PERIOD, time.process_time)
        return float(np.median(times["many"] / times["few"]))

    job = Job(workers, worker_adamw=True)
    jobs = {"few": job, "many": job._replace(workers=10 * workers)}
    building = factor({k: functools.partial(call.make, x) for k, x in jobs.items()})
    few, many = (prepared(call, job, width) for job in jobs.values())
    compiling = many.seconds_to_compile / few.seconds_to_compile
    stepping = factor({"few": few.advance, "many": many.advance})
    return [building, compiling, stepping, many.nbytes / few.nbytes]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--workers", type=int, default=400, help="the smaller number")
    parser.add_argument("--width", type=int, default=32, help="of the hidden layer")
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument(
        "--calls", nargs="+", choices=MEASURED, default=[*MEASURED][:-1]
    )
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", DEVICES)

    def row(name: str) -> list[str]:
        found = factors(MEASURED[name], options.workers, options.width, options.repeats)
        return [name, *(f"{x:.1f}" for x in found)]

    title = f"From {options.workers:,} to {10 * options.workers:,} workers"
    header = ["call", "building", "compiling", "step", "memory"]
    print_table(title, header, map(row, options.calls))


if __name__ == "__main__":
    command.run(main)
