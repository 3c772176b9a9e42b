"""What the recommended calls cost beside `pmean`, all with AdamW.

Residual perceptrons have few large leaves, 64 small ones, or 512 tiny ones. A
transformer of 12 layers has 1 or 10 million parameters. The calls take turns, each for
a whole period. A figure is the ratio of two medians of CPU seconds, or of real ones on
accelerators. Compiling includes tracing, and is that of the update.

`--one-worker` prints the milliseconds and the peak memory of one worker without its
messages instead, which needs only one GPU. The two GPTs are for that.
"""

import argparse
import gc
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import numpy as np

import decentral_jax as dj
from benchmarks.speed import one_worker, papers
from benchmarks.support.model_shapes import Shapes
from benchmarks.support.recommended import BASELINE, CALLS, Job
from experiments.support import command
from experiments.support.tables import print_table
from experiments.training.models import Transformer

USUAL = "DeTAG", "send_less-30", "send_less-200", "gossip"
COLUMNS = "step", "update", "compiling"
LENGTH = 32  # of a transformer's sequences
GPT_LENGTH = 1024  # of one in mixed precision


class Perceptron(nn.Module):
    """Residual blocks of two layers each. The last one's outputs are the logits."""

    width: int
    blocks: int
    has_biases: bool

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[batch, width]` to the same shape."""
        dense = partial(nn.Dense, use_bias=self.has_biases)
        for _ in range(self.blocks):
            x += dense(self.width)(nn.relu(dense(2 * self.width)(x))) / self.blocks
        return x


Model = Perceptron | Transformer
MODELS: dict[str, Model] = {
    "large": Perceptron(512, 2, False),
    "small": Perceptron(64, 16, True),
    "tiny": Perceptron(4, 128, True),
    "12-layers-1m": Transformer(1024, 80, 12),
    "12-layers-10m": Transformer(1024, 256, 12),
    "gpt-124m": Transformer(50_304, 768, 12, heads=12, mixed_precision=True),
    "gpt-1b": Transformer(50_304, 2048, 18, heads=16, mixed_precision=True),
}


class Timed(NamedTuple):
    """A call, with the number of steps after which it repeats."""

    method: papers.Method
    period: int


def batch_of(model: Model, size: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns random inputs and labels. Each token of a transformer is an example."""
    rng = np.random.default_rng(0)
    if isinstance(model, Transformer):
        length = GPT_LENGTH if model.mixed_precision else LENGTH
        shape = 2, max(size // length, 2), length
        inputs, labels = rng.integers(model.vocabulary, size=shape, dtype=np.int32)
        return inputs, labels
    inputs = rng.standard_normal((size, model.width), np.float32)
    return inputs, rng.integers(model.width, size=size, dtype=np.int32)


def shapes_of(model: Model) -> Shapes:
    """Returns those of the parameters."""
    inputs, _ = batch_of(model, 1)
    params = jax.eval_shape(model.init, jax.random.key(0), inputs)
    return [x.shape for x in jax.tree.leaves(params)]


def timed(name: str, job: Job, shapes: Shapes) -> Timed:
    """Constructs a call."""
    call = CALLS[name]
    tx = call.make(job)
    workers = dj.Workers(call.shape(job), jax.devices()[: job.workers])
    if call.microbatches > 1:
        return Timed(papers.Method(tx, workers, (call.microbatches,)), 1)
    params = [jax.ShapeDtypeStruct(x, "float32") for x in shapes]
    costs = dj.communication_costs(tx, params, axis_sizes=workers.sizes)
    return Timed(papers.Method(tx, workers), len(costs))


def seconds_to_run(
    calls: dict[str, Timed], runner_of: Callable[[papers.Method], Any], repeats: int
) -> dict[str, float]:
    """Returns the median over periods of the mean seconds of a step."""

    def one_period(runner: Callable[[], Any], period: int) -> None:
        for _ in range(period):
            runner()

    runners = {
        name: partial(one_period, runner_of(x.method), x.period)
        for name, x in calls.items()
    }
    milliseconds = papers.times(runners, repeats, calls=1)
    return {
        name: float(np.median(x)) / 1e3 / calls[name].period
        for name, x in milliseconds.items()
    }


def seconds_to_compile(
    calls: dict[str, Timed], shapes: Shapes, repeats: int
) -> dict[str, float]:
    """Returns the median CPU seconds to trace and compile the update."""

    def seconds(call: Timed) -> float:
        jax.clear_caches()
        gc.collect()
        start = time.process_time()
        papers.compiled_update(shapes, call.method)
        return time.process_time() - start

    rounds = [[*map(seconds, calls.values())] for _ in range(repeats)]
    return dict(zip(calls, np.median(rounds, 0).tolist(), strict=True))


def compare(model: Model, options: argparse.Namespace) -> None:
    """Prints the table of one model."""
    shapes = shapes_of(model)
    job = Job(options.workers, clips=False, worker_adamw=options.worker_adamw)
    calls = {name: timed(name, job, shapes) for name in (BASELINE, *options.calls)}
    inputs, labels = batch_of(model, options.batch)

    def measured(column: str) -> dict[str, float]:
        if column == "compiling":
            return seconds_to_compile(calls, shapes, options.compilations)
        if column == "update":
            runner_of = partial(papers.update_of, shapes)
        else:
            runner_of = partial(papers.step_of, model, inputs, labels)
        return seconds_to_run(calls, runner_of, options.repeats)

    columns = [*map(measured, options.columns)]
    print_table(
        f"{len(shapes)} leaves with {sum(map(np.prod, shapes)):,} parameters, and "
        f"{options.batch:,} examples per worker, as multiples of {BASELINE}",
        ["call", *options.columns],
        [
            [f"{BASELINE}, seconds", *(f"{x[BASELINE]:.3g}" for x in columns)],
            *(
                [name, *(f"{x[name] / x[BASELINE]:.2f}" for x in columns)]
                for name in options.calls
            ),
        ],
    )


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    names = [name for name in CALLS if name != BASELINE]
    add("--calls", nargs="+", choices=names, default=USUAL)
    add("--leaves", nargs="+", choices=MODELS, default=["large", "small"])
    add("--workers", type=int, default=papers.DEVICES, help="one per device")
    add("--columns", nargs="+", choices=COLUMNS, default=COLUMNS)
    add("--batch", type=int, default=1024, help="examples per worker")
    add("--repeats", type=int, default=5, help="periods of each call")
    add("--compilations", type=int, default=3, help="of each call")
    add("--worker-adamw", action="store_true", help="in place of dj.for_workers")
    add("--one-worker", action="store_true", help="without its messages, on a GPU")
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", options.workers)
    if options.one_worker:
        one_worker.pretend_to_have_gpus(options.workers)
    for model in map(MODELS.__getitem__, options.leaves):
        if options.one_worker:
            one_worker.compare(model, batch_of(model, options.batch), options)
        else:
            compare(model, options)


if __name__ == "__main__":
    command.run(main)
