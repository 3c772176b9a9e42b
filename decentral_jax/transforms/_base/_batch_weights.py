"""Weighs every batch by `worker_weight` if each worker runs its own optimizer.

A factor on the gradient alone would not do, because Adam cancels it. Nor would a factor
on the update, because a momentum mixes batches. So a weight w is split in two:

- w / m multiplies the gradient, where m is the worker's typical weight. That weighs one
  worker's batches against each other, and needs no message.
- m weighs the worker's change when the workers average.

The transformation that averages holds m, in the field `batch_weights` of its state.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import check_arrays, check_weight
from decentral_jax._core.numbers import PyTree, weighted

# The typical weight is a moving average over about this many steps.
HORIZON = 50
# It rises at once if a gradient's factor would exceed this, so that SGD stays stable.
LARGEST_FACTOR = 2


class _Record(NamedTuple):
    """The entries of `batch_weights`: one array, as each leaf costs time in a step."""

    typical: jax.Array  # m; 0 until `weighing_chain` has seen a weight
    # Sums of the weights, and of the gradients' factors, in the present period:
    weights: jax.Array
    factors: jax.Array
    # The same in the previous period:
    earlier_weights: jax.Array
    earlier_factors: jax.Array


def no_batch_weights() -> jax.Array:
    """Returns the field `batch_weights` of a state that has seen no weight."""
    return jnp.zeros(len(_Record._fields), jnp.float32)


def weighing_chain(
    *parts: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Performs `optax.chain`, and weighs the gradient if `update` gets a weight.

    The last part averages, and passes its argument `_typical_weight` to `record_batch`.
    """
    *local, averaging = map(optax.with_extra_args_support, parts)
    chain = optax.chain(*parts)

    def update_fn(updates, state, params=None, **extra_args):
        if extra_args.get("worker_weight") is None:
            return chain.update(updates, state, params, **extra_args)
        check_arrays("updates", updates)
        weight = check_weight("worker_weight", extra_args["worker_weight"])
        typical = _next_typical(_Record(*state[-1].batch_weights).typical, weight)
        factor = _quotient(weight, typical)
        updates = jax.tree.map(lambda g: weighted(jnp.asarray(g), factor), updates)
        # An optimizer that weighs, too, such as an all-reduce within a machine, must
        # not apply the factor again.
        local_update: Any = optax.chain(*local).update
        updates, local_states = local_update(
            updates, state[:-1], params, **extra_args | {"worker_weight": typical}
        )
        updates, last_state = averaging.update(
            updates, state[-1], params, _typical_weight=typical, **extra_args
        )
        return updates, (*local_states, last_state)

    return optax.GradientTransformationExtraArgs(chain.init, update_fn)


def record_batch(
    updates: PyTree,
    state: Any,
    period: int,
    worker_weight: jax.typing.ArrayLike | None,
    typical: jax.Array | None,
) -> tuple[PyTree, jax.Array]:
    """Returns the updates to use, and the next `batch_weights` of a state.

    Without `typical`, nothing has weighed the gradient. Each update then counts whole,
    unless its weight is 0.
    """
    if worker_weight is None:
        return updates, state.batch_weights
    weight = check_weight("worker_weight", worker_weight)
    old = _Record(*state.batch_weights)
    if typical is None:
        typical = jnp.zeros_like(weight)
        factor = jnp.sign(weight)
        updates = jax.tree.map(lambda u: weighted(jnp.asarray(u), factor), updates)
    else:
        factor = _quotient(weight, typical)
    begins = state.count % period == 0
    new = _Record(
        typical=typical,
        weights=jnp.where(begins, 0, old.weights) + weight,
        factors=jnp.where(begins, 0, old.factors) + factor,
        earlier_weights=jnp.where(begins, old.weights, old.earlier_weights),
        earlier_factors=jnp.where(begins, old.factors, old.earlier_factors),
    )
    return updates, jnp.stack(new)


def weight_of_change(
    batch_weights: jax.Array, count: jax.typing.ArrayLike, period: int
) -> jax.Array:
    """Returns the weight of a worker's change in the last `period` of `count` steps.

    The change grows with the sum of the factors, so this is the sum of the weights
    divided by that sum. A fragment's period also covers the end of the previous one.
    """
    record = _Record(*batch_weights)
    overlap = (-jnp.asarray(count) % period).astype(jnp.float32) / period
    weights = record.weights + overlap * record.earlier_weights
    factors = record.factors + overlap * record.earlier_factors
    # After a period of padding, the change holds what a momentum has kept of earlier
    # batches.
    return jnp.where(factors > 0, _quotient(weights, factors), record.typical)


def _next_typical(typical: jax.Array, weight: jax.Array) -> jax.Array:
    average = jnp.where(typical > 0, typical + (weight - typical) / HORIZON, weight)
    return jnp.maximum(average, weight / LARGEST_FACTOR)


def _quotient(numerator: jax.Array, denominator: jax.Array) -> jax.Array:
    """Divides numbers of which the second is 0 only if the first is; 0 / 0 is 0."""
    return numerator / jnp.where(denominator > 0, denominator, 1)
