"""The state of the default `dj.detag`.

Pickles that look for this class in `_detag.py` have other fields, so that module must
not have its name; see `_core/old_pickles.py`.
"""

from typing import NamedTuple

import jax
import optax

from decentral_jax._core.numbers import PyTree


class DetagState(NamedTuple):
    """State of `dj.detag` without `as_published` and `local_steps`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    # What this worker adds to each gradient: its estimate of the mean gradient of all
    # workers, minus its own. The corrections of all workers sum to 0, up to rounding.
    # Shaped like the parameters, in at least float32.
    correction: optax.Updates
    # State of the wrapped optimizer.
    inner: optax.OptState
    # shape=(64,), dtype=float32: the largest magnitude in each of this worker's
    # latest gradients, by which a spike is known. The default is for older pickles.
    recent_sizes: PyTree = ()

    joint = True  # the sum over workers means something
