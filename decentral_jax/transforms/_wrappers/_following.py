"""Moves an optimizer's own copy of the model along with the parameters."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import as_transformation, require_params
from decentral_jax._core.numbers import copy_beside
from decentral_jax.transforms._base._whole_model import on_whole_model


class FollowingState(NamedTuple):
    """State of `follow_exchanges`."""

    # The result of the last step, before any exchange. Like the parameters.
    unexchanged_params: optax.Params
    following_state: optax.OptState  # of the wrapped optimizer


def follow_exchanges(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
) -> optax.GradientTransformationExtraArgs:
    r"""Lets an optimizer that holds a copy of the model accept what exchanges bring.

    Master weights are such a copy, and schedule-free optimizers have one. An exchange
    changes only the parameters, so the next step would return to the copy. If the last
    step has ended at :math:`x`, and this one begins at :math:`x'`, this wrapper first
    shifts the optimizer's state :math:`s`:

    .. math:: s \leftarrow s + \mathrm{init}(x') - \mathrm{init}(x).

    That moves whatever the optimizer's `init` copies from the parameters, and nothing
    else. It also holds for the first step, so a job may join a run late with a state
    that it has created from its own parameters. Algorithms such as `dj.send_less` move
    plain master weights by themselves; sites do not. See :doc:`/reference/optimizers`.

    Args:
      optimizer: The optimizer of one worker or site. Pass the result to an algorithm
        such as `dj.send_less`, or train a site with it.

    Returns:
      An optax optimizer, whose state adds one copy of the parameters in their dtype.

    Example:
      >>> import decentral_jax as dj, optax
      >>> optimizer = dj.follow_exchanges(optax.contrib.schedule_free_adamw(1e-3))
    """
    inner = optax.with_extra_args_support(as_transformation("optimizer", optimizer))
    inner = on_whole_model(inner)

    def init_fn(params):
        return FollowingState(jax.tree.map(copy_beside, params), inner.init(params))

    def update_fn(updates, state, params=None, **extra_args):
        params = require_params(params, "follow_exchanges")
        starts = inner.init(state.unexchanged_params), inner.init(params)
        shifted = jax.tree.map(_shifted, state.following_state, *starts)
        updates, new = inner.update(updates, shifted, params, **extra_args)
        return updates, FollowingState(optax.apply_updates(params, updates), new)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _shifted(leaf: jax.Array, old_start: jax.Array, new_start: jax.Array) -> jax.Array:
    """Returns a leaf of a state, at the same distance from another start."""
    dtype = jnp.result_type(leaf)
    if not jnp.issubdtype(dtype, jnp.inexact):
        return leaf
    old_start = jnp.asarray(old_start, dtype)
    new_start = jnp.asarray(new_start, dtype)
    # An entry that has not moved keeps its bits, also if it began as infinite.
    return jnp.where(new_start == old_start, leaf, new_start + (leaf - old_start))
