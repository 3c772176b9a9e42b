"""DeTAG without its delay: each call mixes the tracker, and steps along it at once.

This form is ours, and the default of `dj.detag`; `_detag.py` has the paper's.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.gossip import (
    accelerated_rounds,
    mix_differences,
    momentum,
)
from decentral_jax._collectives.sequencing import in_groups
from decentral_jax._core.numbers import PyTree, advance, wide, wide_zeros
from decentral_jax.topology import Topology
from decentral_jax.transforms._base._checked import checked, inner_optimizer
from decentral_jax.transforms._base._worker_shares import weighted_gradients
from decentral_jax.transforms._gossip._detag_local import UNROLLED_ROUNDS
from decentral_jax.transforms._gossip._leftovers import (
    are_leftovers,
    no_peak,
    raised_peak,
    replaced,
)

# By default, a tracker has at most so many times the variance of the mean gradient.
LARGEST_NOISE = 1.5
# The gossip momentum is one of these fractions of the paper's.
MOMENTUM_FRACTIONS = np.linspace(0, 1, 21)


class DetagState(NamedTuple):
    """State of `dj.detag` without `as_published` and `local_steps`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    # What this worker adds to each gradient: its estimate of the mean gradient of all
    # workers, minus its own. The corrections of all workers sum to 0, up to rounding.
    # Shaped like the parameters, in at least float32.
    correction: optax.Updates
    # State of the wrapped optimizer.
    inner: optax.OptState
    # shape=(), dtype=float32: the largest magnitude in the tracker so far, which bounds
    # its rounding errors
    peak: jax.typing.ArrayLike

    joint = True  # the sum over workers means something


class Mixing(NamedTuple):
    """How the tracker is mixed in one call."""

    rounds: int
    momentum: float
    noise: float  # its variance afterward, in units of that of the mean gradient


def quietest_mixing(
    topology: Topology, rounds: int | None, gossip_momentum: float | jax.Array | None
) -> Mixing:
    """Chooses what is None: the fewest rounds that suffice, and their best momentum."""
    is_given = gossip_momentum is not None and not isinstance(
        gossip_momentum, jax.Array
    )
    momenta = momentum(topology) * MOMENTUM_FRACTIONS
    if is_given:
        momenta = np.array([gossip_momentum], float)
    for count, noises in enumerate(_noises(topology, momenta), start=1):
        if count == rounds or (rounds is None and noises.min() <= LARGEST_NOISE):
            best = noises.argmin()
            noise = min(float(noises[best]), topology.num_workers)
            return Mixing(count, float(momenta[best]), noise)
    raise AssertionError("the noises do not end")


def _noises(topology: Topology, momenta: np.ndarray) -> Iterator[np.ndarray]:
    """Yields the tracker's noise with each momentum, after 1, 2, ... rounds."""
    eigenvalues, eta = topology.eigenvalues[1:], momenta[:, None]
    # The factors by which the rounds multiply each mode of disagreement.
    now = before = np.ones((len(momenta), len(eigenvalues)))
    while True:
        now, before = (1 + eta) * eigenvalues * now - eta * before, now
        yield tracker_noise(now)


def tracker_noise(factors: np.ndarray) -> np.ndarray:
    """Returns a tracker's noise, from the factors of its modes along the last axis."""
    # A mode follows y = factor * (y + g - the previous g).
    variances = np.full_like(factors, np.inf)
    np.divide(2 * factors**2, 1 + factors, out=variances, where=abs(factors) < 1)
    return 1 + variances.sum(-1)


def prompt_tracking(
    optimizer: optax.GradientTransformation,
    topology: Topology,
    gossip_round: Callable[..., PyTree],
    *,
    rounds: int,
    wire_dtype: jax.typing.DTypeLike | None,
    axis_name: AxisName,
) -> optax.GradientTransformationExtraArgs:
    """Constructs the transformation from checked arguments; see `dj.detag`."""
    inner = inner_optimizer(optimizer)

    def init_fn(params: optax.Params) -> DetagState:
        count, correction = jnp.zeros([], jnp.int32), jax.tree.map(wide_zeros, params)
        return DetagState(count, correction, inner.init(params), no_peak())

    def update_fn(
        updates: optax.Updates,
        state: DetagState,
        params: optax.Params,
        *,
        active: jax.Array | bool | None = None,
        worker_weight: jax.typing.ArrayLike | None = None,
        **extra_args: Any,
    ) -> tuple[optax.Updates, DetagState]:
        updates = weighted_gradients(updates, worker_weight, axis_name)
        axis = WorkerAxis.bind(axis_name)

        # Trackers and models are mixed in at least float32, and sent in their dtypes.
        def track(gradients: list, corrections: list) -> tuple[list, list]:
            # y = AG(g + c), and c = y - g.
            own = [wide(g) + c for g, c in zip(gradients, corrections, strict=True)]
            options = active, gradients, wire_dtype
            mixed = accelerated_rounds(
                own, gossip_round, rounds, axis_name, *options, unroll=UNROLLED_ROUNDS
            )
            leftovers = are_leftovers(
                *(gradients, own, mixed),
                peak=state.peak,
                num_workers=axis.size,
                like=gradients,
                wire_dtype=wire_dtype,
            )
            changes = optax.tree.sub(mixed, own)
            signal = replaced(leftovers, gradients, mixed)
            return signal, optax.tree.add(corrections, changes)

        # The steps nearly agree, so one round keeps the models together.
        def mix_models(steps: list, models: list) -> list:
            moved = [wide(x) + step for x, step in zip(models, steps, strict=True)]
            mix = functools.partial(mix_differences, moved, topology, axis_name, None)
            return optax.tree.add(steps, mix(active, models, wire_dtype))

        signal, correction = in_groups(track, updates, state.correction)
        step, inner_state = inner.update(signal, state.inner, params, **extra_args)
        step = in_groups(mix_models, jax.tree.map(wide, step), params)
        peak = raised_peak(state.peak, signal, axis)
        new = DetagState(advance(state.count), correction, inner_state, peak)
        return optax.tree.cast_like(step, params), new

    return checked(
        "detag",
        init_fn,
        update_fn,
        allows_complex=True,
        active=True,
        weighted=True,
        elementwise=True,
    )
