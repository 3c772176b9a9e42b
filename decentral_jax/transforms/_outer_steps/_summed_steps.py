"""Continues the correction of `dj.send_less` after a resume with another period."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.explicit import for_any_axes


class SummedStepsState(NamedTuple):
    """State of `with_summed_steps`."""

    steps: jax.Array  # shape=(), dtype=int32: since the correction's last exchange
    inner: optax.OptState


def with_summed_steps(
    correction: Callable[[int | jax.Array], optax.GradientTransformationExtraArgs],
    period: int,
) -> optax.GradientTransformationExtraArgs:
    """Tells a `drift_correction` how many gradients it has summed, with any period."""

    def init_fn(params):
        return SummedStepsState(jnp.zeros([], jnp.int32), correction(1).init(params))

    def update_fn(updates, state, params=None, **extra_args):
        steps = state.steps + 1
        update = correction(steps).update
        updates, inner = update(updates, state.inner, params, **extra_args)
        has_exchanged = inner.count % period == 0  # pyright: ignore
        return updates, SummedStepsState(jnp.where(has_exchanged, 0, steps), inner)

    return for_any_axes(init_fn, update_fn)
