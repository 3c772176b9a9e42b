"""What eight sites with the adaptive rule are worth, on links of several speeds."""

import dataclasses

from experiments import report, settings
from experiments.errors import UsageError, check_among
from experiments.quality import worth
from experiments.quality.tasks import Task


@dataclasses.dataclass
class Worth(worth.Options):
    """Measures what sites with the adaptive rule are worth; takes under three hours."""

    tasks: tuple[str, ...] = tuple(worth.LONG_TASKS)
    """Names of the tasks."""
    links: tuple[int, ...] = (50, 10, 250, 900)
    """Steps that an exchange of sites with a period takes. Only the first link has
    several seeds, and runs on all tasks."""
    workers: tuple[int, ...] = (4, 16)
    """Other numbers of sites than eight, on the first link."""
    steps: int = 9600
    """Number of steps of every run."""
    seeds: int = 3
    """Number of seeds of the task "language"; the others have one."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_among("tasks", self.tasks, worth.LONG_TASKS)
        settings.check_positive(self, "links", "workers")
        fewest = 2 * max(self.links)
        if self.steps < fewest:
            raise UsageError(
                f"steps={self.steps} is too few for one exchange: pass at least "
                f"{fewest}, or faster links."
            )

    def contenders(self) -> dict[str, worth.Contender]:
        """Returns the methods to compare, by their names."""
        found, usual = {}, worth.COUNTS[-1]
        for link in self.links:
            is_first = link == self.links[0]
            for name, method in {
                "sites": worth.streaming_sites(link, usual, self.steps),
                "sites with a period": worth.sites_with_period(link, self.steps),
            }.items():
                found[f"{name}, link {link}"] = worth.Contender(method, usual, is_first)
        first = f"sites, link {self.links[0]}"
        method = worth.streaming_sites(self.links[0], usual, self.steps)
        found[f"{first}, less decay"] = worth.Contender(
            worth.with_less_decay(method, usual**0.5), tasks=("language", "recurrent")
        )
        for workers in self.workers:
            method = worth.streaming_sites(self.links[0], workers, self.steps)
            found[f"{workers} {first}"] = worth.Contender(method, workers)
        return found

    def chosen(self) -> dict[str, Task]:
        """Returns the tasks to run, with their number of steps."""
        return {x: worth.LONG_TASKS[x]._replace(steps=self.steps) for x in self.tasks}


def run(options: Worth, output: report.Output) -> None:
    """Trains, and prints and writes the tables."""
    comparisons = {
        name: worth.Comparison(task, options.contenders())
        for name, task in options.chosen().items()
    }
    worth.write_tables("worth", comparisons, options, output)
