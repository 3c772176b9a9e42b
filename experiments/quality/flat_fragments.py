"""The flat rule in fragments, beside the same rule without them, at equal bytes.

The tasks are those of `python -m experiments flat`, and the two short fine-tunings of
`experiments.quality.flat_fine_tuning`. Both calls get the best learning rate of one
worker from there, and its weight decay divided by the workers. There is one seed.

Needs dict-gcide, MNIST (--data-dir), and a text file (--text). The fine-tunings need
the extra `glue`, and download their model.
"""

import argparse
import functools
from pathlib import Path
from typing import Any

import jax
import optax

import decentral_jax as dj
from experiments import pages, report
from experiments.quality import flat_fine_tuning
from experiments.quality.data import Folders
from experiments.quality.flat import FLAT_TASKS
from experiments.quality.tasks import Method, Task
from experiments.quality.training import trainer
from experiments.quality.worth import with_less_decay
from experiments.support import command
from experiments.training.resuming import Memory

SHOWN_COMMAND = (
    "python -m experiments.quality.flat_fragments --data-dir FOLDER --text FILE"
)
RATIO = 100
RATES = {
    "language": 0.005,
    "language-sgd": 0.05,
    "muon": 0.005,
    "mlp": 0.01,
    "recurrent": 0.01,
    "convolutional": 0.01,
    "digits": 0.025,
    "many": 0.01,
    "whole": 0.0004,
    "adapters": 0.005,
}


def at_equal_bytes(task: Task, params: optax.Params) -> list[Method]:
    """Returns the rule without fragments, with the nearest period, and with them."""

    def in_fragments(tx: optax.GradientTransformation) -> optax.GradientTransformation:
        return dj.send_less(
            tx, ratio=RATIO, num_steps=task.steps, outer="flat", streaming=True
        )

    def at_once(period: int) -> optax.GradientTransformation:
        exchange = dj.flat_exchange(period=period, num_steps=task.steps)
        return dj.average_parameters(period=period, exchange=exchange)

    def bytes_per_step(tx: optax.GradientTransformation) -> float:
        sizes = {"workers": task.workers}
        return dj.communication_costs(tx, params, axis_sizes=sizes).bytes_per_step

    period = round(
        bytes_per_step(at_once(1)) / bytes_per_step(in_fragments(optax.sgd(1)))
    )
    return [
        Method("at once", lambda tx: optax.chain(tx, at_once(period))),
        Method("in fragments", in_fragments),
    ]


def compare(name: str, options: argparse.Namespace) -> dict[str, Any]:
    """Returns the test losses and the real savings of `at_equal_bytes`."""
    if name in FLAT_TASKS:
        task = FLAT_TASKS[name]
        task = task._replace(steps=round(options.length * task.steps))
        pretrained = None
    else:
        task, *_, pretrained = flat_fine_tuning.comparisons(options.text, [name])[name]
    data = task.data(Folders(options.data_dir, options.dictionary_dir), task.workers)
    variables = pretrained or jax.eval_shape(
        task.model.init, jax.random.key(0), data.test[0][:1]
    )
    outcomes = [
        trainer(task, with_less_decay(method, task.workers), data, pretrained)(
            RATES[name], 0
        )[0]
        for method in at_equal_bytes(task, variables["params"])
    ]
    return {
        "losses": [x.loss for x in outcomes],
        "savings": [x.fewer_bytes for x in outcomes],
    }


def main() -> None:
    """Makes the runs that `--out` lacks, and prints and writes the table."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--data-dir", type=Path, required=True, help="folder with MNIST")
    add("--text", type=Path, required=True, help="text to fine-tune on")
    add("--dictionary-dir", type=Path, default=Path("/usr/share/dictd"))
    add("--tasks", nargs="+", choices=RATES, default=[*RATES])
    add("--length", type=float, default=0.25, help="share of a long task's steps")
    add("--out", type=Path, default=Path("results/flat_fragments"))
    add("--write", type=Path, help="folder of pages to put the table in")
    options = parser.parse_args()
    memory = Memory(options.out / "runs", resume=True)
    rows = []
    for name in options.tasks:
        key = f"{name}, length {options.length:g}, text {options.text}"
        stored = memory.recall(key, functools.partial(compare, name, options))
        pairs = zip(stored["losses"], stored["savings"], strict=True)
        rows.append((name, *(f"{loss:.3f} ({saving:.0f})" for loss, saving in pairs)))
        print(*rows[-1], flush=True)
    output = report.Output(options)
    title = "Test loss, with the real saving in bytes in parentheses"
    output.table(
        "losses", report.Table(title, ("task", "at once", "in fragments"), rows)
    )
    if options.write:
        shown = f"{SHOWN_COMMAND} --length {options.length:g}"
        pages.write_table(
            options.write, "flat-fragments/losses", options.out / "losses.md", shown
        )
    output.close()


if __name__ == "__main__":
    command.run(main)
