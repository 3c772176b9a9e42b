"""A guard against non-finite gradients."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.explicit import for_any_axes
from decentral_jax._collectives.inner import all_finite


class ZeroNonfiniteState(NamedTuple):
    """State of `zero_nonfinite_updates`.

    Attributes:
      refused: Number of this worker's gradients that have been replaced by zeros, as an
        int32 scalar.
    """

    refused: jax.typing.ArrayLike  # shape=(), dtype=int32: this worker's count so far


def zero_nonfinite_updates() -> optax.GradientTransformationExtraArgs:
    """Zeroes a worker's whole gradient pytree if any entry is NaN or infinite.

    The other workers keep their gradients, and are not notified. If the workers then
    average their gradients, the zero gradient counts like any other.

    Place this transformation first in an `optax.chain`. The field `refused` of its
    state counts how many of this worker's gradients it has replaced.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, optax
      >>> tx = optax.chain(dj.zero_nonfinite_updates(), optax.sgd(0.1))
      >>> state = tx.init(jnp.zeros(2))
      >>> updates, state = tx.update(jnp.array([1.0, jnp.nan]), state)
      >>> updates, optax.tree.get(state, "refused")
      (Array([-0., -0.], dtype=float32), Array(1, dtype=int32))
    """

    def init_fn(params):
        return ZeroNonfiniteState(jnp.zeros([], jnp.int32))

    def update_fn(updates, state, params=None, **extra_args: Any) -> Any:
        # There are no leaves if, for example, optax.masked masks all of them.
        if not jax.tree.leaves(updates):
            return updates, state
        good = all_finite(updates)
        updates = jax.tree.map(lambda g: jnp.where(good, g, jnp.zeros_like(g)), updates)
        refused = jnp.where(good, state.refused, optax.safe_increment(state.refused))
        return updates, ZeroNonfiniteState(refused)

    return for_any_axes(init_fn, update_fn)
