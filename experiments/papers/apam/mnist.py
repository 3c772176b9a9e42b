"""APAM's published experiment on MNIST, for `python -m experiments published`.

It follows the authors' program `MPI/APAM_LeNet5.cpp`: up to 20 workers send stale
gradients to a master.
"""

import numpy as np

import decentral_jax as dj
from decentral_jax._core.wording import counted
from experiments.catalog import Entry
from experiments.training.studies import NarrowLeNet, Study


def study(labels: np.ndarray, shorter: int) -> Study:
    """Returns asynchronous AMSGrad with different numbers of equally fast workers.

    One worker evaluates the gradients of all, at iterates as old as theirs. In the
    authors' program, all workers receive the same model at the end of each epoch. A
    seed takes up to one CPU hour.
    """
    evaluations, period = 10, max(1, 30000 // shorter)
    published = {1: "98.95", 2: "99.05", 5: "99.01", 10: "99.02", 20: "99.08"}

    def entry(workers):
        ticks = evaluations * period
        delays = dj.traces.from_speeds(np.ones(workers), ticks, jitter=0.1).staleness
        trace = dj.traces.Trace(np.zeros(ticks, int), delays, num_workers=1)
        return Entry(lambda rate: dj.apam(rate, trace))

    return Study(
        title=f"APAM, {evaluations * period / 1500:g} epochs",
        model=NarrowLeNet(standardized=True),
        batch_size=40,
        rate=1e-4,
        evaluations=evaluations,
        period=period,
        runs={
            counted(workers, "worker"): (
                entry(workers),
                np.arange(len(labels))[None],
                accuracy,
            )
            for workers, accuracy in published.items()
        },
    )
