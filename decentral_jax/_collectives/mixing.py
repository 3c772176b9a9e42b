"""Gossip and averaging: a topology's mixing matrix applied to a pytree of arrays."""

from typing import TypeVar

import jax
import jax.numpy as jnp

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.explicit import keeps_splits
from decentral_jax._collectives.gossip import (
    accelerated_round,
    accelerated_rounds,
    bind,
    gossip_round,
    mix_all,
    mix_differences,
)
from decentral_jax._collectives.neighbors import send_rows
from decentral_jax._core.checks import (
    check_arrays,
    check_dtypes,
    check_int,
    check_wire_dtype,
)
from decentral_jax._core.keys import is_key
from decentral_jax._core.numbers import cast_like, sent_dtypes, wide
from decentral_jax.topology import AnyTopology, Topology, check_topology, exact_factors

Tree = TypeVar("Tree")


def worker_index(axis_name: AxisName = "workers") -> jax.Array:
    """Returns the index of this worker, counted from 0, as an int32 scalar.

    Call it inside the step. To give each worker its own random numbers, fold the index
    into a PRNG key that all workers share.

    Args:
      axis_name: Name of the JAX axis that runs over the workers, or a tuple of names
        with the outermost axis first. In `Workers.spmd`, the default stands for all
        workers, whatever their axes are called.

    Raises:
      ValueError: May be raised if `axis_name` names several axes. To avoid this error,
        list the axes in the order in which you gave them to `dj.Workers`. Also use a
        number of devices that divides the size of the outermost axis. For example, run
        `dj.Workers({"hub": 3, "worker": 2})` on three devices, not on two.

    Example:
      >>> import decentral_jax as dj, jax
      >>> own_key = lambda key: jax.random.fold_in(key, dj.worker_index())
    """
    return WorkerAxis.bind_or_all(axis_name).index


@keeps_splits
def mix(
    tree: Tree,
    topology: AnyTopology,
    axis_name: AxisName = "workers",
    *,
    step: jax.Array | int | None = None,
    active: jax.Array | bool | None = None,
    wire_dtype: jax.typing.DTypeLike | None = None,
) -> Tree:
    r"""Averages each worker's tree with its neighbors' trees, in one round of gossip.

    .. math:: x_i \leftarrow \sum_j W_{ij} x_j

    :math:`W` is the mixing matrix of `topology`. With one device per worker, each
    worker sends its tree once to each neighbor. If there are :math:`n > 2` workers and
    every entry of :math:`W` is :math:`1/n`, an all-reduce replaces these messages.

    Neither `active` nor `wire_dtype` changes the mean over all workers.
    :doc:`/reference/topologies` has their equations, and :doc:`/reference/compression`
    the bytes and the precision of `wire_dtype`.

    Args:
      tree: This worker's pytree of floating-point arrays.
      topology: A graph or a schedule from `dj.topology`. It may be disconnected.
      axis_name: Name of the worker axis, whose size must be `topology.num_workers`.
      step: The number of the round, an integer that is equal on all workers. It is
        needed only to select the graph of a schedule with more than one round.
      active: Whether this worker takes part, as from `dj.sample_active`. An inactive
        worker must still call `dj.mix`, and still sends. Its tree does not change, and
        never affects others, even if it is NaN. The mixing matrix must be symmetric,
        with rows that sum to 1 and no negative entry.
      wire_dtype: Dtype to which wider, real arrays are rounded for sending, such as
        "bfloat16". "float16" saturates at 65504. `topology.is_stable` must be True.

    Returns:
      A tree of the same shapes and dtypes. The weighted average is computed in at least
      float32, with one exception. If every entry of the mixing matrix is :math:`1/n`
      and `wire_dtype` is None, half-precision arrays may be added in half precision.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> ring = dj.topology.ring(4)
      >>> mix = jax.vmap(lambda x: dj.mix(x, ring), axis_name="workers")
      >>> mix(jnp.array([3.0, 0.0, 0.0, 0.0]))
      Array([1., 1., 0., 1.], dtype=float32)
    """
    check_wire_dtype(wire_dtype)
    check_topology(topology, doubly_stochastic=wire_dtype is not None, connected=False)
    axis = bind(axis_name, topology)
    check_dtypes("tree", tree, jnp.inexact)
    if not isinstance(topology, Topology):
        if step is None and topology.period > 1:
            raise ValueError(
                f"step must be given for the time-varying {topology!r}, got None: pass "
                "the round number."
            )
        if step is not None and not jnp.issubdtype(jnp.result_type(step), jnp.integer):
            raise TypeError(
                f"step must be an integer, got {step} of dtype "
                f"{jnp.result_type(step)}: pass the round number."
            )
    if wire_dtype is None:
        return mix_all(tree, topology, axis, step, active)
    own = jax.tree.map(wide, tree)
    change = mix_differences(
        own, topology, axis_name, step, active, like=tree, wire_dtype=wire_dtype
    )
    return cast_like(jax.tree.map(jnp.add, own, change), tree)


@keeps_splits
def send_to_neighbors(
    messages: Tree, topology: Topology, axis_name: AxisName = "workers"
) -> Tree:
    """Sends each neighbor its own message, and returns the message of each neighbor.

    Row `k` of `messages` goes to this worker's `k`-th neighbor, in ascending order of
    their indices, and row `k` of the result comes from that neighbor. If a worker has
    fewer neighbors than rows, its last rows are ignored, and are zeros in the result.
    On a directed graph, the rows of `messages` are those of the worker's receivers, and
    the rows of the result those of its senders.

    Unlike `jax.lax.ppermute`, it also works with several workers on each of several
    devices. `dj.communication_costs` counts all rows, as the busiest worker sends them.

    Args:
      messages: This worker's pytree of arrays of numbers or Booleans, each with the
        shape `[topology.max_degree, ...]`.
      topology: A static graph from `dj.topology`. Only its edges matter, and not their
        weights. It may be disconnected.
      axis_name: Name of the worker axis, whose size must be `topology.num_workers`.

    Returns:
      A tree of the same shapes and dtypes, with the messages exactly as they were sent.

    Raises:
      ValueError: If an array does not have `topology.max_degree` rows.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> chain = dj.topology.path(3)
      >>> send = lambda rows: dj.send_to_neighbors(rows, chain)
      >>> messages = jnp.array([[1, -1], [10, 12], [21, -1]])  # 12 is from 1 to 2
      >>> jax.vmap(send, axis_name="workers")(messages).tolist()
      [[10, 0], [1, 21], [12, 0]]
    """
    check_topology(topology, doubly_stochastic=False, static=True, connected=False)
    axis = bind(axis_name, topology)
    _check_messages(messages, topology.max_degree)
    return send_rows(messages, list(topology.graph.edges), axis)


def _check_messages(messages: object, degree: int) -> None:
    """Checks that all leaves are plain arrays with one row per neighbor."""
    check_arrays("messages", messages)
    for path, x in jax.tree.leaves_with_path(messages):
        name = f"messages{jax.tree_util.keystr(path)}"
        if is_key(x):
            raise TypeError(
                f"{name} must hold numbers or Booleans, got PRNG keys: send "
                "jax.random.key_data(keys)."
            )
        if jnp.shape(x)[:1] != (degree,):
            raise ValueError(
                f"{name} must have {degree} as its first dimension, which is "
                f"topology.max_degree, got shape {jnp.shape(x)}: stack one message per "
                "neighbor, and fill up with any values where a worker has fewer. To "
                f"send all the same x, pass jnp.stack([x] * {degree})."
            )


@keeps_splits
def average(
    tree: Tree,
    axis_name: AxisName = "workers",
    *,
    wire_dtype: jax.typing.DTypeLike | None = None,
) -> Tree:
    r"""Returns the exact mean of `tree` over all workers, computed by an all-reduce.

    .. math:: x_i \leftarrow \frac1n \sum_j x_j

    With `wire_dtype`, both the workers' arrays and their mean are rounded. For
    bfloat16, that halves the bytes if each worker has its own device; see
    :doc:`/reference/compression`. Each rounding changes a number by up to 0.4%, which
    can be more than a training step does. So use `wire_dtype` for gradients or changes,
    and not for the parameters themselves.

    Args:
      tree: This worker's pytree of arrays, such as gradients or metrics.
      axis_name: Name of the worker axis. In `Workers.spmd`, the default stands for all
        workers, whatever their axes are called.
      wire_dtype: Dtype to which wider floats, integers, and booleans are rounded for
        sending, such as "bfloat16". Complex arrays are not rounded. The mean is then
        computed in at least float32. With None, the devices may add half-precision
        arrays in half precision.

    Returns:
      The mean, equal on all workers, in a tree of the same shapes. Floating-point and
      complex dtypes do not change. The mean of integers or booleans is float32, or
      float64 under `jax_enable_x64`. If a boolean is True on all workers, its mean is
      exactly 1, without any rounding error.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> jax.vmap(dj.average, axis_name="workers")(jnp.array([1.0, 3.0]))
      Array([2., 2.], dtype=float32)
    """
    check_wire_dtype(wire_dtype)
    check_arrays("tree", tree)
    tree = jax.tree.map(_as_inexact, tree)
    check_dtypes("tree", tree, jnp.inexact)
    axis = WorkerAxis.bind_or_all(axis_name)
    if wire_dtype is None:
        return axis.mean(tree)
    tree = jax.tree.map(jnp.asarray, tree)
    sent = cast_like(tree, sent_dtypes(tree, wire_dtype))
    return cast_like(axis.rounded_mean(sent)[0], tree)


def _as_inexact(x: jax.typing.ArrayLike) -> jax.typing.ArrayLike:
    """Converts integers and booleans to floats, and returns other arrays unchanged."""
    dtype = jnp.result_type(x)
    if jnp.issubdtype(dtype, jnp.integer) or jnp.issubdtype(dtype, jnp.bool_):
        return jnp.asarray(x, jnp.result_type(float))
    return x


@keeps_splits
def accelerated_mix(
    tree: Tree,
    topology: Topology,
    rounds: int,
    *,
    axis_name: AxisName = "workers",
    active: jax.Array | bool | None = None,
    wire_dtype: jax.typing.DTypeLike | None = None,
) -> Tree:
    r"""Performs several rounds of gossip, with momentum to speed up the averaging.

    With the mixing matrix :math:`W` of `topology`, each of the `rounds` rounds computes

    .. math::
       z_{r+1} = (1 + \eta) W z_r - \eta z_{r-1}, \qquad z_{-1} = z_0, \qquad
       \eta = \frac{1 - \sqrt{1 - \lambda^2}}{1 + \sqrt{1 - \lambda^2}}

    where :math:`z_r` holds the trees of all workers, and :math:`\lambda` is
    `topology.second_eigenvalue`. The mean over all workers does not change. With the
    spectral gap :math:`\delta`, the rounds needed to agree grow like
    :math:`1 / \sqrt\delta`, instead of :math:`1 / \delta` with `dj.mix`. The first
    rounds, however, can be slower, and can even move the trees away from their mean.

    `topology` must be static, symmetric, and stable (`topology.is_stable`), with a
    spectral gap above 0. `tree`, `axis_name`, `active`, and `wire_dtype` are as in
    `dj.mix`, and so are the bytes of a round, with one exception. If all entries of
    :math:`W` are equal and `wire_dtype` is None, half-precision arrays are sent as
    float32.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> ring = dj.topology.ring(8)
      >>> mix = lambda x: dj.accelerated_mix(x, ring, rounds=10)
      >>> mixed = jax.vmap(mix, axis_name="workers")(jnp.arange(8.0))
      >>> bool(jnp.allclose(mixed, 3.5, atol=0.1))
      True

    References:
      Lu & De Sa, "Decentralized Learning: Theoretical Optimality and Practical
      Improvements", JMLR 2023, Algorithm 3;
      Liu & Morse, "Accelerated linear iterations for distributed averaging", 2011.
    """
    rounds = check_int("rounds", rounds, 1)
    check_wire_dtype(wire_dtype)
    check_dtypes("tree", tree, jnp.inexact)
    # All rounds compute in at least float32 and send in the dtypes of `tree`.
    next_move = accelerated_round(topology, axis_name)
    mixed = accelerated_rounds(
        jax.tree.map(wide, tree), next_move, rounds, axis_name, active, tree, wire_dtype
    )
    return cast_like(mixed, tree)


@keeps_splits
def average_by_factors(
    tree: Tree, topology: Topology, axis_name: AxisName = "workers"
) -> Tree:
    r"""Returns the exact mean of the workers' trees, using only edges of `topology`.

    The function performs one gossip round for each matrix of weights that
    `dj.topology.exact_factors(topology)` returns. Call these matrices
    :math:`F_1, \dots, F_m`. Every entry of the product of these matrices is
    :math:`1/n`, where :math:`n` is the number of workers. The rounds together therefore
    give the mean:

    .. math:: x \leftarrow F_m \cdots F_1 x, \qquad (F_m \cdots F_1)_{ij} = 1/n

    The topology must be one fixed graph, not a `TopologySchedule`, which changes
    between rounds. Every worker must be able to reach every other worker along edges
    that carry messages in both directions. Half-precision arrays are sent as float32,
    because some of the matrices amplify rounding errors.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> ring = dj.topology.ring(4)
      >>> mean = lambda x: dj.average_by_factors(x, ring)
      >>> means = jax.vmap(mean, axis_name="workers")(jnp.arange(4.0))
      >>> bool(jnp.allclose(means, 1.5, atol=1e-5))
      True
    """
    check_topology(topology, doubly_stochastic=False, static=True)
    # Checks that the axis has as many workers as the topology.
    axis = bind(axis_name, topology)
    check_dtypes("tree", tree, jnp.inexact)
    mixed = jax.tree.map(wide, tree)
    for factor in exact_factors(topology):
        mixed = gossip_round(mixed, [factor], axis, 0)
    return cast_like(mixed, tree)
