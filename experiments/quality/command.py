"""What sending less costs in loss: `dj.send_less` against a tuned all-reduce.

The reference of each task is the all-reduce at its best rate. All other methods take
that rate, the same optimizer, and the same batches. Plain averaging with as many bytes
is the baseline to beat, and one worker alone is the floor.
"""

import dataclasses
from pathlib import Path

from experiments import report, settings
from experiments.errors import UsageError, check_among
from experiments.quality import causes, measuring, summary
from experiments.quality.data import Folders
from experiments.quality.tasks import TASKS, Task
from experiments.training import resuming


@dataclasses.dataclass
class Quality(settings.RunOptions):
    """Measures what dj.send_less costs in loss; takes about four hours on one core."""

    data_dir: Path | None = None
    """Folder with MNIST, CIFAR-10, Shakespeare, and WikiText-2."""
    dictionary_dir: Path = Path("/usr/share/dictd")
    """Folder with gcide.dict.dz, from Debian's package dict-gcide."""
    tasks: tuple[str, ...] = ()
    """Names of the tasks, as in the table; all if not given."""
    causes: bool = True
    """Whether to run the variants that show why local steps lose, with "language"."""
    length: float = 1.0
    """Factor for the number of steps of every task."""
    seeds: int = 3
    """Number of seeds; each seed sets the initial model and the order of the data."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_among("tasks", self.tasks, TASKS)
        settings.check_positive(self, "length")
        if self.data_dir is None:
            raise UsageError("data_dir=None: pass the folder with the data sets.")
        for name, task in self.chosen().items():
            if task.steps < measuring.FEWEST_STEPS:
                raise UsageError(
                    f"length={self.length} leaves {task.steps} steps of {name!r}, "
                    f"which needs {measuring.FEWEST_STEPS}: pass a larger one."
                )

    def chosen(self) -> dict[str, Task]:
        """Returns the tasks to run, with their numbers of steps."""
        return {name: _scaled(TASKS[name], self.length) for name in self.tasks or TASKS}


def _scaled(task: Task, length: float) -> Task:
    pretraining = task.pretraining and _scaled(task.pretraining, length)
    return task._replace(steps=round(length * task.steps), pretraining=pretraining)


def run(options: Quality, output: report.Output) -> None:
    """Trains, prints the tables, and writes them, the numbers, and the figure."""
    assert options.data_dir is not None
    folders = Folders(options.data_dir, options.dictionary_dir)
    tasks = options.chosen()
    # Missing files are found before the first hour of training, not after it.
    for task in tasks.values():
        for part in filter(None, (task, task.pretraining)):
            part.data(folders, part.workers).batches(0, part.steps)
    memory, found = resuming.memory(options), {}
    with output.progress.bar("quality", len(tasks)) as bar:
        for name, task in tasks.items():
            found[name] = measuring.measure(
                name,
                task,
                folders,
                options.seeds,
                memory,
                lambda part: bar.update(part, len(found)),
            )
    output.table("quality", summary.costs(found))
    output.table("other_rates", summary.other_rates(found))
    if options.causes and causes.TASK in tasks:
        with output.progress.bar("causes", 1) as bar:
            task = tasks[causes.TASK]
            table = causes.table(task, folders, memory, lambda x: bar.update(x, 0))
        output.table("causes", table)
    output.csv("quality", summary.rows(found))
    output.figure("quality", summary.figure(found))
    failures = [line for x in found.items() for line in summary.failures(*x)]
    verdict = failures or ["send_less has beaten both baselines wherever they ran."]
    output.console.print(*verdict, sep="\n", highlight=False, soft_wrap=True)
