"""Replay of a run of peers in one program."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.checks import (
    check_axis_name,
    check_nobody_missing,
    check_optimizer,
    check_trees,
    check_weights_count,
    require_params,
)
from decentral_jax._core.numbers import PyTree, advance, cast_like, wide
from decentral_jax._exchange.axis import AxisName, WorkerAxis
from decentral_jax._exchange.explicit import for_any_axes
from decentral_jax.peers._schedule import Schedule
from decentral_jax.peers._traces import Trace
from decentral_jax.topology import AnyTopology


class ReplayState(NamedTuple):
    """State of `replay`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: rounds so far
    # Leaves [D, ...]: model number t in row t % D, as far as others use it later.
    recent: optax.Params
    inner: optax.OptState  # state of the local optimizer


def replay(
    optimizer: optax.GradientTransformation,
    topology: AnyTopology | None,
    trace: Trace,
    *,
    axis_name: AxisName = "workers",
) -> optax.GradientTransformationExtraArgs:
    r"""Replays asynchronous gossip: each worker acts as one of the peers of a run.

    In a step, a peer mixes its model with the possibly old models :math:`x_j(t_j)` that
    it had received according to the trace, and adds its own update:

    .. math:: x_i \leftarrow x_i + \sum_{j \in A} W_{ij} (x_j(t_j) - x_i) + u_i.

    In each round `k`, all workers compute gradients, with the batches of the steps
    `trace.steps[k]`, but only those of the peers whose steps end in this round are
    used. A peer that returned adopts the model of its neighbor, and a new state of the
    optimizer. After the last round, nothing changes.

    Each worker keeps as many of its last models as the trace requires, and sends one to
    every other worker in each round: a replay is meant for studying a run.

    The topology is that of the peers, or None if they found each other by `join`.

    Raises:
      ValueError: If the numbers of workers and peers differ, if trees do not match, or
        if `update` gets no `params`.

    References:
      Lian et al., "Asynchronous Decentralized Parallel Stochastic Gradient Descent",
      ICML 2018, Algorithm 1, with models that a peer fetches instead of exchanging.

    Example:
      >>> import decentral_jax as dj, optax
      >>> ring = dj.topology.ring(4)
      >>> trace = dj.peers.simulate(ring, [1.0, 1.0, 1.0, 3.0], 100, staleness=None)
      >>> tx = dj.peers.replay(optax.sgd(0.1), ring, trace)
    """
    check_optimizer("optimizer", optimizer)
    weights, n = _weights(topology, trace), trace.num_peers
    check_axis_name(axis_name)
    inner = optax.with_extra_args_support(optimizer)
    # How many models a peer was ahead of the one that others used.
    numbers = trace.steps if trace.numbers is None else trace.numbers
    depth = 1 + int(np.where(trace.used >= 0, numbers[:, None] - trace.used, 0).max())

    def init_fn(params):
        params = require_params(params, "replay")
        check_trees("params", params)
        recent = jax.tree.map(lambda x: jnp.zeros((depth, *x.shape), x.dtype), params)
        return ReplayState(jnp.zeros([], jnp.int32), recent, inner.init(params))

    def update_fn(updates, state, params=None, **extra_args):
        check_nobody_missing(extra_args, "replay")
        check_weights_count(extra_args, "replay")
        params = require_params(params, "replay")
        check_trees("params", params)
        check_trees("updates", updates, params)
        axis = WorkerAxis.bind(axis_name)
        if axis.size != n:
            raise ValueError(
                f"trace has {n} peers, but the axis {axis_name!r} has {axis.size} "
                "workers."
            )
        me, count = axis.index, axis.unvmap(state.count)
        k = jnp.minimum(count, len(trace) - 1)
        rounds = trace.steps, numbers, trace.ends, trace.joins, trace.catches_up
        step, number, ends, joins, catches_up = (jnp.asarray(x)[k, me] for x in rounds)
        used, ends = jnp.asarray(trace.used)[k], ends & (count < len(trace))
        joins &= ends
        # Keep this step's model, and send each worker the model that it used.
        row, rows = number % depth, used[:, me] % depth
        recent = jax.tree.map(lambda x, y: x.at[row].set(y), state.recent, params)
        arrived = axis.all_to_all(jax.tree.map(lambda x: x[rows], recent))
        weight = jnp.asarray(weights)[step % len(weights), me]
        weight = jnp.where(joins | catches_up, 1.0, weight)
        model = _mixed(params, arrived, jnp.where(used[me] >= 0, weight, 0.0))
        steps, after = inner.update(updates, state.inner, params, **extra_args)

        def change(y, x, u):
            moved = wide(y) - wide(x) + jnp.where(joins, 0, wide(u))
            return jnp.where(ends, moved, 0).astype(x.dtype)

        def chosen(new, after, before):
            return jnp.where(ends, jnp.where(joins, new, after), before)

        changes = jax.tree.map(change, model, params, steps)
        after = jax.tree.map(chosen, inner.init(model), after, state.inner)
        return changes, ReplayState(advance(state.count), recent, after)

    return for_any_axes(init_fn, update_fn)


def _weights(topology: AnyTopology | None, trace: Trace) -> np.ndarray:
    """Returns the matrices of a topology `[m, n, n]`, which must fit the trace."""
    if not isinstance(trace, Trace):
        raise TypeError(
            f"trace must be a dj.peers.Trace, got {trace!r}: create one with "
            "dj.peers.simulate, or read one with dj.peers.load_trace."
        )
    n = trace.num_peers
    if topology is None and (trace.used >= 0).sum(2).max() < 2:
        return np.full((1, n, n), 0.5)
    schedule = Schedule(topology, staleness=None)
    if schedule.num_peers != n or trace.peers:
        raise ValueError(
            f"topology must have one worker per peer of the trace, {n}, or be None if "
            f"they found each other by join, got {topology!r}."
        )
    return np.array(schedule.matrices)


def _mixed(params: PyTree, others: PyTree, weight: jax.Array) -> PyTree:
    """Moves a model toward those of others `[n, ...]` that are finite."""
    rows = [x.reshape(len(x), -1) for x in jax.tree.leaves(others)]
    finite = jnp.all(jnp.array([jnp.isfinite(x).all(1) for x in rows]), 0)

    def moved(x, y):
        weighs = jnp.where(finite, weight, 0).astype(wide(x).dtype)
        weighs = weighs.reshape(-1, *[1] * x.ndim)
        # `where` instead of a product alone: 0 times NaN would be NaN.
        return wide(x) + jnp.where(weighs != 0, weighs * (wide(y) - wide(x)), 0).sum(0)

    return cast_like(jax.tree.map(moved, params, others), params)
