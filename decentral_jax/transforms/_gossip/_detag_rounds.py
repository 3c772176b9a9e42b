"""The rounds of DeTAG on a graph, their momentum, and the noise that they leave.

The default form mixes quietly, and as stably as an all-reduce. Take a mode of
disagreement, which the tracker's rounds multiply by p, and the models' round by w. On a
quadratic loss of the curvature L, with the learning rate γ and the momentum β, it
follows the roots of

    (z - w) (z - p) (z - β) + γ L w p z (z - 1).

An all-reduce is stable for γ L < 2 (1 + β). By Jury's criterion, the mode is stable at
all these rates, and for every β, if

    -(1 - w) (1 - p) <= 4 w p <= (1 + w) (1 + p).

Lazier weights for the models cure a negative w. A negative p in a slow mode comes from
the gossip's momentum, and takes a lower one, or more rounds.

With messages of integers, the models mix only once in a period. That has no such
formula, so `_bears_period` computes what a period does to each mode.
"""

import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple

import jax
import numpy as np

from decentral_jax._collectives.axis import AxisName
from decentral_jax._collectives.gossip import check_for_acceleration, momentum
from decentral_jax._core.checks import (
    check_axis_name,
    check_int,
    check_interval,
    check_wire_dtype,
    integer_bits,
)
from decentral_jax.topology import Topology
from decentral_jax.topology._modes import modes_of

# By default, a tracker has at most so many times the variance of the mean gradient.
LARGEST_NOISE = 1.5
# The gossip momentum is one of these fractions of the paper's.
MOMENTUM_FRACTIONS = np.linspace(0, 1, 21)
# The models mix with `topology.lazy` of one of these. The last leaves no negative w.
KAPPAS = np.linspace(1, 0.5, 11)
# A negative w costs nothing to avoid, so it leaves room for unequal curvatures.
LARGEST_LOAD_OF_NEGATIVE = 0.5
# Steps per round of the models, if the tracker is sent as integers. With the momentum
# 0.9, a model swings in two to three steps at high learning rates. The periods 2, 3,
# and 5 resonate with that, and diverge on more graphs.
PERIOD = 4
# The first round rounds trackers that are still far apart. If a momentum gets these
# errors for a whole period, they grow from one period to the next.
FEWEST_ROUNDS_OF_INTEGERS = 2
# Near -1, the rounds amplify rounding errors until the tracker diverges at any rate.
LOWEST_EIGENVALUE_OF_INTEGERS = -0.34  # just below that of a ring
# A period must be stable at these shares of the all-reduce's largest stable learning
# rate, with each of these momenta of the optimizer. Those above 1 stand for workers
# whose curvature exceeds the mean.
TRIED_SHARES = np.linspace(1.15, 0.05, 12)
TRIED_MOMENTA = 0.9, 0.5, 0
# A refresh mixes the gradients until this part of their differences is left.
LEFT_BY_REFRESH = 1e-4
# Steps from one refresh to the next. It is a multiple of `PERIOD`.
SHORTEST_INTERVAL = 128
# If a refresh has more than so many times the usual rounds, the interval is longer.
DEAREST_REFRESH = 12


class Mixing(NamedTuple):
    """How the tracker and the models are mixed in one call."""

    rounds: int
    momentum: float
    noise: float  # the tracker's variance, in units of that of the mean gradient
    kappa: float  # the factor on the neighbors' weights in the models' round
    period: int  # steps per round of the models


def stable_mixing(
    topology: Topology,
    rounds: int | None,
    gossip_momentum: float | jax.Array | None,
    period: int = 1,
) -> Mixing:
    """Chooses what is None: the fewest rounds that suffice, and their best momentum.

    If the given rounds are too few for the period, the models mix in every step.
    """
    if isinstance(gossip_momentum, jax.Array):
        period = 1  # Its value is unknown, and may not bear a longer one.
    if gossip_momentum is None or isinstance(gossip_momentum, jax.Array):
        momenta = momentum(topology) * MOMENTUM_FRACTIONS
    else:
        momenta = np.array([gossip_momentum], float)
    eigenvalues, counts = modes_of(topology)
    largest_noise = LARGEST_NOISE if rounds is None else np.inf
    for count, factors in enumerate(_factors(eigenvalues, momenta), start=1):
        if count < (rounds or 1):
            continue
        noises = tracker_noise(factors, counts)
        for i in np.argsort(noises, kind="stable"):
            if noises[i] > largest_noise:
                break
            kappa = _largest_kappa(eigenvalues, factors[i])
            w, p = 1 - kappa * (1 - eigenvalues), factors[i]
            is_stable = _bears(w, p, 1).all()
            # Without momentum, any rounds are stable. The user may have fixed both.
            has_choice = rounds is None or len(momenta) > 1
            if (is_stable or not has_choice) and _bears_period(w, p, count, period):
                noise = min(float(noises[i]), topology.num_workers)
                return Mixing(count, float(momenta[i]), noise, kappa, period)
        if rounds is not None and period > 1:
            return stable_mixing(topology, rounds, gossip_momentum)
    raise AssertionError("the factors do not end")


def refresh_of(topology: Topology, rounds: int) -> tuple[int, int]:
    """Returns the steps between two refreshes, and their rounds.

    These rounds have the paper's momentum, which is the fastest in the long run. With
    it, the modes of the extreme eigenvalues are the last to vanish.
    """
    eigenvalues = np.sort(modes_of(topology).eigenvalues)
    extremes = np.concatenate([eigenvalues[:1], eigenvalues[-1:]])
    factors = _factors(extremes, np.array([momentum(topology)]))
    left = (abs(x).max(initial=0) for x in factors)
    fresh_rounds = next(i for i, x in enumerate(left, 1) if x <= LEFT_BY_REFRESH)
    intervals = math.ceil(fresh_rounds / (DEAREST_REFRESH * rounds))
    return intervals * SHORTEST_INTERVAL, fresh_rounds


def lazy_for_integers(topology: Topology) -> Topology:
    """Returns the topology, with lazier weights if an eigenvalue is too low."""
    lowest = float(modes_of(topology).eigenvalues.min(initial=0))
    # The errors of a single neighbor do not average out, and halves mix two exactly.
    allowed = LOWEST_EIGENVALUE_OF_INTEGERS if topology.num_workers > 2 else -1e-9
    if lowest >= allowed:
        return topology
    return topology.lazy((1 - allowed) / (1 - lowest))


def _bears_period(w: np.ndarray, p: np.ndarray, rounds: int, period: int) -> bool:
    """Returns whether all modes decay if the models mix only once in a period."""
    if period == 1:
        return True
    if rounds < FEWEST_ROUNDS_OF_INTEGERS:
        return False
    # Each variable is a row of weights on a mode's model, correction, and momentum.
    model, correction, velocity = np.eye(3)

    def decays(share: float, beta: float) -> bool:
        x, c, v = model, correction, velocity
        for _ in range(period):
            g = share * 2 * (1 + beta) * x
            y = p[:, None] * (g + c)
            c = y - g
            v = beta * v + y
            x = x - v
        factors = np.linalg.eigvals(np.stack([w[:, None] * x, c, v], 1))
        return bool((abs(factors) < 1).all())

    return all(
        itertools.starmap(decays, itertools.product(TRIED_SHARES, TRIED_MOMENTA))
    )


def tracker_noise(factors: np.ndarray, counts: np.ndarray) -> np.ndarray:
    """Returns a tracker's noise, from the factors of its modes along the last axis."""
    # A mode follows y = factor * (y + g - the previous g).
    decays = abs(factors) < 1
    variances = np.zeros_like(factors)
    np.divide(2 * factors**2, 1 + factors, out=variances, where=decays)
    return np.where(decays.all(-1), 1 + variances @ counts, np.inf)


def _factors(eigenvalues: np.ndarray, momenta: np.ndarray) -> Iterator[np.ndarray]:
    """Yields p after 1, 2, ... rounds, as `[momenta, modes]`."""
    eta = momenta[:, None]
    now = before = np.ones((len(momenta), len(eigenvalues)))
    while True:
        now, before = (1 + eta) * eigenvalues * now - eta * before, now
        yield now


def _largest_kappa(eigenvalues: np.ndarray, p: np.ndarray) -> float:
    """Returns the least lazy round of the models in which no negative w does harm."""
    for kappa in KAPPAS[:-1]:
        w = 1 - kappa * (1 - eigenvalues)
        if _bears(w, p, LARGEST_LOAD_OF_NEGATIVE)[w < 0].all():
            return float(kappa)
    return float(KAPPAS[-1])


def _bears(w: np.ndarray, p: np.ndarray, load: float) -> np.ndarray:
    """Returns the modes that use at most this part of the room that is stable."""
    gain = 4 * w * p / load
    rounding = 1e-12
    is_above = gain >= -(1 - w) * (1 - p) - rounding
    return is_above & (gain <= (1 + w) * (1 + p) + rounding)


def check_gossip(
    topology: Topology,
    gossip_momentum: float | jax.Array | None,
    wire_dtype: jax.typing.DTypeLike | None,
    axis_name: AxisName,
    takes_integers: bool = False,
) -> None:
    """Checks the arguments that all forms of DeTAG share."""
    if gossip_momentum is not None:
        check_interval("gossip_momentum", gossip_momentum, 0.0, 1.0, closed="left")
    check_for_acceleration(topology)
    if not (takes_integers and integer_bits(wire_dtype)):
        check_wire_dtype(wire_dtype)
    check_axis_name(axis_name)


def rounds_of_phase(rounds: int | None, topology: Topology) -> int:
    """Checks the rounds of a phase, or chooses them as `dj.detag` describes."""
    if rounds is not None:
        return check_int("rounds", rounds, minimum=1)
    gap = 1 - modes_of(topology).second_eigenvalue
    advised = math.log(topology.num_workers) / (6 * math.sqrt(gap))
    # The factors by which the rounds multiply each mode of disagreement. Momentum lets
    # those of negative eigenvalues grow at first, but in the end, all of them vanish.
    one_round = _round_of_modes(topology, momentum(topology))
    rounds = max(math.ceil(advised), 2)
    factors = np.linalg.matrix_power(one_round, rounds).sum(-1, keepdims=True)
    while (abs(factors[:, 0]) >= 1).any():
        factors = one_round @ factors
        rounds += 1
    return rounds


def noise_of_phase(
    topology: Topology, rounds: int, gossip_momentum: float | jax.Array | None
) -> float:
    """Returns the noise of Algorithm 2's tracker. An array counts as the default."""
    if gossip_momentum is None or isinstance(gossip_momentum, jax.Array):
        gossip_momentum = momentum(topology)
    one_round = _round_of_modes(topology, float(gossip_momentum))
    factors = np.linalg.matrix_power(one_round, rounds)[:, 0]
    noise = tracker_noise(factors.sum(-1), modes_of(topology).counts)
    return min(float(noise), topology.num_workers)


def _round_of_modes(topology: Topology, eta: float) -> np.ndarray:
    """Returns a round as one 2 x 2 matrix for each mode of disagreement.

    It maps the mode's factors after and before the last round to the next such pair.
    """
    eigenvalues = modes_of(topology).eigenvalues
    one_round = np.zeros((len(eigenvalues), 2, 2))
    one_round[:, 0, 0] = (1 + eta) * eigenvalues
    one_round[:, 0, 1] = -eta
    one_round[:, 1, 0] = 1
    return one_round
