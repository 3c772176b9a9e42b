"""The time and the memory of one worker on a GPU, for `benchmarks.speed.calls`.

XLA compiles the program of one among several GPUs, and skips its collectives. So the
kernels are the real ones, but their results mean nothing. `dj.Workers` would wait for
the other processes, so the map is a plain `shard_map`. Without a GPU, all workers run
on fake devices, which only tries the program.
"""

import argparse
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import decentral_jax as dj
from benchmarks.support.memory import peak_bytes
from benchmarks.support.recommended import BASELINE, CALLS, Job
from experiments.errors import UsageError
from experiments.quality.training import loss_of
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients

Batch = tuple[np.ndarray, np.ndarray]  # inputs and labels


class Compiled(NamedTuple):
    """The programs of a call."""

    start: Callable[[], Any]  # returns the parameters and the optimizer's state
    advance: Any  # maps these to the next ones
    period: int  # of the messages, in steps


def pretend_to_have_gpus(count: int) -> None:
    """Lets the first GPU stand for one of so many hosts. Call it before JAX starts."""
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", "0")
    jax.config.update("jax_mock_gpu_topology", f"{count}x1x1")


def compiled(name: str, job: Job, model: Any, batch: Batch, column: str) -> Compiled:
    """Compiles a call's whole step, or its update for a given gradient."""
    call = CALLS[name]
    tx = call.make(job)
    sizes = job.hubs if call.has_hubs else {"workers": job.workers}
    mesh = jax.sharding.Mesh(np.reshape(jax.devices(), [*sizes.values()]), (*sizes,))

    def start() -> Any:
        params = model.init(jax.random.key(0), batch[0][:1])
        return params, tx.init(params)

    def update(state: Any) -> Any:
        numbers = jnp.linspace(0.5, 1, call.microbatches)
        return call.step(tx)(*state, numbers)

    def step(state: Any) -> Any:
        inputs, labels = jax.lax.optimization_barrier(batch)
        grads = jax.grad(lambda x: loss_of(model.apply(x, inputs), labels))(state[0])
        return apply_gradients(tx, state, grads)

    # Each device has its own arrays, although their type says that all are equal.
    mapped = jax.shard_map(
        step if column == "step" else update,
        mesh=mesh,
        in_specs=jax.P(),
        out_specs=jax.P(),
        check_vma=False,
    )
    first = jax.jit(start, out_shardings=jax.NamedSharding(mesh, jax.P()))
    shapes = first.eval_shape()
    costs = dj.communication_costs(tx, shapes[0], axis_sizes=sizes)
    advance = jax.jit(mapped, donate_argnums=0).lower(shapes).compile()
    return Compiled(first.lower().compile(), advance, len(costs))


def milliseconds(program: Compiled, repeats: int) -> float:
    """Returns those of a step, as the median over runs of whole periods."""
    steps = program.period * max(8 // program.period, 1)
    state = jax.block_until_ready(program.advance(program.start()))
    seconds = []
    for _ in range(repeats):
        begin = time.perf_counter()
        for _ in range(steps):
            state = program.advance(state)
        jax.block_until_ready(state)
        seconds.append(time.perf_counter() - begin)
    return 1e3 * float(np.median(seconds)) / steps


def compare(model: Any, batch: Batch, options: argparse.Namespace) -> None:
    """Prints a table for the step, and one for the update, with clipped AdamW."""
    columns = [x for x in options.columns if x != "compiling"]
    names = BASELINE, *options.calls
    if "step" in columns and any(CALLS[name].microbatches > 1 for name in names):
        raise UsageError("D-GraB has no whole step here: pass --columns update.")
    job = Job(options.workers, worker_adamw=options.worker_adamw)
    params = jax.eval_shape(model.init, jax.random.key(0), batch[0][:1])
    size = sum(x.size for x in jax.tree.leaves(params))
    # Nothing is timed until all programs are compiled.
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        programs = {
            (column, name): threads.submit(compiled, name, job, model, batch, column)
            for column in columns
            for name in names
        }
    for column in columns:
        of_column = {name: programs[column, name].result() for name in names}
        times = {k: milliseconds(x, options.repeats) for k, x in of_column.items()}
        rows = [
            [
                name,
                f"{times[name]:.2f}",
                f"{times[name] / times[BASELINE]:.2f}",
                f"{(times[name] - times[BASELINE]) * 1e9 / size:.1f}",
                f"{peak_bytes(program.advance) / 1e9:.2f}",
            ]
            for name, program in of_column.items()
        ]
        tokens = f" of {batch[1].size:,} examples" * (column == "step")
        print_table(
            f"The {column}{tokens}, with {size:,} parameters, for one of "
            f"{job.workers} workers on: {jax.devices()[0].device_kind}",
            ["call", "ms", f"beside {BASELINE}", "added ms per billion", "peak GB"],
            rows,
        )
