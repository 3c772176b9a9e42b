"""Gossip and averaging: a topology's mixing matrix applied to a pytree of arrays."""

from typing import TypeVar

import jax
import jax.numpy as jnp

from decentral_jax._core.checks import (
    check_arrays,
    check_dtypes,
    check_int,
    check_wire_dtype,
)
from decentral_jax._core.numbers import cast_like, sent_dtypes, wide
from decentral_jax._exchange.axis import AxisName, WorkerAxis
from decentral_jax._exchange.explicit import keeps_splits
from decentral_jax._exchange.gossip import (
    accelerated_rounds,
    bind,
    gossip_round,
    mix_all,
    mix_differences,
)
from decentral_jax.topology import AnyTopology, Topology, check_topology, exact_factors

Tree = TypeVar("Tree")

__all__ = [
    "accelerated_mix",
    "average",
    "average_by_factors",
    "mix",
    "worker_index",
]


def worker_index(axis_name: AxisName = "workers") -> jax.Array:
    """Returns the index of this worker, counted from 0, as an int32 scalar.

    Call it inside the step. To give each worker its own random numbers, fold the index
    into a PRNG key that all workers share.

    Args:
      axis_name: Name of the JAX axis that runs over the workers, or a tuple of names
        with the outermost axis first.

    Raises:
      ValueError: May be raised if `axis_name` names several axes. To avoid this error,
        list the axes in the order in which you gave them to `dj.Workers`. Also use a
        number of devices that divides the size of the outermost axis. For example, run
        `dj.Workers({"hub": 3, "worker": 2})` on three devices, not on two.

    Example:
      >>> import decentral_jax as dj, jax
      >>> own_key = lambda key: jax.random.fold_in(key, dj.worker_index())
    """
    return WorkerAxis.bind(axis_name).index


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

    The mixing matrix :math:`W` of `topology` holds the weights of the average. With the
    tree :math:`x_i` of worker :math:`i`, the round computes

    .. math:: x_i \leftarrow \sum_j W_{ij} x_j

    With one device per worker, each worker sends its tree once to each neighbor. But if
    there are :math:`n > 2` workers and every entry of :math:`W` is :math:`1/n`,
    `dj.mix` uses an all-reduce instead, because the result is the plain mean.

    With `active`, some workers can skip the round. Let :math:`a_i` be 1 if worker
    :math:`i` takes part, and 0 if it is missing. A missing worker's tree does not
    change. When a neighbor of that worker computes its average, the neighbor uses its
    own tree in place of the missing worker's tree. With `active`, the round still
    preserves the mean over all workers, and computes

    .. math:: x_i \leftarrow x_i + a_i \sum_j W_{ij} a_j (x_j - x_i)

    With `wire_dtype`, each worker sends a copy :math:`b_i` of its tree that is rounded
    to that dtype. The worker then updates its unrounded tree with the differences
    between the rounded copies:

    .. math:: x_i \leftarrow x_i + \sum_j W_{ij} (b_j - b_i)

    With this formula, the rounding of the copies does not change the mean over all
    workers. However, even after many rounds, the workers' trees agree only up to the
    precision of `wire_dtype`, which is 8 significant bits for bfloat16.

    For a float32 tree, `wire_dtype="bfloat16"` halves the bytes of each copy that a
    worker sends to a neighbor. If `dj.mix` uses an all-reduce instead, bfloat16 saves
    at most a quarter of the bytes, because the mean is still sent in float32. In that
    all-reduce, bfloat16 saves nothing if several workers share a device. To send the
    mean in bfloat16 too, call `dj.average(tree, wire_dtype="bfloat16")`.

    Args:
      tree: This worker's pytree of floating-point arrays.
      topology: A graph of workers from `dj.topology`, or a schedule of graphs that
        change from round to round. The graph may consist of several parts with no edges
        between them, such as separate pairs of workers.
      axis_name: Name of the JAX axis that runs over the workers. The size of this axis
        must be `topology.num_workers`.
      step: The number of the round, an integer that is equal on all workers. You need
        to pass it only if `topology` is a schedule of more than one round. The number
        then selects the graph for this round.
      active: Whether this worker takes part in the round: a boolean. For example,
        `dj.sample_active(step, missing=2)` is False on two random workers, drawn anew
        for each `step`. None means that all workers take part. If you pass `active`,
        the mixing matrix must be symmetric, its rows must sum to 1, and no entry may be
        negative. A worker with `active=False` must still call `dj.mix`. It still sends
        its messages, but marks them so that the receivers ignore them. The values of an
        inactive worker never affect other workers, even if they are NaN.
      wire_dtype: To send fewer bytes, pass a dtype such as "bfloat16". Arrays of a
        wider dtype are rounded to this dtype, but complex arrays are sent unrounded.
        If you pass `wire_dtype`, `topology.is_stable` must be True, as it is for every
        doubly stochastic mixing matrix. If it is False, `dj.mix` raises a ValueError.
        Note that "float16" can overflow: its largest number is 65504.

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
def average(
    tree: Tree,
    axis_name: AxisName = "workers",
    *,
    wire_dtype: jax.typing.DTypeLike | None = None,
) -> Tree:
    r"""Returns the exact mean of `tree` over all workers, computed by an all-reduce.

    .. math:: x_i \leftarrow \frac1n \sum_j x_j

    To send fewer bytes, pass a `wire_dtype` such as "bfloat16". Each worker then rounds
    its arrays to that dtype, and cuts them into as many parts as there are workers.
    Worker :math:`i` receives part :math:`i` from every worker, and averages these parts
    in at least float32. It then rounds this mean to `wire_dtype`, and sends it to all
    workers. With one device per worker, bfloat16 takes half as many bytes as an
    all-reduce in float32, apart from a little padding. If several workers share a
    device, the saving is smaller: the device adds up their arrays, and sends the sum in
    float32. For arrays that are already in half precision, that takes more bytes than
    leaving out `wire_dtype`.

    Each of the two roundings to bfloat16 changes a number by at most 0.4% of that
    number. An error of that size can change a parameter more than a training step does.
    Therefore, use `wire_dtype` to average gradients or changes of parameters, and not
    the parameters themselves.

    Args:
      tree: This worker's pytree of arrays, such as gradients or metrics.
      axis_name: Name of the JAX axis that runs over the workers.
      wire_dtype: To send fewer bytes, pass a dtype such as "bfloat16". Arrays of a
        wider floating-point dtype are rounded to this dtype. Integers and booleans are
        first converted to floats, and then rounded, too. Complex arrays are not
        rounded. If you pass `wire_dtype`, the mean is computed in at least float32. If
        you do not, the devices may add half-precision arrays in half precision.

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
    axis = WorkerAxis.bind(axis_name)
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

    This is called *accelerated gossip*. Each round also repeats a part of the change
    that the previous round made. The argument `rounds` is the number of rounds. Let
    :math:`z_r` hold the trees of all workers after round :math:`r`, and let :math:`W`
    be the mixing matrix of `topology`. Each round computes

    .. math::
       z_{r+1} = (1 + \eta) W z_r - \eta z_{r-1}, \qquad z_{-1} = z_0, \qquad
       \eta = \frac{1 - \sqrt{1 - \lambda^2}}{1 + \sqrt{1 - \lambda^2}}

    Here, :math:`\eta` is the weight of the momentum, and :math:`\lambda` is
    `topology.second_eigenvalue`, the second largest absolute eigenvalue of :math:`W`.
    Like plain gossip, accelerated gossip does not change the mean over all workers.

    In the long run, a round of plain gossip multiplies the distance between the trees
    and their mean by :math:`\lambda`. A round of accelerated gossip multiplies it by a
    smaller factor, about :math:`\sqrt\eta`. Let :math:`\delta = 1 - \lambda` be the
    spectral gap. The number of rounds until the workers agree grows like
    :math:`1 / \delta` with plain gossip, but only like :math:`1 / \sqrt\delta` with
    accelerated gossip. In the first rounds, however, accelerated gossip can be slower
    than plain gossip, and can even move the trees away from their mean.

    The topology must be one fixed graph, not a `TopologySchedule`, which changes
    between rounds. The matrix :math:`W` must be symmetric, and `topology.spectral_gap`
    must be above 0. In addition, `topology.is_stable` must be True, as it is for every
    doubly stochastic matrix.

    As in `dj.mix`, `tree` is this worker's pytree, and `axis_name` names the worker
    axis. Also as there, `active=False` lets a worker skip the rounds, and a
    `wire_dtype` such as "bfloat16" makes the messages smaller. Each round sends about
    as many bytes as one call of `dj.mix`, with one exception. If all entries of
    :math:`W` are equal and `wire_dtype` is None, half-precision arrays are sent as
    float32, which takes up to twice as many bytes as `dj.mix`.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> ring = dj.topology.ring(8)
      >>> mix = lambda x: dj.accelerated_mix(x, ring, rounds=10)
      >>> mixed = jax.vmap(mix, axis_name="workers")(jnp.arange(8.0))
      >>> bool(jnp.allclose(mixed, 3.5, atol=0.1))
      True

    References:
      Lu & De Sa, "Optimal Complexity in Decentralized Training", ICML 2021, Alg. 3;
      Liu & Morse, "Accelerated linear iterations for distributed averaging", 2011.
    """
    rounds = check_int("rounds", rounds, 1)
    check_wire_dtype(wire_dtype)
    check_dtypes("tree", tree, jnp.inexact)
    # All rounds compute in at least float32 and send in the dtypes of `tree`.
    mixed = accelerated_rounds(
        jax.tree.map(wide, tree), topology, rounds, axis_name, active, tree, wire_dtype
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
