"""Puts `dj.for_workers` around an optimizer, unless it already allows for the noise."""

from typing import Any

import optax

from decentral_jax.transforms import (
    ForWorkersState,
    ScaleByWorkerAdamState,
    for_workers,
)
from decentral_jax.transforms._base._checked import states_in
from decentral_jax.transforms._base._local_optimizer import OptimizerLike
from decentral_jax.transforms._wrappers._for_workers import ForWorkers


def for_workers_once(optimizer: OptimizerLike) -> OptimizerLike:
    """Returns an optimizer whose mean step is that of an all-reduce."""
    if not isinstance(optimizer, optax.GradientTransformation):
        return optimizer  # Plain SGD needs nothing.
    if isinstance(optimizer, ForWorkers):
        return optimizer
    plain = optax.with_extra_args_support(optimizer)
    wrapped = for_workers(plain)

    def init_fn(params):
        state = plain.init(params)
        # `update` takes any state of this type for that of `wrapped`.
        is_kept = _allows_for_noise(state) and not isinstance(state, ForWorkersState)
        return state if is_kept else wrapped.init(params)

    def update_fn(updates, state, params=None, **extra_args):
        update = (wrapped if isinstance(state, ForWorkersState) else plain).update
        return update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _allows_for_noise(state: Any) -> bool:
    return any(
        states_in(state, kind) for kind in (ForWorkersState, ScaleByWorkerAdamState)
    )
