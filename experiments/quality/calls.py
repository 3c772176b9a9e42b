"""Which call of `dj.send_less`, with which learning rate and weight decay?

Simulates three calls at the nearest bytes, on two tasks of `python -m experiments
flat`. Each call gets the same three optimizers, which derive from the tuned one of one
machine. There is one seed.

Needs dict-gcide, and about 45 CPU minutes.
"""

import argparse
import functools
import itertools
from pathlib import Path
from typing import Any

import jax
import optax

import decentral_jax as dj
from experiments import pages, report
from experiments.quality.data import Folders
from experiments.quality.flat import FLAT_TASKS
from experiments.quality.tasks import Variant
from experiments.quality.training import trainer
from experiments.quality.worth import less_decay
from experiments.support import command
from experiments.training.resuming import Memory

TASKS = {"AdamW": FLAT_TASKS["language"], "Muon": FLAT_TASKS["muon"]}
CALLS = {
    "flat, streaming": {"outer": "flat", "streaming": True},
    "flat": {"outer": "flat"},
    "plain": {},
}
# The powers of n by which the learning rate grows, and the weight decay shrinks.
OPTIMIZERS = {
    "same rate, decay / n": (0, 1),
    "rate times √n, decay / n": (0.5, 1),
    "rate times √n, same decay": (0.5, 0),
}
# Workers, their steps, and the ratio. One machine takes 9,600 steps.
JOBS = (8, 2400, 600), (8, 2400, 200), (2, 4800, 200)


def matching(ratio: float, call: str, params: optax.Params, workers: int) -> float:
    """Returns the ratio at which a call sends about as much as the streaming one."""

    def sent(ratio: float, call: str) -> float:
        tx = dj.send_less(1.0, ratio=ratio, num_steps=None, **CALLS[call])
        sizes = {"workers": workers}
        return dj.communication_costs(tx, params, axis_sizes=sizes).bytes_per_step

    budget, excess = sent(ratio, "flat, streaming"), {}
    while ratio not in excess and len(excess) < 3:
        excess[ratio] = sent(ratio, call) / budget
        ratio *= excess[ratio]
    return min(excess, key=lambda ratio: abs(excess[ratio] - 1))


def measure(
    job: tuple[int, int, int], name: str, call: str, dictionary: Path
) -> dict[str, Any]:
    """Returns the real saving, and the test loss with each of `OPTIMIZERS`."""
    n, steps, ratio = job

    def optimizer(rate: Any, divisor: float = 1) -> optax.GradientTransformation:
        return less_decay(TASKS[name].optimizer(rate), divisor)

    task = TASKS[name]._replace(workers=n, steps=steps, optimizer=optimizer)
    data = task.data(Folders(dictionary, dictionary), n)
    shapes = jax.eval_shape(task.model.init, jax.random.key(0), data.test[0][:1])
    ratio = matching(ratio, call, shapes["params"], n)
    wrap = functools.partial(dj.send_less, ratio=ratio, num_steps=steps, **CALLS[call])
    train = trainer(task, Variant(call, wrap), data)
    outcomes = [
        train(task.rate * n**of_rate, 0, divisor=n**of_decay)[0]
        for of_rate, of_decay in OPTIMIZERS.values()
    ]
    return {"saving": outcomes[0].fewer_bytes, "losses": [x.loss for x in outcomes]}


def write(rows: list[tuple[str, ...]], options: argparse.Namespace) -> None:
    """Prints and stores the table."""
    columns = "workers", "steps", "optimizer", "call", "saving", *OPTIMIZERS
    output = report.Output(options)
    output.table("losses", report.Table("Test loss", columns, rows))
    if options.write:
        shown = "python -m experiments.quality.calls"
        file = options.out / "losses.md"
        pages.write_table(options.write, "calls/losses", file, shown)
    output.close()


def main() -> None:
    """Makes the runs that `--out` lacks."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--dictionary-dir", type=Path, default=Path("/usr/share/dictd"))
    add("--out", type=Path, default=Path("results/calls"))
    add("--write", type=Path, help="folder of pages to put the table in")
    options = parser.parse_args()
    memory, rows = Memory(options.out / "runs", resume=True), []
    for job, name, call in itertools.product(JOBS, TASKS, CALLS):
        run = functools.partial(measure, job, name, call, options.dictionary_dir)
        found = memory.recall(f"{job}, {name}, {call}", run)
        cells = f"{found['saving']:.0f}", *(f"{x:.3f}" for x in found["losses"])
        rows.append((*map(str, job[:2]), name, call, *cells))
        print(*rows[-1], flush=True)
    write(rows, options)


if __name__ == "__main__":
    command.run(main)
