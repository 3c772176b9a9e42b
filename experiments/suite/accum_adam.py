"""AccumAdam, a rival of `dj.worker_adamw`.

Wang et al., "From Promise to Practice: Realizing High-performance Decentralized
Training", ICLR 2025, https://arxiv.org/abs/2410.11998. We read its abstract, and take
the rule from the authors' package Decent-DP.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax


class AccumAdamState(NamedTuple):
    """State of `accum_adamw`."""

    count: jax.Array  # shape=(), dtype=int32: steps so far
    total: optax.Updates  # of the gradients of this window
    adam: optax.OptState  # after the mean gradients of the finished windows


def accum_adamw(
    learning_rate: optax.ScalarOrSchedule,
    *,
    window: int,
    weight_decay: float = 1e-4,
    **options: Any,
) -> optax.GradientTransformation:
    """Constructs AdamW whose moments remember only the means of windows of steps.

    Each step is the one that Adam would take next with the present gradient.
    """
    adam = optax.scale_by_adam(**options)

    def init(params: optax.Params) -> AccumAdamState:
        zeros = optax.tree.zeros_like(params)
        return AccumAdamState(jnp.zeros([], jnp.int32), zeros, adam.init(params))

    def update(updates: Any, state: Any, params: Any = None) -> Any:
        step, _ = adam.update(updates, state.adam)
        count, total = state.count + 1, optax.tree.add(state.total, updates)
        _, finished = adam.update(optax.tree.scale(1 / window, total), state.adam)
        at_end = optax.tree.zeros_like(total), finished
        kept = optax.tree.where(count % window == 0, at_end, (total, state.adam))
        return step, AccumAdamState(count, *kept)

    return optax.chain(
        optax.GradientTransformation(init, update),
        optax.add_decayed_weights(weight_decay),
        optax.scale_by_learning_rate(learning_rate),
    )
