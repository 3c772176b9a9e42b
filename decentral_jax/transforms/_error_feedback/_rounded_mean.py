"""The all-reduce of four or eight bits, which is a form of `dj.average_gradients`.

Each worker owns one part of the model. With the gradient g, the residual e, and the
rounding Q of `_collectives/integers.py`, a step takes two hops:

    1. Each worker sends each owner Q(g + e), and keeps e = g + e - Q(g + e).
    2. Each owner sends everybody Q(m + e), and keeps e = m + e - Q(m + e).

Here, m is the mean of what the owner has received, and of its own exact gradient. An
owner sends its own part only in the second hop, so one residual serves both.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.integers import (
    BLOCK,
    Message,
    decoded,
    encoded,
    in_blocks,
)
from decentral_jax._core.numbers import advance, saturated, wide, wide_zeros
from decentral_jax.transforms._base._checked import checked
from decentral_jax.transforms._base._worker_shares import weighted_gradients
from decentral_jax.transforms._error_feedback._def import ResidualState
from decentral_jax.transforms._error_feedback._promptness import with_promptness


class _Sent(NamedTuple):
    """What a worker sends in one hop, and what it keeps."""

    message: Message
    residual: jax.Array


def rounded_mean(
    bits: int, axis_name: AxisName
) -> optax.GradientTransformationExtraArgs:
    """Constructs the transformation, from checked arguments."""

    def init_fn(params: optax.Params) -> ResidualState:
        # Lookahead has two trees of parameters, and gradients only for one.
        has_two = isinstance(params, optax.LookaheadParams)
        residual = jax.tree.map(wide_zeros, params.fast if has_two else params)
        return ResidualState(jnp.zeros([], jnp.int32), residual, ())

    def update_fn(
        updates, state, params, *, active=None, worker_weight=None, **extra_args
    ):
        axis = WorkerAxis.bind(axis_name)
        gradients = jax.tree.map(wide, updates)
        gradients = weighted_gradients(gradients, worker_weight, axis_name, active)
        gradients, residuals = axis.varying((gradients, state.residual))
        cut, restore = in_blocks(gradients, residuals)
        blocks = _two_hops(cut(gradients), cut(residuals), bits, axis)
        means, residuals = map(restore, blocks)
        means = jax.tree.map(lambda x, g: saturated(x, g.dtype), means, updates)
        return means, state._replace(count=advance(state.count), residual=residuals)

    mean = checked(
        "average_gradients",
        init_fn,
        update_fn,
        like="residual",
        needs_params=False,
        active=True,
        weighted=True,
    )

    def without_params(updates, state, params=None, **extra_args):
        return mean.update(updates, state, None, **extra_args)

    return with_promptness(mean._replace(update=without_params), True)


def _two_hops(
    gradients: list[jax.Array], residuals: list[jax.Array], bits: int, axis: WorkerAxis
) -> tuple[list[jax.Array], list[jax.Array]]:
    """Returns the means and the next residuals. All arrays are `[blocks, BLOCK]`."""
    n = axis.size
    is_own = jnp.arange(n, dtype=axis.index.dtype)[:, None, None] == axis.index

    def in_parts(x: jax.Array) -> jax.Array:
        """Returns `[n, blocks, BLOCK]`, of which worker i owns row i."""
        padded = jnp.pad(x, [(0, -len(x) % n), (0, 0)])
        return padded.reshape(n, len(padded) // n, BLOCK)

    def own(x: jax.Array) -> jax.Array:
        return lax.dynamic_index_in_dim(x, axis.index, keepdims=False)

    def mean_of_part(arrived: Message, gradient: jax.Array) -> jax.Array:
        terms = jnp.where(is_own, own(gradient), decoded(arrived, gradient.dtype))
        return (terms / n).sum(0)

    parts = [in_parts(x) for x in gradients]
    errors = [in_parts(x) for x in residuals]
    # The first hop brings each part to its owner.
    first = [_rounded(x, e, bits) for x, e in zip(parts, errors, strict=True)]
    arrived = axis.all_to_all([x.message for x in first])
    # The second one brings each owner's mean to all.
    own_means = map(mean_of_part, arrived, parts)
    second = [_rounded(m, own(e), bits) for m, e in zip(own_means, errors, strict=True)]
    gathered = axis.gather([x.message for x in second])

    def whole(x: jax.Array, like: jax.Array) -> jax.Array:
        return lax.collapse(x, 0, 2)[: len(like)]

    means, next_residuals = [], []
    for i, gradient in enumerate(gradients):
        means.append(whole(decoded(gathered[i], gradient.dtype), gradient))
        residual = jnp.where(is_own, second[i].residual, first[i].residual)
        next_residuals.append(whole(residual, gradient))
    return means, next_residuals


def _rounded(x: jax.Array, residual: jax.Array, bits: int) -> _Sent:
    """Returns the message of some blocks with error feedback, and the next residual."""
    # What a spike has left must not outweigh the gradients that follow it.
    bound = jnp.abs(x).max(-1, keepdims=True)
    # An unused entry sends 0, for Adam's sake. Its residual waits for its next use.
    is_used = x != 0
    total = jnp.where(is_used, x + jnp.clip(residual, -bound, bound), 0)
    message = encoded(total, bits)
    rest = total - decoded(message, x.dtype)
    rest = jnp.where(jnp.isfinite(rest), rest, 0)
    return _Sent(message, jnp.where(is_used, rest, residual))
