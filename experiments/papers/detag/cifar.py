"""DeTAG, Figures 2 and 3 of JMLR 24(93), with the settings of its Tables 3 and 4."""

import math
from collections.abc import Callable, Sequence

import jax.numpy as jnp
import optax

import decentral_jax as dj
from experiments.data.images import partition
from experiments.reproduce import models
from experiments.reproduce.experiment import Experiment, Method, Run, steps_of
from experiments.training.optimizers import momentum_sgd

# By the percentage that is shuffled, for D-PSGD, D2, DSGT, and DeTAG.
RATES = {100: [5e-3] * 4, 50: [5e-5, 2.5e-4, 2.5e-4, 5e-4]}
RATES |= {x: [5e-5, 1e-4, 2.5e-4, 5e-4] for x in (25, 0)}
LENET_LOSSES = {100: [0.85] * 4, 50: [math.inf, 1.50, 1.53, 1.42]}
LENET_LOSSES |= {x: [math.inf, 1.76, 1.52, 1.42] for x in (25, 0)}
# By kappa.
GOSSIP_MOMENTA = {1.0: 0.0, 0.1: 0.2, 0.05: 0.2, 0.01: 0.4}
RESNET_LOSSES = {1.0: [0.2] * 4, 0.01: [2.9, 0.65, 0.78, 0.54]}

GUESSES = [
    "The paper gives no batch size, and does not say whether it augments. We take 16 "
    "images per worker, with the usual shifts and mirrors.",
    "Our loss is that of the mean model on unchanged images.",
]


def lenet(shuffled: int = 0, workers: int = 8) -> Experiment:
    """The images are sorted by label, and the first `shuffled` percent are shuffled."""

    def warming_up(run: Run) -> optax.Schedule:
        end = run.experiment.steps // 15
        return lambda step: jnp.where(jnp.less(step, end), 1e-5, run.rate)

    ring, eta = dj.topology.ring(workers).lazy(0.75), 0.0 if shuffled == 100 else 0.2
    return Experiment(
        title=f"DeTAG, Figure 2: LeNet on CIFAR-10, {shuffled}% shuffled",
        model=models.lenet,
        methods=_methods(
            ring, eta, warming_up, 1e-4, RATES[shuffled], LENET_LOSSES[shuffled]
        ),
        workers={"workers": workers},
        batch_size=16 * workers,
        steps=steps_of(150, 16 * workers),
        guesses=[*GUESSES, "The weights of the ring are those of Figure 3."],
        augments=True,
        shards=lambda labels, n, seed: list(partition(labels, n, shuffled, seed)),
    )


def resnet(kappa: float = 0.01, workers: int = 16) -> Experiment:
    """The neighbors on a ring have `kappa` times their usual weight."""
    return Experiment(
        title=f"DeTAG, Figure 3: ResNet-20 on CIFAR-100, κ = {kappa:g}",
        model=models.resnet20,
        methods=_methods(
            dj.topology.ring(workers).lazy(0.75 * kappa),
            GOSSIP_MOMENTA[kappa],
            lambda run: run.decaying_rate(0.6, 0.8),
            decay=5e-4,
            rates=[0.5] * 4,
            losses=RESNET_LOSSES.get(kappa, []),
        ),
        workers={"workers": workers},
        batch_size=16 * workers,
        steps=steps_of(500, 16 * workers),
        guesses=[*GUESSES, "We shuffle the data, and lower the rate tenfold, twice."],
        dataset="cifar100",
        augments=True,
    )


def _methods(
    ring: dj.topology.Topology,
    eta: float,
    schedule: Callable[[Run], optax.Schedule],
    decay: float,
    rates: Sequence[float],
    losses: Sequence[float],
) -> dict[str, Method]:
    rounds = 2 if eta else 1

    def sgd(run: Run, calls_per_step: int = 1) -> optax.GradientTransformation:
        return momentum_sgd(lambda step: schedule(run)(step * calls_per_step), decay)

    makers = {
        "D-PSGD": lambda run: dj.d_psgd(sgd(run), ring),
        "D2": lambda run: dj.d2(sgd(run), ring),
        "DSGT": lambda run: dj.dsgt(sgd(run), ring),
        "DeTAG": lambda run: dj.detag(
            sgd(run, rounds),
            ring,
            as_published=True,
            rounds=rounds,
            gossip_momentum=eta,
        ),
    }
    published = {
        name: Method(make, rates[k], {"train loss": losses[k]} if losses else {})
        for k, (name, make) in enumerate(makers.items())
    }

    def with_local_steps(steps: int, rounds: int, eta: float | None) -> Method:
        options = {"local_steps": steps, "rounds": rounds, "gossip_momentum": eta}
        return Method(
            lambda run: dj.detag(sgd(run), ring, **options),
            rates[-1],
            departure=f"it takes {steps} local steps before {rounds} rounds",
        )

    return published | {
        "DeTAG, K = 2": with_local_steps(2, 2, eta),
        "DeTAG, K = 4": with_local_steps(4, 4, None),
        "DeTAG, K = 4, R = 8": with_local_steps(4, 8, None),
    }
