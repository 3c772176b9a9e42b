"""DeTAG as published, which `dj.detag` runs with `as_published=True`.

`accelerated_tracking` has the equations of the paper's Algorithm 2, and
docs/examples/papers/detag_published.py repeats them in plain optax.
"""

from collections.abc import Callable
from functools import partial
from typing import Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.devices import on_cpu
from decentral_jax._collectives.gossip import accelerated_round, accelerated_rounds
from decentral_jax._collectives.sequencing import in_groups
from decentral_jax._collectives.stacking import stacked_trees
from decentral_jax._core.checks import check_choice, check_optimizer
from decentral_jax._core.numbers import PyTree, advance, wide, wide_zeros
from decentral_jax.topology import Topology
from decentral_jax.transforms._base._checked import checked
from decentral_jax.transforms._base._local_optimizer import (
    Optimizer,
    OptimizerLike,
    local_optimizer,
)
from decentral_jax.transforms._base._spikes import (
    admitted,
    no_sizes,
    plus_withheld,
    screened,
)
from decentral_jax.transforms._base._worker_shares import weighted_gradients
from decentral_jax.transforms._gossip._detag_rounds import (
    check_gossip,
    noise_of_phase,
    rounds_of_phase,
)
from decentral_jax.transforms._gossip._leftovers import (
    are_leftovers,
    no_peak,
    raised_peak,
    replaced,
)

When = Literal["every_step", "phase_end"]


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
    # shape=(), dtype=float32: the largest magnitude in `tracker` so far, which bounds
    # its rounding errors. The default is for pickles without this field.
    peak: PyTree = ()
    # shape=(64,), dtype=float32: the largest magnitude in each of this worker's
    # last values of `total`, which shows a spike. The default is for older pickles.
    recent_sizes: PyTree = ()

    joint = True  # the sum over workers means something


def accelerated_tracking(
    optimizer: optax.GradientTransformation,
    topology: Topology,
    *,
    rounds: int | None = None,
    gossip_momentum: float | jax.Array | None = None,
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
    Up to rounding, the trackers have the same sum as the :math:`\bar g_k`. A
    `gossip_momentum` replaces the momentum that `dj.accelerated_mix` would choose.
    `dj.detag` describes the default of `rounds`.

    `topology` must be static, connected, symmetric, and stable (`topology.is_stable`),
    and must not have the eigenvalue -1. In each round, a worker sends its parameters
    and its tracker to each neighbor.

    With `when="every_step"`, each call performs one round, which can overlap with the
    gradient. With "phase_end", the last call of a phase performs all rounds, and the
    state holds three fewer trees. If all workers are active, the results are the same
    up to rounding.

    A worker that passes `active=False` to `update` skips the rounds of that call. This
    needs a topology without negative weights. See `dj.mix` for `active` and
    `wire_dtype`, and `dj.detag` for `worker_weight`.

    References:
      Lu & De Sa, "Decentralized Learning: Theoretical Optimality and Practical
      Improvements", JMLR 2023, Algorithms 2 and 3.

    Example:
      >>> import decentral_jax as dj, optax
      >>> topology = dj.topology.ring(8).lazy(0.5)
      >>> tx = dj.accelerated_tracking(optax.sgd(0.1), topology, rounds=4)
    """
    check_optimizer("optimizer", optimizer)
    check_gossip(topology, gossip_momentum, wire_dtype, axis_name)
    check_choice("when", when, get_args(When))
    options = rounds, when, gossip_momentum, wire_dtype, axis_name
    return published_tracking(optimizer, topology, *options)


def published_tracking(
    optimizer: OptimizerLike,
    topology: Topology,
    rounds: int | None,
    when: When,
    gossip_momentum: float | jax.Array | None,
    wire_dtype: jax.typing.DTypeLike | None,
    axis_name: AxisName,
) -> Optimizer:
    """Constructs `accelerated_tracking` from checked options of the gossip."""
    gossip_round = accelerated_round(topology, axis_name, gossip_momentum)
    rounds = rounds_of_phase(rounds, topology)
    noise = noise_of_phase(topology, rounds, gossip_momentum)
    inner = local_optimizer(
        optimizer, axis_name, calls_per_step=rounds, noise=noise, keeps_dtypes=True
    )

    def init_fn(params):
        # New arrays for each field, because a buffer cannot be donated twice.
        total, last, y, now, *before = (
            jax.tree.map(wide_zeros, params) for _ in range(6)
        )
        gossip = (now, tuple(before)) if when == "every_step" else (None, None)
        count, opt_state = jnp.zeros([], jnp.int32), inner.init(params)
        return AcceleratedTrackingState(
            count, total, last, y, *gossip, opt_state, no_peak(), no_sizes()
        )

    def update_fn(
        updates, state, params, *, active=None, worker_weight=None, **extra_args
    ):
        updates = weighted_gradients(updates, worker_weight, axis_name)
        axis = WorkerAxis.bind(axis_name)
        is_last = axis.unvmap(state.count) % rounds == rounds - 1
        # Outside of the optimizer, one array may hold many small leaves.
        stack, unstack = stacked_trees(updates, params, state.tracker)
        updates, state = stack(updates), _with_trees(stack, state)
        # G_k, the mean gradient of this phase.
        total = jax.tree.map(lambda s, g: s + wide(g) / rounds, state.total, updates)

        # z = (x, y) is mixed in at least float32, and sent in the dtypes of `likes`.
        likes = stack(params), updates
        models = jax.tree.map(wide, likes[0])
        zeros = optax.tree.zeros_like(models)

        def one_round(z, now, before, like):
            """`now` and `before` are z_r and z_{r-1}, or both minus the same tree."""
            last_move = optax.tree.sub(now, before)
            move = gossip_round(z, last_move, active, like, wire_dtype)
            return optax.tree.add(now, move)

        def all_rounds(z, like):
            return accelerated_rounds(
                z, gossip_round, rounds, axis_name, active, like, wire_dtype
            )

        # Of the mixed model, `moved` and the state hold the difference from x_k.
        moved, tracker = old = zeros, state.tracker
        if when == "every_step":
            old = state.now, state.tracker
            z = optax.tree.add(models, state.now), state.tracker
            # Accelerators send all messages at once, beside the gradient.
            mix = partial(in_groups, one_round) if on_cpu() else one_round
            moved, tracker = mix(z, old, state.before, likes)

        def finish_phase(moved, tracker, inner_state, peak, sizes):
            is_ordinary, sizes = screened(total, sizes, axis)
            if when == "phase_end":
                mixed, tracker = in_groups(all_rounds, (models, tracker), likes)
                moved = optax.tree.sub(mixed, models)
            # x_{k+1} = AG(x_k) - gamma AG(y_k)
            leftovers = are_leftovers(
                *(state.previous, state.tracker, tracker),
                peak=peak,
                num_workers=axis.size,
                like=updates,
                wire_dtype=wire_dtype,
            )
            signal = replaced(leftovers, state.previous, tracker)
            signal = unstack(plus_withheld(is_ordinary, signal, total))
            step, inner_state = inner.update(signal, inner_state, params, **extra_args)
            moved = jax.tree.map(lambda m, u: m + wide(u), moved, stack(step))
            # y_{k+1} = AG(y_k) + G_k - G_{k-1}
            change = optax.tree.sub(admitted(is_ordinary, total), state.previous)
            tracker = optax.tree.add(tracker, change)
            # Of the tracker that comes in: XLA would copy the one that goes out.
            peak = raised_peak(peak, state.tracker, axis)
            return True, is_ordinary, moved, tracker, inner_state, peak, sizes

        # XLA copies trees that change places inside a conditional. After it, with the
        # flag that it returns, it can overwrite them.
        has_ended, is_ordinary, moved, tracker, inner_state, peak, sizes = (
            axis.uniform_cond(
                *(is_last, finish_phase, lambda *x: (False, False, *x)),
                *(moved, tracker, state.inner, state.peak, state.recent_sizes),
            )
        )
        at_end = partial(optax.tree.where, has_ended)
        new = state._replace(
            count=advance(state.count, rounds),
            total=at_end(zeros, total),
            previous=at_end(admitted(is_ordinary, total), state.previous),
            tracker=tracker,
            inner=inner_state,
            peak=peak,
            recent_sizes=sizes,
        )
        if when == "every_step":
            # The next phase starts with z_0 = z_{-1}.
            before = at_end((zeros, tracker), old)
            new = new._replace(now=at_end(zeros, moved), before=before)
            moved = at_end(moved, zeros)
        return optax.tree.cast_like(unstack(moved), params), _with_trees(unstack, new)

    return checked(
        "accelerated_tracking",
        init_fn,
        update_fn,
        allows_complex=True,
        active=True,
        weighted=True,
    )


def _with_trees(
    change: Callable[[PyTree], PyTree], state: AcceleratedTrackingState
) -> AcceleratedTrackingState:
    """Applies a function to each of the algorithm's trees in its state."""
    if state.before is not None:
        before = tuple(map(change, state.before))
        state = state._replace(now=change(state.now), before=before)
    total, previous, tracker = map(change, (state.total, state.previous, state.tracker))
    return state._replace(total=total, previous=previous, tracker=tracker)
