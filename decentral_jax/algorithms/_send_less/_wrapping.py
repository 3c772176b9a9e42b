"""Puts `dj.for_workers` around an optimizer, unless it already allows for the noise."""

from typing import Any

import jax
import optax

from decentral_jax.transforms import (
    ForWorkersState,
    ScaleByWorkerAdamState,
    for_workers,
)
from decentral_jax.transforms._base._checked import states_in
from decentral_jax.transforms._base._local_optimizer import OptimizerLike


def for_workers_once(optimizer: OptimizerLike) -> OptimizerLike:
    """Returns an optimizer whose mean step is that of an all-reduce."""
    if not isinstance(optimizer, optax.GradientTransformation):
        return optimizer  # Plain SGD needs nothing.
    plain = optax.with_extra_args_support(optimizer)
    wrapped = for_workers(plain)

    def init_fn(params):
        state = plain.init(params)
        return state if _allows_for_noise(state) else wrapped.init(params)

    def update_fn(updates, state, params=None, **extra_args):
        # A user's own `for_workers` at the top has the same state as ours.
        is_ours = isinstance(state, ForWorkersState) and not _allows_for_noise(
            jax.eval_shape(plain.init, params)
        )
        update = (wrapped if is_ours else plain).update
        return update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _allows_for_noise(state: Any) -> bool:
    return any(
        states_in(state, kind) for kind in (ForWorkersState, ScaleByWorkerAdamState)
    )
