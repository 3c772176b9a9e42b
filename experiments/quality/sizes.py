"""Whether the worth of eight sites grows or shrinks with the size of the model."""

import dataclasses

import jax
import numpy as np

from experiments import report, settings
from experiments.errors import UsageError, check_among
from experiments.quality import worth
from experiments.quality.data import BATCH_TEXTS, VOCABULARY
from experiments.quality.tasks import LANGUAGE, Task
from experiments.training.loop import LONGEST
from experiments.training.models import Transformer

CONTEXT = 32  # that of the language task
LINK = 50
# Tuning all rates of the large model would take hours. Only that of one worker is
# tuned, and the others have the proportions that `python -m experiments worth` finds.
RATE_PROPORTIONS = 1, 1, 2, 2

SIZES = {
    "small": LANGUAGE,
    "medium": LANGUAGE._replace(model=Transformer(VOCABULARY, 64), rate=0.005),
    "large": LANGUAGE._replace(
        model=Transformer(VOCABULARY, 128, layers=3), rate=0.0025, brief=True
    ),
}


@dataclasses.dataclass
class Sizes(worth.Options):
    """Measures the worth of eight sites at three sizes; takes 90 CPU minutes."""

    sizes: tuple[str, ...] = tuple(SIZES)
    """Names of the models."""
    tokens_per_parameter: float = 20.0
    """Length of a run, counted over all eight workers."""
    seeds: int = 3
    """Number of seeds; the large model has one."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        check_among("sizes", self.sizes, SIZES)
        settings.check_positive(self, "tokens_per_parameter")

    def task(self, size: str) -> Task:
        """Returns the task of a size, with its number of steps."""
        task = SIZES[size]
        tokens = self.tokens_per_parameter * num_parameters(task)
        calls = round(tokens / (task.workers * BATCH_TEXTS * CONTEXT * LONGEST))
        if not calls:
            raise UsageError(
                f"tokens_per_parameter={self.tokens_per_parameter:g} gives the {size} "
                "model too few steps: pass a larger number."
            )
        return task._replace(steps=calls * LONGEST)


def num_parameters(task: Task) -> int:
    """Counts the parameters of a task's model."""
    tokens = np.zeros((1, CONTEXT), np.int32)
    shapes = jax.eval_shape(task.model.init, jax.random.key(0), tokens)
    return sum(x.size for x in jax.tree.leaves(shapes))


def run(options: Sizes, output: report.Output) -> None:
    """Trains, and prints and writes the tables."""
    comparisons = {}
    for task in map(options.task, options.sizes):
        name = f"{num_parameters(task):,} parameters, {task.steps:,} steps"
        rates_like = RATE_PROPORTIONS if task.brief else None
        sites = worth.streaming_sites(LINK, task.workers, task.steps)
        contenders = {f"sites, link {LINK}": worth.Contender(sites, is_headline=True)}
        comparisons[name] = worth.Comparison(task, contenders, rates_like)
    worth.write_tables("sizes", comparisons, options, output)
