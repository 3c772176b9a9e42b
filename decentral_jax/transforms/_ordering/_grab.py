"""Gradient balancing (GraB): choosing the order of the training examples.

The module `_balancing` computes signs; this module turns them into example orders.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.axis import AxisName
from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import wide_zeros
from decentral_jax.transforms._ordering._balancing import (
    Leaves,
    balance,
    on_parts,
    size_and_dtype,
)
from decentral_jax.transforms._ordering._ordering import ordering


class MeanBalance(NamedTuple):
    """Running sums of `grab`, with the leaves of the parameters."""

    running: jax.Array  # shape=[d], at least float32: r
    mean: Leaves  # mean of the last epoch's gradients
    total: Leaves  # sum of this epoch's gradients so far
    left: jax.Array  # shape=(), dtype=int32: number of examples placed at the front


def grab(
    num_examples: int, *, axis_name: AxisName = "workers"
) -> optax.GradientTransformationExtraArgs:
    r"""Uses one epoch's gradients to choose the order of examples in the next epoch.

    Gradient balancing (GraB) looks for an order in which the gradients of a few
    consecutive examples average to nearly the mean gradient. Each worker orders its own
    examples, and sends nothing.

    Let :math:`c = g - \bar g` be the deviation of an example's gradient from the mean
    gradient of the previous epoch, which is 0 in the first epoch. With a running sum
    :math:`r` that starts each epoch at 0, GraB fills the next epoch's order from both
    ends:

    - If :math:`\langle r, c \rangle \le 0`, the example takes the first free place in
      that order, and :math:`r \leftarrow r + c`.
    - Otherwise, it takes the last free place, and :math:`r \leftarrow r - c`.

    Place this transformation first in a chain, and get the examples of each step from
    `dj.next_examples`. `update` takes one gradient per example, stacked along a leading
    axis, and returns their mean on this worker. `num_examples` is the number of
    examples per worker and epoch, at least 2. Each worker stores three trees of the
    parameters' size.

    References:
      Lu, Guo & De Sa, "GraB: Finding Provably Better Data Permutations than Random
      Reshuffling", NeurIPS 2022, Algorithm 4.

    Example:
      >>> import decentral_jax as dj, optax
      >>> tx = optax.chain(dj.grab(num_examples=6), optax.sgd(0.1))
    """
    n = check_int("num_examples", num_examples, minimum=2)

    def start(leaves):
        mean, total = (jax.tree.map(wide_zeros, leaves) for _ in range(2))
        running = jnp.zeros(*size_and_dtype(leaves))
        return MeanBalance(running, mean, total, jnp.zeros([], jnp.int32))

    def place(step, following, sums):
        batch = step.gradients[0].shape[0]
        # Positions in the epoch; those beyond its end are padding and do not count.
        position = step.position + jnp.arange(batch, dtype=jnp.int32)
        counts = position < n
        # Centered gradients, leaves [B, size].
        rows = [
            (g.astype(m.dtype) - m).reshape(batch, -1)
            for g, m in zip(step.gradients, sums.mean, strict=True)
        ]
        with on_parts(rows, step.split, has_parts=True) as rows:
            signs, running = balance(rows, sums.running, counts, step.axis)
        # Sign 1 takes the next free slot from the front, sign -1 the next one from the
        # back. `before` is the number of earlier examples at the front.
        front = (signs > 0).astype(jnp.int32)
        before = sums.left + jnp.cumsum(front, dtype=jnp.int32) - front
        slot = jnp.where(front > 0, before, n - 1 - (position - before))
        following = put_examples(following, slot, step.order[position % n], counts)
        # Accumulate the gradients for the mean of this epoch. A matrix product would
        # round them on TPUs.
        total = [
            t + g.sum(0, t.dtype, where=counts.reshape(-1, *[1] * t.ndim))
            for t, g in zip(sums.total, step.gradients, strict=True)
        ]
        placed = sums.left + front.sum(dtype=jnp.int32)
        return following, MeanBalance(running, sums.mean, total, placed)

    def turn(epoch, following, sums):
        mean = [x / n for x in sums.total]
        return following, jax.tree.map(jnp.zeros_like, sums)._replace(mean=mean)

    return ordering("grab", num_examples, start, place, turn, axis_name)


def put_examples(
    order: jax.Array, slots: jax.Array, examples: jax.Array, mask: jax.Array
) -> jax.Array:
    """Writes examples into slots of an order, except for masked ones."""
    # Masked examples get a slot out of range, which the scatter drops.
    slots = jnp.where(mask, slots, order.shape[0])
    return order.at[slots].set(examples, mode="drop")
