"""The training step of benchmarks and single experiments.

Only baselines whose purpose is their hand-written step have another one.
"""

from collections.abc import Callable
from typing import Any

import jax
import optax

# The parameters and the optimizer state of one worker.
Carry = tuple[Any, Any]
# A function from parameters and a batch to a scalar loss.
LossFn = Callable[[Any, Any], jax.Array]


def apply_gradients(
    tx: optax.GradientTransformation, carry: Carry, grads: Any, **extra_args: Any
) -> Carry:
    """Returns the parameters and the optimizer state after one update."""
    params, opt_state = carry
    updates, opt_state = tx.update(grads, opt_state, params, **extra_args)
    return optax.apply_updates(params, updates), opt_state


def train_step_with_loss(
    tx: optax.GradientTransformation, loss_fn: LossFn
) -> Callable[[Carry, Any], tuple[Carry, jax.Array]]:
    """Returns one worker's step from a carry and a batch to a new carry and a loss."""

    def step(carry: Carry, batch: Any) -> tuple[Carry, jax.Array]:
        params, _ = carry
        loss, grads = jax.value_and_grad(loss_fn)(params, batch)
        return apply_gradients(tx, carry, grads), loss

    return step


def train_step(
    tx: optax.GradientTransformation, loss_fn: LossFn
) -> Callable[[Carry, Any], Carry]:
    """Returns one worker's step from a carry and a batch to a new carry."""
    step_with_loss = train_step_with_loss(tx, loss_fn)

    def step(carry: Carry, batch: Any) -> Carry:
        carry, _ = step_with_loss(carry, batch)
        return carry

    return step


def cross_entropy(model: Any) -> LossFn:
    """Returns the mean loss of a Flax Linen model on a batch of inputs and labels."""

    def loss_fn(params: Any, batch: Any) -> jax.Array:
        inputs, labels = batch
        logits = model.apply({"params": params}, inputs)
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()

    return loss_fn
