"""Gradient tracking: each worker tracks the mean gradient of all workers."""

from typing import Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import (
    check_axis_name,
    check_choice,
    check_int,
    check_wire_dtype,
)
from decentral_jax._core.numbers import (
    PyTree,
    advance,
    wide,
    wide_zeros,
)
from decentral_jax._exchange.axis import AxisName, WorkerAxis
from decentral_jax._exchange.gossip import (
    accelerated_round,
    accelerated_rounds,
    mix_differences,
)
from decentral_jax.topology import AnyTopology, Topology, check_topology
from decentral_jax.transforms._checked import checked, inner_optimizer
from decentral_jax.transforms._gossip import Order

__all__ = [
    "AcceleratedTrackingState",
    "TrackGradientsState",
    "accelerated_tracking",
    "track_gradients",
]

When = Literal["every_step", "phase_end"]


class TrackGradientsState(NamedTuple):
    """State of `track_gradients`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: gossip rounds so far
    # This worker's estimate of the mean gradient of all workers, after the last step.
    # Shaped like the parameters, in at least float32.
    tracker: optax.Updates
    # This worker's gradient of the last step. Shaped like the parameters, in at least
    # float32.
    gradient: optax.Updates

    joint = True  # the sum over workers means something


def track_gradients(
    topology: AnyTopology,
    *,
    order: Order = "combine_then_adapt",
    wire_dtype: jax.typing.DTypeLike | None = None,
    axis_name: AxisName = "workers",
) -> optax.GradientTransformationExtraArgs:
    """Replaces the gradient by a tracker: an estimate of the workers' mean gradient.

    The tracker :math:`y` starts at the first gradient, and `order` chooses between two
    rules:

    - "combine_then_adapt": :math:`y_t = W y_{t-1} + g_t - g_{t-1}`.
    - "adapt_then_combine": :math:`y_t = W (y_{t-1} + g_t - g_{t-1})`.

    With either rule, the trackers have the same sum as the gradients, up to rounding.
    With "combine_then_adapt", the tracker can be sent during the backward pass, but
    training can need a smaller learning rate; see :doc:`/reference/topologies`.

    Chain this transformation, the optimizer, and `dj.gossip`, in this order. `topology`
    may be a schedule, and must be connected and stable (`topology.is_stable`). Each
    worker sends its tracker once per neighbor and step, and stores the tracker and its
    previous gradient, in at least float32.

    A worker that passes `active=False` to `update` skips the averaging, but still adds
    :math:`g_t - g_{t-1}`. This needs a symmetric topology without negative weights. See
    `dj.mix` for `active` and `wire_dtype`.

    References:
      Nedic, Olshevsky & Shi, "Achieving Geometric Convergence for Distributed
      Optimization over Time-Varying Graphs", SIAM J. Optim. 2017 (combine-then-adapt);
      Xu et al., "Augmented Distributed Gradient Methods for Multi-Agent Optimization",
      CDC 2015 (adapt-then-combine). For an analysis of tracking with stochastic
      gradients, see the paper cited in `dj.dsgt`.

    Example:
      >>> import decentral_jax as dj, optax
      >>> ring = dj.topology.ring(8)
      >>> tx = optax.chain(dj.track_gradients(ring), optax.adam(1e-3), dj.gossip(ring))
    """
    check_topology(topology)
    check_choice("order", order, get_args(Order))
    check_wire_dtype(wire_dtype)
    check_axis_name(axis_name)

    def init_fn(params):
        tracker, gradient = (jax.tree.map(wide_zeros, params) for _ in range(2))
        return TrackGradientsState(jnp.zeros([], jnp.int32), tracker, gradient)

    def update_fn(updates, state, params, *, active=None, **extra_args):
        # W y, computed as y + (W - I) y, so that rounding preserves the sum.
        def mixed(tracker):
            count = jnp.asarray(state.count)
            change = mix_differences(
                tracker, topology, axis_name, count, active, updates, wire_dtype
            )
            return jax.tree.map(jnp.add, tracker, change)

        gradient = jax.tree.map(wide, updates)
        if order == "combine_then_adapt":
            tracker = _correct(mixed(state.tracker), gradient, state.gradient)
        else:
            corrected = _correct(state.tracker, gradient, state.gradient)
            # The first tracker is the gradient itself, without mixing.
            tracker = optax.tree.where(state.count == 0, gradient, mixed(corrected))
        count = advance(state.count, topology.period)
        state = TrackGradientsState(count, tracker, gradient)
        return optax.tree.cast_like(tracker, updates), state

    return checked(
        "track_gradients",
        init_fn,
        update_fn,
        needs_params=False,
        active=True,
        allows_complex=True,
        elementwise=True,
    )


class AcceleratedTrackingState(NamedTuple):
    """State of `accelerated_tracking`.

    `dj.accelerated_tracking` takes one optimizer step every `rounds` calls of `update`.
    These calls form a *phase*. By default, each call runs one gossip round. With the
    argument `when="phase_end"`, the last call of a phase runs all of its gossip rounds.
    """

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: `update` calls since `init`
    # Sum of this worker's gradients so far in this phase, divided by `rounds`. Shaped
    # like the parameters, in at least float32.
    total: optax.Updates
    # This worker's mean gradient in the previous phase. Shaped like the parameters, in
    # at least float32.
    previous: optax.Updates
    # This worker's estimate of the mean gradient of all workers. Each gossip round
    # updates it, and it carries over to the next phase. Shaped like the parameters, in
    # at least float32.
    tracker: optax.Updates
    # The model that this phase's gossip rounds have produced so far, minus `params`.
    # This difference is added to `params` only at the end of the phase. With
    # `when="phase_end"`, this field is None.
    now: PyTree
    # Values of the fields `now` and `tracker` before the most recent gossip round. The
    # gossip has momentum: each round also adds a fraction of the previous round's
    # change to `now` and to `tracker`. At the start of a phase, this field equals
    # `(now, tracker)`. With `when="phase_end"`, this field is None.
    before: PyTree
    # State of the wrapped optimizer.
    inner: optax.OptState

    joint = True  # the sum over workers means something


def accelerated_tracking(
    optimizer: optax.GradientTransformation,
    topology: Topology,
    *,
    rounds: int,
    when: When = "every_step",
    wire_dtype: jax.typing.DTypeLike | None = None,
    axis_name: AxisName = "workers",
) -> optax.GradientTransformationExtraArgs:
    r"""Estimates the mean gradient, with several gossip rounds per optimizer step.

    This method is called DeTAG; see :doc:`/papers/detag`. One optimizer step, a
    *phase*, takes :math:`R` = `rounds` calls of `update`, so the optimizer's schedules
    advance once per phase. With the tracker :math:`y` and the batch :math:`\xi_r` of
    call :math:`r`, phase :math:`k` computes

    .. math::
       \bar g_k &= \tfrac1R \textstyle\sum_r g(x_k; \xi_r) \\
       \tilde x, \tilde y &= \mathrm{AG}_R(x_k), \mathrm{AG}_R(y_k) \\
       x_{k+1} &= \tilde x + \mathrm{inner}(\tilde y) \\
       y_{k+1} &= \tilde y + \bar g_k - \bar g_{k-1},
       \qquad y_0 = \bar g_{-1} = 0

    where :math:`\mathrm{AG}_R` is :math:`R` rounds of `dj.accelerated_mix`, and
    :math:`\mathrm{inner}(y)` is the update of `optimizer` for the gradient :math:`y`.
    Up to rounding, the trackers have the same sum as the :math:`\bar g_k`.

    `topology` must be static, connected, symmetric, and stable (`topology.is_stable`),
    and must not have the eigenvalue -1. In each round, a worker sends its parameters
    and its tracker to each neighbor.

    With `when="every_step"`, each call performs one round, which can overlap with the
    gradient. With "phase_end", the last call of a phase performs all rounds, and the
    state holds three fewer trees. If all workers are active, the results are the same
    up to rounding.

    A worker that passes `active=False` to `update` skips the rounds of that call. This
    needs a topology without negative weights. See `dj.mix` for `active` and
    `wire_dtype`.

    References:
      Lu & De Sa, "Decentralized Learning: Theoretical Optimality and Practical
      Improvements", JMLR 2023, Algorithms 2 and 3.

    Example:
      >>> import decentral_jax as dj, optax
      >>> topology = dj.topology.ring(8).lazy(0.5)
      >>> tx = dj.accelerated_tracking(optax.sgd(0.1), topology, rounds=4)
    """
    gossip_round = accelerated_round(topology, axis_name)
    rounds = check_int("rounds", rounds, 1)
    check_choice("when", when, get_args(When))
    check_wire_dtype(wire_dtype)
    check_axis_name(axis_name)
    inner = inner_optimizer(optimizer)

    def init_fn(params):
        # New arrays for each field, because a buffer cannot be donated twice.
        total, last, y, now, *before = (
            jax.tree.map(wide_zeros, params) for _ in range(6)
        )
        gossip = (now, tuple(before)) if when == "every_step" else (None, None)
        count, opt_state = jnp.zeros([], jnp.int32), inner.init(params)
        return AcceleratedTrackingState(count, total, last, y, *gossip, opt_state)

    def update_fn(updates, state, params, *, active=None, **extra_args):
        axis = WorkerAxis.bind(axis_name)
        count = axis.unvmap(state.count)
        last = count % rounds == rounds - 1
        # Accumulate the mean gradient. Parameters and tracker are mixed together, in at
        # least float32, and sent in the dtypes of parameters and gradients.
        total = jax.tree.map(lambda s, g: s + wide(g) / rounds, state.total, updates)
        models = jax.tree.map(wide, params)
        options = active, (params, updates), wire_dtype

        # One gossip round per iteration, from z_0 = z_{-1} = (x_k, y_k). Of the
        # parameters, the state holds differences from x_k.
        z, now, before = (models, state.tracker), None, None
        if when == "every_step":
            z = jax.tree.map(jnp.add, models, state.now), state.tracker
            before = state.now, state.tracker
            z = gossip_round(z, before, state.before, *options)

        def finish_phase(z, inner_state):
            moved, tracked = z
            if when == "phase_end":
                mixed, tracked = accelerated_rounds(
                    z, topology, rounds, axis_name, *options
                )
                moved = jax.tree.map(jnp.subtract, mixed, models)
            # x_{k+1} and y_{k+1} from the mixed parameters and tracker.
            step, inner_state = inner.update(tracked, inner_state, params, **extra_args)
            moved = jax.tree.map(lambda m, u: m + wide(u), moved, step)
            tracker = _correct(tracked, total, state.previous)
            others = optax.tree.zeros_like(total), total, tracker, inner_state
            return optax.tree.cast_like(moved, params), others

        def go_on(z, inner_state):
            others = total, state.previous, z[1], inner_state
            return optax.tree.zeros_like(params), others

        moved, (total, previous, tracker, inner_state) = axis.uniform_cond(
            last, finish_phase, go_on, z, state.inner
        )
        if when == "every_step":
            # The next phase starts with z_0 = z_{-1}.
            zeros = optax.tree.zeros_like(z[0])
            now = optax.tree.where(last, zeros, z[0])
            before = optax.tree.where(last, (zeros, tracker), before)
        count = advance(state.count, rounds)
        return moved, AcceleratedTrackingState(
            count, total, previous, tracker, now, before, inner_state
        )

    return checked(
        "accelerated_tracking",
        init_fn,
        update_fn,
        allows_complex=True,
        active=True,
        elementwise=True,
    )


def _correct(tracker: PyTree, new: PyTree, old: PyTree) -> PyTree:
    """Adds the change of the gradient, so that the trackers keep the mean gradient."""
    return jax.tree.map(lambda y, a, b: y + (a - b), tracker, new, old)
