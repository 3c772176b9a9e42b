"""Multi-level averaging: often inside each hub, and less often between hubs."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.checks import as_table, check_axis_name, check_int
from decentral_jax._core.numbers import PyTree, advance, weighted_model
from decentral_jax._core.states import covered
from decentral_jax._core.wording import counted
from decentral_jax._exchange.axis import WorkerAxis
from decentral_jax._exchange.gossip import hub_average
from decentral_jax.topology import AnyTopology, check_topology
from decentral_jax.transforms._checked import checked

__all__ = ["MultiLevelSharesState", "MultiLevelState", "multi_level"]


class MultiLevelState(NamedTuple):
    """State of `multi_level`, which averages models within and between worker groups.

    If you pass `shares`, each worker's share of the data, to `dj.multi_level`, the
    state is a `MultiLevelSharesState` instead.
    """

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of `update` calls
    # Internal record from which `dj.eval_params` learns which parameters you have
    # excluded from the averaging with `optax.masked` or `optax.partition`.
    covers: PyTree = ()


class MultiLevelSharesState(NamedTuple):
    """State of `multi_level` if you pass `shares`, each worker's share of the data.

    `dj.multi_level` averages models within and between groups of workers.
    """

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of `update` calls
    # shape=(): the weight of this worker's model in the mean that `dj.eval_params`
    # computes. It is 1 before the first call of `update`. Afterward, it is the total
    # number of workers times this worker's share of the data, as given in `shares`.
    weight: jax.typing.ArrayLike
    # Internal record from which `dj.eval_params` learns which parameters you have
    # excluded from the averaging with `optax.masked` or `optax.partition`.
    covers: PyTree

    def evaluation_params(self, params: optax.Params) -> optax.Params:
        """Returns `weight * params`, which `dj.eval_params` averages over the workers.

        The field `weight` makes each worker's model count in proportion to the worker's
        share of the data.
        """
        return weighted_model(params, self.weight)


def multi_level(
    hub_topology: AnyTopology,
    *,
    tau: int,
    q: int,
    shares: Sequence[Sequence[float]] | np.ndarray | None = None,
    hub_axis: str = "hub",
    worker_axis: str = "worker",
) -> optax.GradientTransformationExtraArgs:
    r"""Averages models often inside groups of workers, and less often between groups.

    The groups are called hubs. `hub_axis` numbers the hubs, and `worker_axis` the
    workers within a hub. Every `tau` calls of `update`, each hub :math:`d` averages its
    workers' updated models. Every `q * tau` calls, the hubs also gossip (the middle
    equation), with the mixing matrix :math:`H` of `hub_topology`:

    .. math::
       z_d = \sum_{i \in d} v_i x_i, \qquad z_d \leftarrow \sum_j H_{dj} z_j, \qquad
       x_i \leftarrow z_d.

    :math:`v_i` is the fraction of its hub's data that worker :math:`i` holds. `shares`
    gives each worker's share of all data, with one row per hub; None means equal
    shares. A worker with share 0 is left out of the averages. Short rows are padded
    with zeros, which simulates smaller hubs, but at least one row must have the size of
    `worker_axis`.

    `hub_topology` must be connected and stable (`hub_topology.is_stable`), and may be a
    schedule. If the hubs have unequal shares, :math:`H` must be symmetric, without
    negative weights, and is adjusted for you with `dj.topology.reweighted`.

    Place this transformation last in a chain. :doc:`/reference/algorithms` has the
    bytes, and :doc:`/papers/mll_sgd` a whole program.

    Raises:
      ValueError: If `tau` or `q` is below 1, or if `hub_topology` does not meet the
        conditions above.
      ValueError: If a share is negative, if the shares do not sum to 1, or if all
        shares of a hub are 0.

    References:
      Castiglia, Das & Patterson, "Multi-Level Local SGD: Distributed SGD for
      Heterogeneous Hierarchical Networks", ICLR 2021, Algorithm 1.

    Example:
      >>> import decentral_jax as dj, optax
      >>> averaging = dj.multi_level(dj.topology.ring(4), tau=1, q=2)
      >>> tx = optax.chain(optax.sgd(0.1), averaging)
    """
    check_topology(hub_topology)
    tau = check_int("tau", tau, minimum=1)
    q = check_int("q", q, minimum=1)
    check_axis_name((hub_axis, worker_axis))
    axes = (hub_axis, worker_axis)
    table = None if shares is None else _shares(shares, hub_topology)

    def init_fn(params):
        count = jnp.zeros([], jnp.int32)
        if table is None:
            return MultiLevelState(count, covered(params))
        return MultiLevelSharesState(count, jnp.ones([], float), covered(params))

    def update_fn(updates, state, params, **extra_args):
        # Counted from 1 here: tick tau is the first one that averages.
        count = advance(state.count, q * tau * hub_topology.period)
        axis = WorkerAxis.bind(axes)
        tick = axis.unvmap(count)

        # The update that takes parameters to the average inside the hub, mixed with
        # other hubs if there is a topology.
        def average(topology, updates, params):
            adapted = optax.apply_updates(params, updates)
            round_number = tick // (q * tau) - 1
            mean = hub_average(adapted, topology, table, round_number, *axes)
            return optax.tree.sub(mean, params)

        # Every q-th average also mixes between hubs.
        def exchange(updates, params):
            both = partial(average, hub_topology), partial(average, None)
            return axis.cond_every(q, tick // tau, *both, updates, params)

        updates = axis.cond_every(
            tau, tick, exchange, optax.tree.cast_like, updates, params
        )
        if table is None:
            return updates, MultiLevelState(count, state.covers)
        # The data sizes are known where the worker's number is, which `init` may lack.
        hub, worker = (WorkerAxis.bind(name).index for name in axes)
        weight = jnp.asarray(table.size * table, float)[hub, worker]
        return updates, MultiLevelSharesState(count, weight, state.covers)

    return checked("multi_level", init_fn, update_fn, elementwise=True)


def _shares(
    shares: Sequence[Sequence[float]] | np.ndarray, hub_topology: AnyTopology
) -> np.ndarray:
    """Checks shares, and returns them as an array `[hubs, workers per hub]`."""
    table = as_table("shares", shares, fill=0.0)
    hubs = hub_topology.num_workers
    if table.ndim != 2 or len(table) != hubs:
        raise ValueError(
            f"shares must have {counted(hubs, 'row')}, one per hub of "
            f"{hub_topology!r}, got shape {table.shape}: pass a list of rows with one "
            "entry per worker."
        )
    if not np.isfinite(table).all() or (table < 0).any():
        raise ValueError(
            f"shares must not be negative, got {table.min():.6g}: pass each worker's "
            "number of examples divided by the total number of examples."
        )
    if abs(table.sum() - 1) > 1e-6:
        raise ValueError(
            f"shares must sum to 1, got {table.sum():.6g}: divide them by their sum."
        )
    if (table.sum(1) == 0).any():
        raise ValueError(
            "shares must be positive for at least one worker per hub, got none in hub "
            f"{int(table.sum(1).argmin())}: leave the hub out."
        )
    return table
