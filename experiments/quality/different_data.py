"""Compares `dj.send_less` with and without `different_data=True`.

`python -m experiments.quality.different_data` trains the three tasks of the experiment
`quality` in which the workers hold different data, at the learning rates that the
experiment has tuned for the all-reduce. It prints the test accuracy or the test loss.

Needs MNIST, the Shakespeare text, WikiText-2 (--data-dir), and Debian's package
dict-gcide (--dictionary-dir).
"""

from collections.abc import Iterator
from pathlib import Path

from decentral_jax._core.wording import counted
from experiments.quality.command import Quality
from experiments.quality.data import Folders
from experiments.quality.tasks import RATIOS, TASKS, Method
from experiments.quality.tuned_tasks import RATES, measured
from experiments.support import command
from experiments.support.tables import print_table

NAMES = [name for name, task in TASKS.items() if task.different_data]


def main() -> None:
    """Runs the benchmark and prints the results."""
    parser = command.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True)
    parser.add_argument("--dictionary-dir", type=Path, default=Quality.dictionary_dir)
    parser.add_argument("--tasks", nargs="+", choices=NAMES, default=NAMES)
    parser.add_argument("--ratios", nargs="+", type=int, default=list(RATIOS))
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    folders = Folders(data=options.data_dir, dictionary=options.dictionary_dir)

    def rows() -> Iterator[list[object]]:
        for name in options.tasks:
            task = TASKS[name]
            data = task.data(folders, task.workers)
            for ratio in options.ratios:
                method = Method("send_less", ratio)
                cells = [
                    measured(compared, method, data, RATES[name], options.seeds)
                    for compared in (task._replace(different_data=False), task)
                ]
                yield [name, task.measure, ratio, *cells]

    print_table(
        "Test results of dj.send_less when the workers hold different data",
        ["task", "measure", "ratio", "different_data=False", "different_data=True"],
        rows(),
        [f"Mean ± standard deviation of {counted(options.seeds, 'seed')}."],
    )


if __name__ == "__main__":
    command.run(main)
