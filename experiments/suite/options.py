"""The options of `python -m experiments suite`."""

import dataclasses
from pathlib import Path
from typing import Literal, get_args

from experiments import settings
from experiments.errors import UsageError

TaskName = Literal["transformer", "ResNet", "Dirichlet", "LSTM", "VAE"]
OtherTaskName = Literal["ResNet-GroupNorm", "fine-tuning"]
OptimizerName = Literal["AdamW", "SGD", "Muon", "Lion", "AdaBelief", "Adafactor"]


@dataclasses.dataclass
class Suite(settings.RunOptions):
    """Trains five unlike tasks with each call, at the settings of their all-reduce."""

    seeds: int = 3
    """Number of seeds; each seed sets the initial model and the order of the data."""
    data_dir: Path | None = None
    """Folder with MNIST, CIFAR-10, Tiny Shakespeare, and WikiText-2."""
    tasks: tuple[Literal[TaskName, OtherTaskName], ...] = get_args(TaskName)
    """The tasks to train. The ResNet with group normalization is only a control.
    The fine-tuning downloads a model, and is tuned for four workers and 80 steps."""
    optimizers: tuple[OptimizerName, ...] = get_args(OptimizerName)
    """The optimizers. Each trains those of the tasks for which its rate is tuned."""
    calls: tuple[str, ...] = ("DeTAG", "send_less-30")
    """Names from experiments/suite/calls.py. Each runs on the tasks that it suits. One
    worker and an all-reduce always run."""
    factors: tuple[float, ...] = (0.25, 1.0)
    """The learning rates, as multiples of the all-reduce's tuned one."""
    workers: Literal[2, 4, 8, 32] = 8
    """Number of workers."""
    steps: tuple[int, ...] = (400,)
    """Lengths of the runs, each a multiple of 40."""

    def check(self) -> None:
        """Raises UsageError if any option is out of range."""
        super().check()
        settings.check_positive(self, "factors", "steps")
        if any(steps % 40 for steps in self.steps):
            raise UsageError(f"steps must be multiples of 40, got {self.steps}.")
        if self.data_dir is None:
            raise UsageError("data_dir must name the folder with the data sets.")
