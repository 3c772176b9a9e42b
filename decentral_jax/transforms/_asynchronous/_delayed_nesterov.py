"""Delayed Nesterov momentum: the outer optimizer of asynchronous DiLoCo."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import check_interval, check_learning_rate, check_period
from decentral_jax._core.numbers import advance, fitted, wide, wide_zeros


class DelayedNesterovState(NamedTuple):
    """State of `delayed_nesterov`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    # Momentum m. Shaped like the parameters, in at least float32.
    momentum: optax.Updates
    # Sum of the gradients since the momentum was last updated. Shaped like the
    # parameters, in at least float32.
    total: optax.Updates


def delayed_nesterov(
    learning_rate: optax.ScalarOrSchedule,
    period: int,
    *,
    momentum: float | jax.Array = 0.9,
) -> optax.GradientTransformationExtraArgs:
    r"""Constructs SGD whose momentum is updated only once every `period` gradients.

    This optimizer is meant for the master of asynchronous training: pass it to
    `dj.asynchronous` or `dj.engine.run`. It applies each gradient :math:`g_k` as it
    arrives, but the momentum :math:`m` only once every :math:`N` = `period` gradients:

    .. math::
       m &\leftarrow \beta m + \frac{1}{N} \sum_{j=k-N+1}^{k} g_j
       \qquad\text{if } N \text{ divides } k, \\
       x &\leftarrow x - \gamma \Bigl(\frac{g_k}{N} +
       \begin{cases} \beta m & \text{if } N \text{ divides } k \\
       0 & \text{otherwise} \end{cases}\Bigr), \qquad k = 1, 2, \dots

    Here :math:`\gamma` is the learning rate, and :math:`\beta` is the argument
    `momentum`. A natural choice for :math:`N` is the number of workers. With
    :math:`N = 1`, the optimizer equals
    `optax.sgd(learning_rate, momentum, nesterov=True)`.

    The state holds the momentum and a sum of gradients.

    References:
      Liu et al., "Asynchronous Local-SGD Training for Language Modeling", 2024,
      Algorithm 3, with that algorithm's parameter :math:`c` set to 0.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> tx = dj.delayed_nesterov(1.0, period=2, momentum=0.5)
      >>> updates, state = tx.update(jnp.ones(1), tx.init(jnp.zeros(1)))
      >>> updates, tx.update(jnp.ones(1), state)[0]
      (Array([-0.5], dtype=float32), Array([-1.], dtype=float32))
    """
    check_learning_rate(learning_rate)
    period = check_period(period)
    beta = check_interval("momentum", momentum, 0.0, 1.0, closed="left")

    def init_fn(params):
        zeros = [jax.tree.map(wide_zeros, params) for _ in range(2)]
        return DelayedNesterovState(jnp.zeros([], jnp.int32), *zeros)

    def update_fn(updates, state, params=None, **extra_args):
        count = advance(state.count, period)
        ends = count % period == 0

        def changed(m, s):
            return jnp.where(ends, fitted(beta, m) * m + s / period, m)

        def direction(g, m):
            step = wide(g) / period + jnp.where(ends, fitted(beta, m) * m, 0)
            return step.astype(jnp.result_type(g))

        total = jax.tree.map(lambda s, g: s + wide(g), state.total, updates)
        mean = jax.tree.map(changed, state.momentum, total)
        total = jax.tree.map(lambda s: jnp.where(ends, 0, s), total)
        updates = jax.tree.map(direction, updates, mean)
        return updates, DelayedNesterovState(count, mean, total)

    return optax.chain(
        optax.GradientTransformationExtraArgs(init_fn, update_fn),
        optax.scale_by_learning_rate(learning_rate),
    )
