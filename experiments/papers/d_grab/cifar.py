"""D-GraB, Figure 4 of the version of NeurIPS 2023."""

import optax

import decentral_jax as dj
from experiments.reproduce import models
from experiments.reproduce.experiment import Experiment, Method, Run, steps_of
from experiments.training.optimizers import momentum_sgd

RATE, DECAY = 1e-3, 1e-2


def experiment(workers: int = 8) -> Experiment:
    """The paper has 4, 8, 16, 32, and 64 workers."""

    def reshuffled(run: Run) -> optax.GradientTransformation:
        return dj.all_reduce_sgd(momentum_sgd(run.rate, DECAY))

    def together(run: Run) -> optax.GradientTransformation:
        count = run.steps_per_epoch * run.gradients
        order = dj.d_grab(count, workers, odd_batches=run.gradients % 2 == 1)
        return optax.chain(order, momentum_sgd(run.rate, DECAY))

    def pairs_alone(run: Run) -> optax.GradientTransformation:
        count = run.steps_per_epoch * run.gradients
        order = dj.pair_balance(count, odd_batches=run.gradients % 2 == 1)
        return optax.chain(order, reshuffled(run))

    def mean_alone(run: Run) -> optax.GradientTransformation:
        count = run.steps_per_epoch * run.gradients
        return optax.chain(dj.grab(count), reshuffled(run))

    def each_example(batch_size: int) -> int:
        return batch_size

    def two_halves(batch_size: int) -> int:
        return 1 if batch_size % 2 else 2

    of_d_rr = {"train loss": 0.695, "test accuracy": 66.5}
    of_d_grab = {"train loss": 0.65, "test accuracy": 67.75}
    return Experiment(
        title="D-GraB, Figure 4: LeNet on CIFAR-10",
        model=models.lenet,
        methods={
            "D-RR": Method(reshuffled, RATE, of_d_rr),
            "D-GraB": Method(together, RATE, of_d_grab, each_example),
            "D-GraB, microbatches": Method(together, RATE, gradients=two_halves),
            "ID-GraB, pairs": Method(pairs_alone, RATE, gradients=each_example),
            "ID-GraB, mean": Method(mean_alone, RATE, gradients=each_example),
        },
        workers={"workers": workers},
        batch_size=64,
        steps=steps_of(100, 64),
        guesses=[
            "The published values are the middle of those for 4 to 64 workers.",
            "Microbatches are our addition.",
        ],
    )
