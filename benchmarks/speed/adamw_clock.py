"""Seconds and losses of AdamW in the engine, with and without waiting for slow workers.

`python -m benchmarks.speed.adamw_clock --data-dir FOLDER` trains the transformer of
`docs/examples/five_papers.py` on Shakespeare's plays, with eight threads. They share
this machine's cores, so a sleep before each gradient stands for a device's time. Each
row is a whole run, with its own decay of the learning rate.
"""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
from flax import nnx

import decentral_jax as dj
from experiments.data.text import load_text
from experiments.papers.adamw import contenders
from experiments.papers.adamw.contenders import SITUATIONS, example
from experiments.papers.adamw.training import Task
from experiments.support import command
from experiments.support.tables import print_table

STEPS = 640  # of the synchronous runs
# Multiples of the time per gradient.
SPEEDS = {"equal": [1] * 8, "two are 3 times slower": [1] * 6 + [3] * 2}
# As `python -m experiments adamw --width 32 --steps 640` finds them.
RATE = 0.01
TUNED_B1 = 0.5
MASTER_RATE = RATE * contenders.MASTER_FACTOR


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--unit", type=float, default=0.04, help="seconds per gradient")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--lengths",
        nargs="+",
        type=float,
        default=[0.75, 1.0],
        help="gradients of the asynchronous runs, as shares of the synchronous ones'",
    )
    options = parser.parse_args()
    task = Task(load_text("shakespeare", options.data_dir, 256), 32, STEPS)
    gradients = example.WORKERS * STEPS
    # Each with its optimizer, its number of gradients, and whether it waits.
    runs = [
        (f"synchronous, b1 = {b1}", _adamw(b1), gradients, True)
        for b1 in (0.9, TUNED_B1)
    ]
    for count in (round(x * gradients) for x in options.lengths):
        runs.append(("predicted", contenders.master(MASTER_RATE, count), count, False))

    def rows() -> Iterator[list[object]]:
        for workers, factors in SPEEDS.items():
            seconds = options.unit * np.array(factors)
            for name, *settings in runs:
                loss, elapsed = _train(task, seconds, options.seed, *settings)
                yield [workers, name, settings[1], f"{loss:.3f}", f"{elapsed:.1f}"]

    columns = "workers", "AdamW", "gradients", "test loss", "seconds"
    print_table("Eight workers in the engine", columns, rows())


def _adamw(b1: float) -> Any:
    return example.clipped(contenders.adamw(RATE, STEPS, b1))


def _train(
    task: Task,
    seconds: np.ndarray,
    seed: int,
    optimizer: Any,
    gradients: int,
    waits: bool,
) -> tuple[float, float]:
    """Returns the test loss and the seconds of a run."""
    graph, params = nnx.split(task.model(seed))
    # Each worker takes the next batch that nobody has had.
    unread = iter([*np.concatenate(task.batches(SITUATIONS["similar"], seed))] * 2)

    def batches(worker: int) -> Iterator[np.ndarray]:
        for batch in unread:
            time.sleep(seconds[worker])
            yield batch

    run = dj.engine.run(
        jax.grad(lambda params, x: example.loss_fn(nnx.merge(graph, params), x)),
        params,
        batches,
        optimizer,
        gradients,
        num_workers=len(seconds),
        synchronous=waits,
    )
    return task.losses(nnx.merge(graph, run.eval_params))["test"], run.seconds


if __name__ == "__main__":
    command.run(main)
