"""What four sites are worth when they fine-tune all of a pretrained language model.

Four processes run `docs/examples/fine_tuning_sites.py` through a folder. Beside them,
one machine and all-reduces of two and four take as many steps, each with its own tuned
rate. The sites get the rate of four machines. A step has 64 tokens per machine.

Needs a text file (--text), 16 GB of memory, and what the example needs: it downloads
DistilGPT-2.
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import argparse
import contextlib
import functools
import io
import multiprocessing
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import optax

import decentral_jax as dj
from experiments import pages, report
from experiments.quality.measuring import best_rate
from experiments.quality.worth import COUNTS, shown, worth
from experiments.support import command
from experiments.support.examples import load
from experiments.text_table import Table
from experiments.training.resuming import Memory

SHOWN_COMMAND = "python -m experiments.quality.fine_tuning --text FILE"
SITES = 4
MACHINES = COUNTS[: COUNTS.index(SITES) + 1]
LONGEST_START = 600.0  # seconds


def prepare(options: argparse.Namespace) -> tuple[Any, Any, np.ndarray, np.ndarray]:
    """Returns the example as a module, its model, and the windows to train and test."""
    example: Any = load("fine_tuning")
    folder = example.find_model(options.model)
    windows = example.load_windows(dj.data.read_text(options.text), folder)
    return example, example.load_model(folder), *windows


def untrained(options: argparse.Namespace) -> dict[str, float]:
    """Tests the pretrained model."""
    example, model, _, test = prepare(options)
    return {"loss": example.test_loss(model, test)}


def all_reduce(
    options: argparse.Namespace, machines: int, rate: float
) -> dict[str, float]:
    """Trains one worker on the batches of all machines, which gives the same model."""
    example, model, train, test = prepare(options)
    example.NUM_WORKERS = 1
    example.BATCH = machines
    example.STEPS = options.steps
    schedule = optax.linear_schedule(rate, 0.0, options.steps)
    example.create_optimizer = lambda _: optax.adamw(schedule)
    return {"loss": example.test_loss(example.train(model, train, False), test)}


def site(
    options: argparse.Namespace, rate: float, store: str, start: Any
) -> tuple[float, int]:
    """Runs one site, and returns the test loss (at one site) and its steps."""
    example, model, train, test = prepare(options)
    example.BATCH = 1
    example.RATE = rate
    sys.modules["fine_tuning"] = example
    program = load("fine_tuning_sites")
    arguments = argparse.Namespace(store=store, steps=options.steps, lora=False)
    is_tester = start.wait(LONGEST_START) == 0
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        program.train(model, train, arguments)
    loss = example.test_loss(model, test) if is_tester else np.nan
    return loss, printed.getvalue().count(": loss ")


def sites(options: argparse.Namespace, rate: float) -> dict[str, float]:
    """Trains with sites that start together."""
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as store,
        context.Manager() as manager,
        ProcessPoolExecutor(SITES, context) as processes,
    ):
        arguments = options, rate, store, manager.Barrier(SITES)
        running = [processes.submit(site, *arguments) for _ in range(SITES)]
        losses, steps = np.transpose([x.result() for x in running])
    return {"loss": np.nanmin(losses), "steps": steps.mean()}


def compare(options: argparse.Namespace) -> Table:
    """Makes the runs that `--out` lacks."""
    memory = Memory(options.out / "runs", resume=True)

    def result(function: Callable[..., dict[str, float]], *settings: float) -> Any:
        name = f"{function.__name__} {settings}, {options.steps} steps"
        name += f" of {options.model} on {options.text.resolve()}"
        compute = functools.partial(function, options, *settings)
        found = memory.recall(name, compute)
        print(f"{function.__name__} {settings}: {found['loss']:.4f}", flush=True)
        return found

    def loss(machines: int, rate: float) -> float:
        return float(result(all_reduce, machines, rate)["loss"])

    rows = [("before training", "", "0", f"{result(untrained)['loss']:.3f}", "")]
    scale = []
    rate = options.rate
    for machines in MACHINES:
        rate = best_rate(functools.partial(loss, machines), rate)
        scale.append(loss(machines, rate))
        name = f"all-reduce of {machines}" if machines > 1 else "one machine"
        cells = f"{rate:g}", str(options.steps), f"{scale[-1]:.3f}", str(machines)
        rows.append((name, *cells))

    found = result(sites, rate)
    value = shown(worth(float(found["loss"]), np.array(scale)), most=SITES)
    cells = f"{rate:g}", f"{found['steps']:.0f}", f"{found['loss']:.3f}", value
    rows.append((f"{SITES} sites", *cells))
    return Table(
        f"Fine-tuning all parameters of {options.model}",
        ("program", "rate", "steps per machine", "test loss", "worth"),
        rows,
    )


def main() -> None:
    """Prints and writes the table."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--text", type=Path, required=True, help="text to train on")
    add("--model", default="distilbert/distilgpt2", help="or a folder")
    add("--rate", type=float, default=1e-4, help="at which the tuning begins")
    add("--steps", type=int, default=60)
    add("--out", type=Path, default=Path("results/fine_tuning"))
    add("--write", type=Path, help="folder of pages to put the table in")
    options = parser.parse_args()
    table = compare(options)
    output = report.Output(options)
    output.table("worth", table)
    if options.write:
        file = options.out / "worth.md"
        pages.write_table(options.write, "fine-tuning/worth", file, SHOWN_COMMAND)
    output.close()


if __name__ == "__main__":
    command.run(main)
