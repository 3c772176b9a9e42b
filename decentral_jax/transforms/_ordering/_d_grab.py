"""D-GraB: the workers balance pairs of examples together.

All workers of `d_grab` share a running sum r, which starts each epoch at 0. For one
pair of gradients after another, `_of_pairs` lets functions of _balancing.py compute:

    d = g_1 - g_2                   `differences`
    s = 1 if <r, d> <= 0, else -1   `sign_of`
    r = r + s d                     `balance`; across devices, in _joint_balancing.py

With s = 1, `put_pairs` gives the first example the first free place in the next epoch,
and the second one the last; with s = -1, the reverse. docs/examples/papers/d_grab.py
repeats that in plain optax, and tests/papers/test_d_grab.py compares it with
tests/reference/ordering.py.

The way to `all_to_all`, which sends slices of the differences between several devices:

    _joint_balancing.py      balance_apart
    _collectives/axis.py     to_devices
    _collectives/devices.py  exchange, which calls lax.all_to_all

Their inner products, and the mean gradient, go to the `lax.psum` of `device_total` in
`_collectives/axis.py`. `d_grab` says when the other variants run.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import wide_zeros
from decentral_jax.transforms._ordering._balancing import (
    Leaves,
    balance,
    on_parts,
    size_and_dtype,
)
from decentral_jax.transforms._ordering._grab import put_examples
from decentral_jax.transforms._ordering._joint_balancing import (
    balance_apart,
    balance_gathered,
    balance_here,
)
from decentral_jax.transforms._ordering._ordering import Step, ordering


class PairBalance(NamedTuple):
    """Running sums of `pair_balance` and `d_grab`."""

    # shape=[d], at least float32: r. With d_grab, this worker's slice of r.
    running: jax.Array
    pending: Leaves  # with odd_batches, the gradient that still lacks a partner


def d_grab(
    num_examples: int,
    num_workers: int,
    *,
    odd_batches: bool = False,
    sketch: int | None = None,
    gathered: bool = False,
    axis_name: AxisName = "workers",
) -> optax.GradientTransformationExtraArgs:
    """Uses the gradients of all workers to order each worker's examples.

    Distributed gradient balancing, D-GraB or CD-GraB, looks for an order in which the
    gradients of a few consecutive examples average to nearly the mean gradient. It
    balances pairs of examples as `dj.pair_balance` does, but all workers share one
    running sum, without a central server. :doc:`/papers/d_grab` has the equations and a
    whole program, and :doc:`/reference/algorithms` the messages and their bytes.

    Place this transformation first in a chain, and get the examples of each step from
    `dj.next_examples`. `update` takes one gradient per example, stacked along a leading
    axis, and returns the mean gradient over all workers. For a large model, let a fixed
    microbatch count as one example, with `dj.data.ordered_batches`: a step then needs
    only two gradients.

    With `worker_weight` in `update`, each worker's gradients count by that weight, in
    the mean and in the balance. A `dj.accumulate` later in the chain weighs by each
    worker's own values, so it must then wrap `dj.all_reduce_sgd`.

    Args:
      num_examples: Number of examples that each worker visits in one epoch.
      num_workers: Number of workers.
      odd_batches: Whether a worker's batch may have an odd size. With True, a gradient
        without a partner is paired in the next step of the same epoch.
      sketch: If given, a random projection shortens each pair's gradient difference to
        this many entries. That saves bytes, but can change the orders.
      gathered: Whether every worker receives all differences in full, instead of slices
        of them. This variant exists for comparison, and gives the same orders up to
        rounding. It is ignored with `sketch`.
      axis_name: Name of the worker axis.

    References:
      Cooper et al., "Coordinating Distributed Example Orders for Provably Accelerated
      Training", NeurIPS 2023, Algorithms 3 and 4 (CD-GraB), with the greedy signs of
      Algorithm 6, https://arxiv.org/abs/2302.00845.

    Example:
      >>> import decentral_jax as dj, optax
      >>> tx = optax.chain(dj.d_grab(num_examples=6, num_workers=4), optax.sgd(0.1))
    """
    n = check_int("num_workers", num_workers, minimum=1)
    if sketch is not None:
        sketch = check_int("sketch", sketch, minimum=1)

    # The running sum is a slice, the whole vector, or a sketch.
    def length(size):
        return sketch or (size if gathered else -(-size // n))

    # The sign of <r, d_i> tells whether r + d_i or r - d_i has the smaller norm.
    # Balancing an earlier pair j adds +-d_j to r, and thus +-<d_j, d_i> to <r, d_i>.
    # So all choices of a step follow from these inner products.
    def together(pairs, running, complete, axis):
        check_size(axis, n, axis_name)
        if sketch is not None or gathered:
            return balance_gathered(pairs, running, complete, axis, sketch)
        balance_slices = balance_here if axis.num_devices == 1 else balance_apart
        return balance_slices(pairs, running, complete, axis)

    return _of_pairs(
        "d_grab",
        num_examples,
        odd_batches,
        length,
        together,
        axis_name,
        for_all=True,
        is_sketched=sketch is not None,
    )


def pair_balance(
    num_examples: int, *, odd_batches: bool = False, axis_name: AxisName = "workers"
) -> optax.GradientTransformationExtraArgs:
    r"""Orders each worker's examples by comparing the gradients of pairs of examples.

    Use PairBalance like `dj.grab`. It needs no mean gradient, but balances the
    difference :math:`d = g_1 - g_2` between the gradients of two consecutive examples.
    With a running sum :math:`r` that starts each epoch at 0:

    - If :math:`\langle r, d \rangle \le 0`, the first example takes the first free
      place in the next epoch's order, the second example takes the last free place, and
      :math:`r \leftarrow r + d`.
    - Otherwise, the first example takes the last free place, the second takes the first
      free place, and :math:`r \leftarrow r - d`.

    If `num_examples` is odd, the last example goes to the middle of the order.

    Each worker's batch must have an even size, unless you pass `odd_batches=True`. A
    gradient without a partner is then stored, and paired in the next step of the same
    epoch. Each worker also stores :math:`r`, which has the size of the parameters.

    References:
      Cooper et al., "Coordinating Distributed Example Orders for Provably Accelerated
      Training", NeurIPS 2023, Algorithm 2 (PairBalance), with the greedy signs of
      Algorithm 6.

    Example:
      >>> import decentral_jax as dj, optax
      >>> tx = optax.chain(dj.pair_balance(num_examples=6), optax.sgd(0.1))
    """
    return _of_pairs(
        "pair_balance", num_examples, odd_batches, lambda size: size, balance, axis_name
    )


def check_size(axis: WorkerAxis, num_workers: int, axis_name: AxisName) -> None:
    """Raises ValueError if the axis has another number of workers."""
    if axis.size != num_workers:
        raise ValueError(
            f"num_workers must be the size of the axis {axis_name!r}, {axis.size}, got "
            f"{num_workers}."
        )


def _of_pairs(
    name: str,
    num_examples: int,
    odd_batches: bool,
    length: Callable[[int], int],
    balance_pairs: Callable[..., tuple[jax.Array, jax.Array]],
    axis_name: AxisName,
    for_all: bool = False,
    is_sketched: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Constructs an order from balanced pairs; `length` is that of the running sum."""

    def start(leaves):
        size, dtype = size_and_dtype(leaves)
        pending = jax.tree.map(wide_zeros, leaves) if odd_batches else []
        return PairBalance(jnp.zeros(length(size), dtype), pending)

    def place(step, following, sums):
        pairs, pending = pairs_of(step, sums.pending, odd_batches, name)
        # Balancing may join layers, so compute a norm per layer on `pairs.gradients`.
        size = sum(x.shape[-1] for x in pairs.gradients)
        has_parts = not is_sketched and sums.running.size == length(size)
        with on_parts(pairs.gradients, step.split, has_parts) as rows:
            signs, running = balance_pairs(
                rows, sums.running, pairs.complete, step.axis
            )
        following = put_pairs(following, pairs, signs, step.order)
        return following, PairBalance(running, pending)

    def turn(epoch, following, sums):
        return following, sums._replace(running=jnp.zeros_like(sums.running))

    return ordering(name, num_examples, start, place, turn, axis_name, for_all)


class Pairs(NamedTuple):
    """Pairs of consecutive positions in a step."""

    gradients: Leaves  # one per layer, [P, 2, size]
    complete: jax.Array  # shape=[P]: whether both examples are present and count
    number: jax.Array  # shape=[P], dtype=int32: number of the pair in the epoch


def pairs_of(
    step: Step, pending: Leaves, odd_batches: bool, name: str
) -> tuple[Pairs, Leaves]:
    """Groups the gradients of a step into pairs.

    With `odd_batches`, the last one may be pending, without a partner until the next
    step.
    """
    batch = step.gradients[0].shape[0]
    end = jnp.minimum(step.position + batch, len(step.order))
    # Even batches start at even positions: their rows are pairs already.
    if batch % 2 == 0 and not odd_batches:
        rows, first = step.gradients, step.position
    elif not odd_batches:
        raise ValueError(
            f"updates of {name} must hold an even number of examples, got {batch}: "
            "pass odd_batches=True to keep the last gradient until the next step."
        )
    else:
        # The first row must have an even position: begin with the pending gradient if
        # the step starts at an odd one. Zeros at the end make the number of rows even.
        waits = step.position % 2
        first = step.position - waits
        more = 2 - batch % 2
        rows = []
        for old, new in zip(pending, step.gradients, strict=True):
            zeros = jnp.zeros((more, *old.shape), old.dtype)
            both = jnp.concatenate([old[None], new.astype(old.dtype), zeros])
            rows.append(lax.dynamic_slice_in_dim(both, 1 - waits, batch + more))
        # The last gradient is pending if the number of examples so far is odd.
        pending = [
            x[-1].astype(o.dtype) for x, o in zip(step.gradients, pending, strict=True)
        ]
    # A pair is complete if its second position lies before the end of the step.
    count = rows[0].shape[0] // 2
    number = first // 2 + jnp.arange(count, dtype=jnp.int32)
    paired = [x.reshape(count, 2, -1) for x in rows]
    return Pairs(paired, 2 * number + 1 < end, number), pending


def put_pairs(
    following: jax.Array, pairs: Pairs, signs: jax.Array, order: jax.Array
) -> jax.Array:
    """Puts the examples of each pair at the front and back; the sign -1 swaps them."""
    n = order.shape[0]
    first, second = (order[(2 * pairs.number + i) % n] for i in (0, 1))
    swap = signs < 0
    front, back = pairs.number, n - 1 - pairs.number
    following = put_examples(
        following, front, jnp.where(swap, second, first), pairs.complete
    )
    following = put_examples(
        following, back, jnp.where(swap, first, second), pairs.complete
    )
    # With an odd number of examples, the last one has no partner and takes the middle.
    if n % 2:
        following = following.at[n // 2].set(order[n - 1])
    return following
