"""Clipping by the norm of a model that is split over a worker's devices."""

import math
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.inner import (
    for_squared_norm,
    sum_over_parts,
    summing_over,
)
from decentral_jax._collectives.model_axes import counted_once, named_model_axes
from decentral_jax._core.checks import check_interval
from decentral_jax._core.numbers import fitted, wide
from decentral_jax._core.varying import varying_axes


def clip_by_global_norm(
    max_norm: float | jax.Array,
) -> optax.GradientTransformationExtraArgs:
    """Scales a worker's gradients down to a norm, also if its devices hold parts.

    Inside `dj.mesh_axes(model=...)` and `dj.sharded`, the norm is that of the whole
    model, for which the worker's devices sum one number. Elsewhere, this is
    `optax.clip_by_global_norm`.

    Args:
      max_norm: The largest norm, above 0.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> clip = dj.clip_by_global_norm(1.0)
      >>> print(clip.update(jnp.array([3.0, 4.0]), clip.init(None))[0])
      [0.6 0.8]
    """
    max_norm = check_interval("max_norm", max_norm, 0.0, math.inf, closed="right")

    def update_fn(
        updates: optax.Updates,
        state: optax.OptState,
        params: optax.Params | None = None,
        **extra_args: Any,
    ) -> tuple[optax.Updates, optax.OptState]:
        axes = (named_model_axes() or frozenset()) & varying_axes(updates)
        parts = for_squared_norm("clip_by_global_norm", jax.tree.map(wide, updates))
        square = optax.tree.norm(counted_once(parts, axes), squared=True)
        with summing_over(axes):
            square = sum_over_parts(square)
        # The root of 0 has no derivative, even in a branch that `where` discards.
        limit = fitted(max_norm, square)
        is_short = jnp.sqrt(square) <= limit
        norm = jnp.sqrt(jnp.where(is_short, 1, square))
        factor = jnp.where(is_short, 1, limit) / norm
        return jax.tree.map(lambda g: g * factor.astype(g.dtype), updates), state

    return optax.GradientTransformationExtraArgs(optax.init_empty_state, update_fn)
