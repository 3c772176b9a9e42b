"""Compares decay and clipping inside the optimizer of `dj.send_less`, and before it.

`python -m experiments.quality.optimizer_parts` trains tasks of the experiment
`quality`, at the learning rates that it has tuned for the all-reduce: those of SGD with
a strong weight decay, and some of AdamW with clipping. It prints the test accuracy or
loss.

Needs MNIST, CIFAR-10, and the Shakespeare text (--data-dir), and Debian's dict-gcide.
"""

import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import optax

from decentral_jax._core.wording import counted
from experiments.quality.data import Folders
from experiments.quality.tasks import ALL_REDUCE, TASKS, Method, Task, Variant
from experiments.quality.tuned_tasks import RATES, measured
from experiments.support import command
from experiments.support.tables import print_table
from experiments.training.optimizers import WEIGHT_DECAY


class Recipe(NamedTuple):
    """An optimizer, and the part that changes the gradient before it."""

    name: str
    part: optax.GradientTransformation
    optimizer: Callable[[optax.Schedule], optax.GradientTransformation]


DECAY = Recipe(
    "decay 0.005",
    optax.add_decayed_weights(0.005),
    functools.partial(optax.sgd, momentum=0.9),
)
CLIPPING = Recipe(
    "clipping at 1",
    optax.clip_by_global_norm(1.0),
    functools.partial(optax.adamw, b2=0.95, weight_decay=WEIGHT_DECAY),
)
RECIPES = {
    "mnist": DECAY,
    "mnist-large-batch": DECAY,
    "own-classes-sgd": DECAY,
    "cifar10": DECAY,
    "shakespeare-sgd": DECAY,
    "language": CLIPPING,
    "own-classes": CLIPPING,
}


def runs(task: Task, ratio: int, recipe: Recipe) -> list[tuple[Task, Method | Variant]]:
    """Returns the all-reduce, and `dj.send_less` with the part inside and before."""
    _, part, optimizer = recipe
    whole = task._replace(optimizer=lambda rate: optax.chain(part, optimizer(rate)))
    send_less = Method("send_less", ratio)
    before = Variant("before", lambda tx: optax.chain(part, send_less.wrap(tx, task)))
    return [
        (whole, ALL_REDUCE),
        (whole, send_less),
        (task._replace(optimizer=optimizer), before),
    ]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--dictionary-dir", type=Path, default=Path("/usr/share/dictd"))
    parser.add_argument("--tasks", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--ratio", type=int, default=30)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    folders = Folders(data=options.data_dir, dictionary=options.dictionary_dir)

    def rows() -> Iterator[list[str]]:
        for name in options.tasks:
            task, recipe = TASKS[name], RECIPES[name]
            data = task.data(folders, task.workers)
            compared = runs(task, options.ratio, recipe)
            cells = [
                measured(*run, data, RATES[name], options.seeds) for run in compared
            ]
            yield [recipe.name, name, task.measure, *cells]

    print_table(
        f"Test results of dj.send_less at the ratio {options.ratio}",
        ["part", "task", "measure", "all-reduce", "inside", "before"],
        rows(),
        [f"Mean ± standard deviation of {counted(options.seeds, 'seed')}."],
    )


if __name__ == "__main__":
    command.run(main)
