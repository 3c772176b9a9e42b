"""Rules that join the rows of all leaves, in a `shard_map` with a model axis."""

import functools
from collections.abc import Callable
from typing import Any

import jax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.inner import summing_over
from decentral_jax._collectives.model_axes import shared_like
from decentral_jax._core.varying import varying_along

# The fields of these rules' states that are like the parameters, unless they are ().
MODELS = "common", "momentum", "residual", "sent"


def joining_leaves(update_fn: Callable[..., Any], axis_name: AxisName) -> Callable:
    """Lets each device run an update on its own parts, and on all shared leaves."""

    @functools.wraps(update_fn)
    def update(updates, state, params, **extra_args):
        axis = WorkerAxis.bind(axis_name)
        axes = axis.model_axes(params)
        if not axes:
            return update_fn(updates, state, params, **extra_args)
        names = [x for x in MODELS if jax.tree.leaves(getattr(state, x, ()))]

        def with_models(change, state):
            return state._replace(**{x: change(getattr(state, x)) for x in names})

        own = functools.partial(varying_along, names=axes)
        shared = functools.partial(shared_like, like=params, axes=axes)
        with summing_over(axes):
            updates, state = update_fn(
                own(updates), with_models(own, state), own(params), **extra_args
            )
        return shared(updates), with_models(shared, state)

    return update
