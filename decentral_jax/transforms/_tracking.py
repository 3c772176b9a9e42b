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
    r"""Replaces the gradient by a tracker: an estimate of the workers' mean gradient.

    Each worker averages its tracker :math:`y` with its neighbors' trackers. The worker
    also adds its current gradient :math:`g_t` to the tracker, and subtracts its
    previous gradient. The tracker starts at :math:`y_0 = g_0`. Let :math:`W` be the
    mixing matrix. The argument `order` chooses between two rules:

    - "combine_then_adapt": :math:`y_t = W y_{t-1} + g_t - g_{t-1}`.
    - "adapt_then_combine": :math:`y_t = W (y_{t-1} + g_t - g_{t-1})`.

    With either rule, the sum of all workers' trackers equals the sum of all workers'
    gradients, up to rounding: :math:`\sum_i y_{t,i} = \sum_i g_{t,i}`.

    In a chain, place this transformation before the optimizer. End the chain with
    `dj.gossip`. `topology` must be connected. If it cycles through several graphs, one
    per step, only their union must be connected. Each row and each column of :math:`W`
    must sum to 1. Negative weights are allowed only if gossip with :math:`W` can never
    raise the variance across workers. `topology.is_stable` tells you whether this
    holds.

    A worker can skip the averaging of one step by passing `active=False` to `update`.
    It and its neighbors then ignore each other's trackers. The worker still adds
    :math:`g_t - g_{t-1}`, so the two sums above stay equal. If you pass `active`,
    :math:`W` must be symmetric and have no negative weights.

    `wire_dtype` is the dtype to which messages are rounded. See `dj.mix` for details of
    `wire_dtype` and `active`. In each step, a worker sends its tracker to at most
    `topology.max_degree` neighbors. The tracker has the size of the gradient. Each
    worker stores its tracker and its previous gradient, in at least float32.

    If this transformation and `dj.gossip` both use "combine_then_adapt", their
    exchanges can overlap with the backward pass. The price is that training can need a
    smaller learning rate :math:`\gamma` to stay stable. For example, suppose that all
    workers run SGD on one-dimensional quadratic losses whose second derivative is
    :math:`L`. Suppose also that :math:`W` is symmetric, and let :math:`\lambda_n` be
    its smallest eigenvalue. With "combine_then_adapt" in both transformations, training
    is then stable only for :math:`\gamma L < (1 + \lambda_n)^2 / 2`, whereas SGD on one
    worker is stable for :math:`\gamma L < 2`.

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

    This method is called DeTAG. As in `dj.track_gradients`, each worker has a tracker
    :math:`y`, its estimate of the mean gradient of all workers. Training proceeds in
    phases of :math:`R` iterations (calls of `update`), where :math:`R` is the argument
    `rounds`. Each phase ends with one optimizer step. In phase :math:`k`, the
    parameters :math:`x_k` stay fixed until the last iteration. Let
    :math:`g(x_k; \xi_r)` be the worker's gradient on the batch :math:`\xi_r` of
    iteration :math:`r`. A phase computes

    .. math::
       \bar g_k &= \tfrac1R \textstyle\sum_r g(x_k; \xi_r) \\
       \tilde x, \tilde y &= \mathrm{AG}_R(x_k), \mathrm{AG}_R(y_k) \\
       x_{k+1} &= \tilde x + \mathrm{inner}(\tilde y) \\
       y_{k+1} &= \tilde y + \bar g_k - \bar g_{k-1},
       \qquad y_0 = \bar g_{-1} = 0

    where :math:`\mathrm{AG}_R` stands for :math:`R` rounds of accelerated gossip
    (gossip with momentum), as in `dj.accelerated_mix`. The term
    :math:`\mathrm{inner}(\tilde y)` is the update that `optimizer` computes if it gets
    :math:`\tilde y` as its gradient. For SGD with the learning rate :math:`\gamma`,
    :math:`\mathrm{inner}(y) = -\gamma y`. The term :math:`\bar g_k` is the mean of one
    worker's own gradients in phase :math:`k`. After every phase, the sum of all
    workers' trackers equals the sum of all workers' :math:`\bar g_k`, up to rounding:
    :math:`\sum_i y_{k+1,i} = \sum_i \bar g_{k,i}`.

    `topology` must be static (one fixed graph), connected, and symmetric. Each row of
    its mixing matrix must sum to 1. Negative weights are allowed only if plain gossip
    with this matrix can never raise the variance across workers. `topology.is_stable`
    tells you whether this holds. The matrix must not have the eigenvalue -1, because
    gossip with such a matrix oscillates forever. The optimizer's schedules, such as a
    learning-rate schedule, advance once per phase.

    The argument `when` chooses the iterations in which the gossip rounds take place:

    - With "every_step", each iteration performs one round, which can overlap with the
      computation of the gradient.
    - With "phase_end", the last iteration of a phase performs all rounds. This option
      saves memory: the state holds three fewer trees, each of the size of the
      parameters.

    A worker that passes `active=False` to `update` averages neither its parameters nor
    its tracker in that call. With "phase_end", `active` therefore matters only in the
    last iteration of a phase. If all workers are always active, both values of `when`
    give the same result up to rounding. If you pass `active`, the mixing matrix must
    have no negative weights.

    `wire_dtype` is the dtype to which messages are rounded. See `dj.mix` for details of
    `wire_dtype` and `active`. In each round, a worker sends its parameters and its
    tracker to at most `topology.max_degree` neighbors. With float32 parameters, it thus
    sends at most about `2 * topology.max_degree` times the size of its parameters per
    round.

    References:
      Lu & De Sa, "Optimal Complexity in Decentralized Training", ICML 2021, Algorithms
      2-3.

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
