"""Multi-Level Local SGD: the first experiment of the authors' program, on CIFAR-10."""

import numpy as np
import optax

import decentral_jax as dj
from experiments.reproduce import models
from experiments.reproduce.experiment import Experiment, Method, Run

# Five groups hold these parts of the data. Each of ten hubs has two workers of each.
SHARES = np.tile(np.repeat([0.05, 0.1, 0.2, 0.25, 0.4], 2) / 20, (10, 1))


def experiment() -> Experiment:
    """All hubs are linked, so the two baselines are special cases."""

    def method(tau: int, q: int, accuracy: float) -> Method:
        def make(run: Run) -> optax.GradientTransformation:
            rate, hubs = run.decaying_rate(1 / 3, 2 / 3), dj.topology.complete(10)
            return dj.mll_sgd(rate, hubs, tau=tau, q=q, shares=SHARES)

        return Method(make, 0.1, {"test accuracy": accuracy})

    return Experiment(
        title="MLL-SGD: ResNet-18 on CIFAR-10, ten hubs",
        model=models.resnet18,
        methods={
            "distributed SGD": method(1, 1, 46.7),
            "MLL-SGD, q = 8": method(4, 8, 45.5),
            "MLL-SGD, q = 4": method(8, 4, 44.8),
            "Local SGD": method(32, 1, 43.0),
        },
        workers={"hub": 10, "worker": 10},
        batch_size=100 * 125,
        steps=6400,
        guesses=[
            "A tick is one step, as in the paper, by default with the 125 images of "
            "the smallest share. The authors' program takes up to three steps of 300.",
            "That program reshapes the images where it should transpose them, which "
            "scrambles their pixels. We do not, so the accuracies are not comparable.",
        ],
        needs_turns=True,
        shards=_unequal_shards,
    )


def _unequal_shards(labels: np.ndarray, workers: int, seed: int) -> list[np.ndarray]:
    ends = np.round(np.cumsum(SHARES) * len(labels)).astype(int)
    return np.split(np.random.default_rng(seed).permutation(len(labels)), ends[:-1])
