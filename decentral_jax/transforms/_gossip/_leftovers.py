"""What rounding leaves in a tracker, in entries for which no worker has a gradient.

In exact arithmetic, the trackers of such an entry go to 0. In floating point, they meet
at the mean of all earlier rounding errors, and stay there. Once its second moment has
decayed, Adam would turn that constant into a full step, so it must not see it.

Where a tracker rests within the reach of these errors, the optimizer gets the worker's
own gradient instead. That is 0 if the tracker holds only errors. If it holds a true,
constant gradient of other workers, these pass theirs on, and the mean stays the same.
So the workers need no message, and the trackers themselves do not change.
"""

from typing import Any

import jax
import jax.numpy as jnp

from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._core.numbers import PyTree, sent_dtypes, wide
from decentral_jax.transforms._base._spikes import size_of

# In units of the tracker's precision, relative to its peak: the rounding errors of a
# million steps add up to at most about so much. In float32, that is 1.2e-4.
LARGEST_LEFTOVER = 1024
# In the same units, relative to its size: a tracker that changes less has come to rest.
RESTING_CHANGE = 32


def no_peak() -> jax.Array:
    """Returns the peak before the first step."""
    return jnp.zeros([], jnp.float32)


def raised_peak(peak: Any, tracker: PyTree, axis: WorkerAxis) -> jax.Array:
    """Returns the largest magnitude that any entry of this worker's tracker has had."""
    return size_of(tracker, peak, axis)


def are_leftovers(
    gradients: PyTree,
    before: PyTree,
    after: PyTree,
    *,
    peak: Any,
    num_workers: int,
    like: PyTree,
    wire_dtype: jax.typing.DTypeLike | None,
) -> PyTree:
    """Returns the entries in which a tracker may hold nothing but rounding errors.

    `before` and `after` are the tracker around an exchange, which sends it in the
    dtypes of `like`, or in `wire_dtype`.
    """
    if wire_dtype is not None:
        like = sent_dtypes(like, wire_dtype)

    def is_leftover(gradient: jax.Array, old: jax.Array, new: jax.Array, sent: Any):
        precision = float(jnp.finfo(new.dtype).eps)
        size = jnp.abs(new)
        reach = LARGEST_LEFTOVER * precision * jnp.asarray(peak, size.dtype)
        # Trackers may swing for good between two neighboring values of the messages.
        swing = 2 * float(jnp.finfo(jnp.result_type(sent)).eps)
        rests = jnp.abs(new - old) < max(RESTING_CHANGE * precision, swing) * size
        # A larger gradient is balanced by those of other workers, as at the optimum.
        is_share = jnp.abs(wide(gradient)) <= 2 * num_workers * size
        return rests & (size < reach) & is_share

    return jax.tree.map(is_leftover, gradients, before, after, like)


def replaced(leftovers: PyTree, gradients: PyTree, tracker: PyTree) -> PyTree:
    """Returns a tracker with the worker's own gradients in the place of leftovers."""
    return jax.tree.map(jnp.where, leftovers, jax.tree.map(wide, gradients), tracker)
