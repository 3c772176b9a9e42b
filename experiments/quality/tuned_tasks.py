"""Runs of single tasks of the experiment `quality`, at the rates that it has tuned."""

import numpy as np

from experiments import report
from experiments.quality.data import Data
from experiments.quality.tasks import Method, Task, Variant
from experiments.quality.training import trainer

# The all-reduce's best learning rate on each task, from the experiment's table in
# `experiments/tables/quality/quality.csv`. A test compares them with that table.
RATES = {
    "language": 0.02,
    "mnist": 0.2,
    "mnist-large-batch": 0.4,
    "own-classes": 0.01,
    "own-classes-sgd": 0.1,
    "own-texts": 0.02,
    "cifar10": 0.00625,
    "shakespeare-sgd": 0.4,
}


def measured(
    task: Task, method: Method | Variant, data: Data, rate: float, seeds: int
) -> str:
    """Trains with each seed, and formats the test accuracy in percent, or test loss."""
    train = trainer(task, method, data)
    outcomes = [train(rate, seed)[0] for seed in range(seeds)]
    if task.measure == "accuracy":
        return report.spread(np.array([100 * x.accuracy for x in outcomes]), 1)
    return report.spread(np.array([x.loss for x in outcomes]), 3)
