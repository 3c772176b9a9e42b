"""DEF and DEF-A, with the settings of the authors' scripts for CIFAR-10."""

import functools
from typing import Any

import optax

import decentral_jax as dj
from experiments.reproduce import models
from experiments.reproduce.experiment import Experiment, Method, Run, steps_of
from experiments.training.optimizers import momentum_sgd


def experiment(workers: int = 8) -> Experiment:
    """All methods but the first send one entry in 64."""
    block = dj.compression.random_block(64)

    def sgd(run: Run) -> optax.GradientTransformation:
        return momentum_sgd(run.decaying_rate(0.5, 0.75))

    def detached(variant: Any, detach: float, run: Run) -> optax.GradientTransformation:
        return dj.detached_sgd(
            sgd(run), block, variant=variant, detach=detach, seed=run.seed
        )

    def cser(run: Run) -> optax.GradientTransformation:
        nothing = dj.compression.nothing()  # The authors send only in resets.
        return dj.cser(
            sgd(run), nothing, reset_compressor=block, period=1, seed=run.seed
        )

    return Experiment(
        title="DEF: VGG-16 on CIFAR-10, ratio 64",
        model=models.vgg16,
        methods={
            "dense SGD": Method(lambda run: dj.all_reduce_sgd(sgd(run)), 0.05),
            "EF-SGD": Method(
                lambda run: dj.ef_sgd(sgd(run), block, seed=run.seed), 0.01
            ),
            "CSER": Method(cser, 0.05),
            "SAEF": Method(functools.partial(detached, "DEF-A", 1.0), 0.05),
            "DEF": Method(functools.partial(detached, "DEF", 0.3), 0.05),
            "DEF-A": Method(functools.partial(detached, "DEF-A", 0.3), 0.05),
        },
        workers={"workers": workers},
        batch_size=16 * workers,
        steps=steps_of(200, 16 * workers),
        guesses=[
            "We have no published values.",
            "Each worker keeps one part of the data.",
            "A narrower model has less dropout.",
        ],
        augments=True,
    )
