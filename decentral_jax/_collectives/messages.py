"""Gossip rounds: arrays sent between devices, and weighted sums of those received.

Sending and weighing are separate: `send` moves arrays between devices, and `weigh` sums
the arrays that have arrived. Independent computation between the two calls may overlap
with the exchange. Another transport only has to replace `WorkerAxis.deliver`, which
`send` calls once per message.
"""

import functools
import itertools
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._collectives.packing import copied_below, packed
from decentral_jax._collectives.plans import Plan, cached_plan
from decentral_jax._collectives.weighing import (
    DENSE_FROM,
    dense_row,
    stacked,
    weighted_sum,
)
from decentral_jax._core.numbers import PyTree, wide, widened

# Number of a step, equal on all workers. Not needed where all steps are alike.
Step = jax.typing.ArrayLike | None


def gossip_round(
    tree: PyTree,
    matrices: Sequence[np.ndarray],
    axis: WorkerAxis,
    step: Step = None,
    decode: Callable[[PyTree], PyTree] | None = None,
) -> PyTree:
    r"""Performs one gossip round with explicit matrices.

    Step `t` uses the mixing matrix `[n, n]` at `t % len(matrices)`, and sums
    :math:`\sum_j W_{ij} \mathrm{decode}(x_j)` in at least float32. The result has the
    dtypes of the decoded arrays; without `decode`, those of the tree.
    """
    # Small leaves are sent and weighed together.
    arrays, unpack = packed(tree, axis, copied_below())
    plans = [cached_plan(matrix, axis.num_devices) for matrix in matrices]
    received = send(arrays, plans, axis, step)
    if decode is None:
        return unpack(weigh(arrays, received, plans, axis, step))
    return weigh(arrays, received, plans, axis, step, lambda a: decode(unpack(a)))


def send(
    tree: PyTree, plans: Sequence[Plan], axis: WorkerAxis, step: Step
) -> tuple[PyTree, ...]:
    """Returns the rows from other devices: a tree per message, with leaves [k, ...]."""
    if axis.num_devices == 1:
        return ()
    block = jax.tree.map(axis.of_device, tree)
    if len(plans) == 1:
        return tuple(axis.deliver(each, block) for each in plans[0].rounds)

    # All branches of a switch must return the same shapes: pad every message to the
    # largest one in the same slot, and every plan to the most messages.
    sizes = [[each.rows.shape[1] for each in plan.rounds] for plan in plans]
    rows = [max(slot) for slot in itertools.zip_longest(*sizes, fillvalue=0)]

    def receive(plan, block):
        parts = [axis.deliver(each, block) for each in plan.rounds]
        empty = jax.tree.map(lambda b: b[:0], block)
        parts += [empty] * (len(rows) - len(parts))
        return tuple(map(_padded, parts, rows))

    branches = [functools.partial(receive, plan) for plan in plans]
    return axis.uniform_switch(_position(len(plans), axis, step), branches, block)


def _padded(tree: PyTree, rows: int) -> PyTree:
    """Pads the leading axis of each leaf with zeros to the given number of rows."""

    def pad(x):
        return jnp.pad(x, [(0, rows - x.shape[0]), *[(0, 0)] * (x.ndim - 1)])

    return jax.tree.map(pad, tree)


def weigh(
    tree: PyTree,
    received: tuple[PyTree, ...],
    plans: Sequence[Plan],
    axis: WorkerAxis,
    step: Step,
    decode: Callable[[PyTree], PyTree] | None = None,
) -> PyTree:
    """Sums the arrays of all workers, each times its weight; see `gossip_round`."""
    # Rows of the workers on this device, leaves [num_virtual, ...].
    block = jax.tree.map(axis.of_device, tree)
    degree = max(plan.local.index.shape[1] for plan in plans)

    # Many neighbors on one device: one matrix product instead of a sum of rows.
    if axis.num_devices == 1 and decode is None and degree > DENSE_FROM:
        matrices = [plan.matrix for plan in plans]

        def dense(x, rows):
            weights = _own_weights(matrices, axis, step, widened(x.dtype))
            return dense_row(weights, wide(rows)).astype(x.dtype)

        return axis.varying(jax.tree.map(dense, tree, block))

    t, worker = _position(len(plans), axis, step), axis.index
    decode = decode or (lambda x: x)
    like = jax.eval_shape(decode, tree)

    # Sum this device's own rows first, then the rows of each message. The plans of
    # several steps are stacked, and `t` selects one of them.
    def add_all(plans, block, received, t: jax.Array | int = 0):
        local = stacked([plan.local for plan in plans])
        y = weighted_sum(block, decode, like, local, worker, t)
        messages = zip(received, *(plan.rounds for plan in plans), strict=False)
        for rows, *rounds in messages:
            sources = stacked([each.source for each in rounds])
            more = weighted_sum(rows, decode, like, sources, worker, t)
            y = jax.tree.map(jnp.add, y, more)
        return jax.tree.map(lambda y, x: y.astype(x.dtype), y, like)

    # If each step has at most one message, index the weights by the step instead of
    # using a switch, so that XLA can fuse the sums with the surrounding operations.
    single = axis.num_virtual == 1 and all(len(plan.rounds) == 1 for plan in plans)
    if len(plans) == 1 or single or axis.num_devices == 1:
        return axis.varying(add_all(plans, block, received, t))
    branches = [functools.partial(add_all, [plan]) for plan in plans]
    return axis.uniform_switch(t, branches, block, received)


def dense_differences(
    tree: PyTree, matrices: Sequence[np.ndarray], axis: WorkerAxis, step: Step
) -> PyTree:
    r"""Returns :math:`\sum_j W_{ij} (x_j - x_i)` on one device.

    If the weights sum to one only up to rounding, their error times the mean would move
    all workers alike, step after step. The weights therefore multiply the deviations
    from the mean, which leaves out inf and NaN.
    """

    def differences(x):
        rows = axis.of_device(x)
        rows = rows - jnp.where(jnp.isfinite(rows), rows, 0).mean(0)
        weights = _own_weights(matrices, axis, step, x.dtype)
        return axis.varying(dense_row(weights, rows) - rows[axis.index])

    return jax.tree.map(differences, tree)


def _own_weights(
    matrices: Sequence[np.ndarray], axis: WorkerAxis, step: Step, dtype: jnp.dtype
) -> jax.Array:
    """Returns this worker's row of the mixing matrix of a step, `[n]`."""
    table = jnp.asarray(np.stack(matrices), dtype)
    return table[_position(len(matrices), axis, step), axis.index]


def _position(period: int, axis: WorkerAxis, step: Step) -> jax.Array | int:
    """Returns the position of a step in its period, equal on all workers."""
    return 0 if period == 1 else axis.unvmap(jnp.asarray(step)) % period
