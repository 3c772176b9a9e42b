"""Mixing by topologies, the building block of `dj.mix` and of the transformations.

In this folder, only this module knows topologies (`decentral_jax.topology`).
"""

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.integers import BLOCK, Message, decoded, encoded
from decentral_jax._collectives.messages import Step, dense_differences, gossip_round
from decentral_jax._collectives.packing import packed_for_gossip
from decentral_jax._collectives.weighing import DENSE_FROM
from decentral_jax._core.checks import check_active, integer_bits
from decentral_jax._core.numbers import (
    PyTree,
    cast_like,
    sendable,
    sent_dtypes,
    weighted,
    widest,
)
from decentral_jax._core.varying import barrier
from decentral_jax._core.wording import counted
from decentral_jax.topology import (
    AnyTopology,
    Topology,
    TopologySchedule,
    check_topology,
)
from decentral_jax.topology._modes import modes_of


def mix_all(
    tree: PyTree,
    topology: AnyTopology,
    axis: WorkerAxis,
    step: Step = None,
    active: jax.typing.ArrayLike | None = None,
    like: PyTree = None,
) -> PyTree:
    """Performs `dj.mix` on a checked tree, without `wire_dtype`.

    An all-reduce sends arrays in the dtypes of the tree `like`, which must represent
    their values exactly. None means their own dtypes.
    """
    share, shown = None, tree
    if active is not None:
        # Mix a_j x_j together with the scalars a_j, in at least float32. The scalars of
        # complex arrays are real.
        active = _check_active(topology, active)
        tree = jax.tree.map(jnp.asarray, tree)
        share = active.astype(widest(tree))
        shown = jax.tree.map(lambda x: weighted(x, share), tree)
    sent = shown, share

    def one_round(topology, exact):
        if not exact:
            return gossip_round(sent, matrices_of(topology), axis, step)
        if like is None:
            return axis.mean(sent)
        # The mean is not rounded: that would change the mean over all workers.
        mean = axis.wide_mean(cast_like(sent, (like, share)))
        return jax.tree.map(lambda m, x: m.astype(x.dtype), mean, sent)

    mixed, present = _by_round(one_round, topology, axis, step)
    if share is None or active is None:
        return mixed

    # `present` is the total weight of the present workers; the rest goes to x_i.
    def add_own(m, x):
        dtype = share.dtype
        if jnp.iscomplexobj(x):
            dtype = np.result_type(dtype, np.complex64)
        y = m.astype(dtype) + (1 - present).astype(dtype) * x.astype(dtype)
        return jnp.where(active, y.astype(x.dtype), x)

    return jax.tree.map(add_own, mixed, tree)


def _by_round(
    fn: Callable[[AnyTopology, bool], PyTree],
    topology: AnyTopology,
    axis: WorkerAxis,
    step: Step,
) -> PyTree:
    """Separates rounds that average exactly, by one all-reduce, from all others.

    `fn` receives a topology, and whether it averages exactly. If a schedule has rounds
    of both kinds, it is called once for each kind.
    """
    rounds = topologies_of(topology)
    exact = np.array([one.averages_exactly for one in rounds])
    if not exact.any():
        return fn(topology, False)
    complete = rounds[exact.argmax()]
    if exact.all():
        return fn(complete, True)
    # In their rounds, the schedule of the others is not used: send nothing.
    alone = Topology(np.eye(topology.num_workers))
    others = [alone if e else one for e, one in zip(exact, rounds, strict=True)]
    due = jnp.asarray(exact)[axis.unvmap(jnp.asarray(step)) % len(rounds)]
    return axis.uniform_cond(
        due,
        lambda: fn(complete, True),
        lambda: fn(TopologySchedule(tuple(others)), False),
    )


def mix_decoded(
    tree: PyTree,
    decode: Callable[[PyTree], PyTree],
    topology: AnyTopology,
    axis_name: AxisName = "workers",
    step: Step = None,
) -> PyTree:
    """Performs `gossip_round` with encoded arrays, such as compressed ones."""
    axis = bind(axis_name, topology)
    return gossip_round(tree, matrices_of(topology), axis, step, decode)


def mix_differences(
    tree: PyTree,
    topology: AnyTopology,
    axis_name: AxisName = "workers",
    step: Step = None,
    active: jax.Array | bool | None = None,
    like: PyTree = None,
    wire_dtype: jax.typing.DTypeLike | None = None,
) -> PyTree:
    r"""Returns the change that one gossip round makes to a tree.

    .. math:: \sum_j W_{ij} (x_j - x_i)

    Use it for states that accumulate over many steps. On a symmetric topology, each
    pair of workers exchanges exactly opposite amounts. Rounding therefore does not
    change the sum over all workers, whatever the dtype in which the tree is sent.

    The tree must be at least float32. It is sent in the dtypes of `like`, or in its own
    if `like` is None; where everything is on one device, or an all-reduce mixes, the
    arrays are not rounded to these dtypes. Arrays with a dtype in `like` wider than
    `wire_dtype` are sent in this one, and always rounded to it. A finite number beyond
    the range of its message is sent as the largest one in that range.

    With "int4" or "int8", the arrays must consist of whole blocks; see `in_blocks`.
    """
    axis = bind(axis_name, topology)
    if not jax.tree.leaves(tree):
        return tree
    if bits := integer_bits(wire_dtype):
        sent = jax.tree.map(lambda x: encoded(x.reshape(-1, BLOCK), bits), tree)
        if axis.num_devices > 1:
            return _sum_of_differences(tree, sent, topology, axis, step, active)
        # No message leaves the device, so decode each once, and not for each neighbor.
        seen = barrier(jax.tree.map(_opened, tree, sent))
        return mix_differences(seen, topology, axis_name, step, active)
    tree, like, unpack = packed_for_gossip(tree, like, axis)
    if wire_dtype is not None:
        like = sent_dtypes(like, wire_dtype)

    def one_round(topology, exact):
        sent = sendable(tree, like)
        seen, wire = tree, None
        if wire_dtype is not None:
            # What the other workers see of the tree, in the tree's own dtypes.
            seen = jax.tree.map(lambda s, x: s.astype(x.dtype), sent, tree)
            wire = like
            # The differences between two workers are opposite only as messages.
            exact = exact and axis.size > 2
        # Many neighbors on one device: one matrix product, after subtracting the mean.
        many = axis.num_devices == 1 and topology.max_degree > DENSE_FROM
        if many and active is None:
            return dense_differences(seen, matrices_of(topology), axis, step)
        # An all-reduce, or a matrix product with missing workers, yields only the sum:
        # take the difference afterwards.
        if many or exact:
            mixed = mix_all(seen, topology, axis, step, active, wire)
            change = jax.tree.map(jnp.subtract, mixed, seen)
            if active is None:
                return change
            # A missing worker may hold infinite values, whose difference is NaN.
            is_active = _check_active(topology, active)
            return jax.tree.map(lambda x: jnp.where(is_active, x, 0), change)
        return _sum_of_differences(tree, sent, topology, axis, step, active)

    return unpack(_by_round(one_round, topology, axis, step))


def _opened(like: jax.Array, message: jax.Array | Message) -> jax.Array:
    if isinstance(message, Message):
        return decoded(message, like.dtype).reshape(like.shape)
    return message.astype(like.dtype)


def _sum_of_differences(
    tree: PyTree,
    sent: PyTree,
    topology: AnyTopology,
    axis: WorkerAxis,
    step: Step,
    active: jax.typing.ArrayLike | None,
) -> PyTree:
    """Sends arrays, and sums the differences x_j - x_i in the dtypes of `tree`.

    Both terms are rounded alike, so differences between two workers are opposite.
    """
    share = None
    if active is not None:
        active = _check_active(topology, active)
        share = active.astype(jax.tree.leaves(sent)[0].dtype)

    def subtract_own(payload):
        others, share = payload

        def subtract(x, other, own):
            difference = _opened(x, other) - _opened(x, own)
            # `where` instead of a product: a missing worker may hold inf or NaN.
            return difference if share is None else jnp.where(share > 0, difference, 0)

        return jax.tree.map(subtract, tree, others, sent)

    matrices = matrices_of(topology)
    change = gossip_round((sent, share), matrices, axis, step, subtract_own)
    if active is None:
        return change
    # A missing worker keeps its own values.
    return jax.tree.map(lambda c: jnp.where(active, c, jnp.zeros_like(c)), change)


def _check_active(topology: AnyTopology, active: jax.typing.ArrayLike) -> jax.Array:
    """Returns `active` as a boolean scalar, after checking it and the topology."""
    # A round of a schedule may be disconnected.
    check_topology(topology, nonnegative=True, symmetric=True, connected=False)
    return check_active(active)


def topologies_of(topology: AnyTopology) -> list[Topology]:
    """Returns the topologies of a schedule, or the one static topology, as a list."""
    return [topology] if isinstance(topology, Topology) else list(topology)


def matrices_of(topology: AnyTopology) -> list[np.ndarray]:
    """Returns the mixing matrix `[n, n]` of each round of a period."""
    return [one.matrix for one in topologies_of(topology)]


def bind(axis_name: AxisName, topology: AnyTopology) -> WorkerAxis:
    """Binds an axis, and checks that its size is the topology's number of workers."""
    axis = WorkerAxis.bind(axis_name)
    if axis.size != topology.num_workers:
        raise ValueError(
            f"topology must have as many workers as the axis {axis.name!r} of size "
            f"{axis.size}, got {topology!r}: build it for "
            f"{counted(axis.size, 'worker')}."
        )
    return axis


def accelerated_rounds(
    tree: PyTree,
    next_move: Callable[..., PyTree],
    rounds: int,
    axis_name: AxisName,
    active: jax.typing.ArrayLike | None,
    like: PyTree,
    wire_dtype: jax.typing.DTypeLike | None,
    unroll: int = 1,
) -> PyTree:
    """Repeats a result of `accelerated_round` on a tree that is at least float32.

    `active`, `like`, and `wire_dtype` are those of `mix_differences`.
    """
    # Small leaves are joined once, and not in each round. `packed` marks them as
    # varying, so that the loop's carry keeps its type.
    start, like, unpack = packed_for_gossip(tree, like, WorkerAxis.bind(axis_name))

    def with_move(_, carry):
        z, move = carry
        move = next_move(z, move, active, like, wire_dtype)
        return jax.tree.map(jnp.add, z, move), move

    def with_last_value(r, carry):
        z, before = carry
        return with_move(r, (z, jax.tree.map(jnp.subtract, z, before)))[0], z

    # A loop updates z and the move in place. Unrolled rounds have the last z anyway,
    # and a stored move would cost them up to two more copies.
    if unroll == 1:
        body, carry = with_move, (start, jax.tree.map(jnp.zeros_like, start))
    else:
        body, carry = with_last_value, (start, start)
    return unpack(lax.fori_loop(0, rounds, body, carry, unroll=unroll)[0])


def accelerated_round(
    topology: Topology, axis_name: AxisName, eta: float | jax.Array | None = None
) -> Callable[..., PyTree]:
    """Returns one round of `accelerated_mix` as a function.

    It takes z_r, the last move z_r - z_{r-1}, and options as in `accelerated_rounds`,
    and returns the next move. The trees are at least float32. The moves of all workers
    sum to 0, so rounding does not change the mean.
    """
    check_for_acceleration(topology)
    if eta is None:
        eta = momentum(topology)

    def next_move(z, move, *options):
        change = mix_differences(z, topology, axis_name, None, *options)

        # z_{r+1} - z_r = (1 + eta) (W - I) z_r + eta (z_r - z_{r-1})
        def extrapolate(c, m):
            return jnp.asarray(1 + eta, m.dtype) * c + jnp.asarray(eta, m.dtype) * m

        return jax.tree.map(extrapolate, change, move)

    return next_move


def check_for_acceleration(topology: Topology) -> None:
    """Checks that accelerated gossip converges on a topology."""
    check_topology(topology, symmetric=True, static=True)
    if 1 - modes_of(topology).second_eigenvalue < 1e-12:
        raise ValueError(
            f"topology must have a spectral gap, got {topology!r} (an eigenvalue is "
            "-1): give each worker a weight for its own model, such as "
            "topology.lazy(0.5)."
        )


def momentum(topology: Topology) -> float:
    r"""Returns the momentum :math:`\eta` of accelerated gossip on this topology."""
    root = math.sqrt(1 - modes_of(topology).second_eigenvalue ** 2)
    return (1 - root) / (1 + root)
