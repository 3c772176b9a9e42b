"""Gradient estimates with less noise, from two gradients per batch."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import check_interval, check_trees
from decentral_jax._core.numbers import advance, wide, wide_copy, wide_zeros
from decentral_jax.transforms._checked import checked, states_in

__all__ = ["StormState", "storm"]


class StormState(NamedTuple):
    """State of `storm`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: steps so far
    params: optax.Params  # like params, at least float32: x_{t-1}
    estimate: optax.Updates  # like params, at least float32: v_{t-1}
    started: jax.typing.ArrayLike  # shape=(), dtype=bool: whether there is an estimate

    schedules = ("count",)  # continues if the number of workers changes


def storm(weight: optax.ScalarOrSchedule) -> optax.GradientTransformationExtraArgs:
    r"""Replaces the gradient by an estimate that becomes less noisy from step to step.

    The estimate follows the true gradient by differences between two gradients of the
    same batch, whose noise mostly cancels:

    .. math::
       v_t = g_t(x_t) + (1 - \beta_t) \bigl( v_{t-1} - g_t(x_{t-1}) \bigr),
       \qquad v_0 = g_0(x_0),

    where :math:`g_t(x)` is the gradient of the batch of step :math:`t` at :math:`x`,
    and `weight` is :math:`\beta`, in [0, 1], or a schedule.

    In a chain before `dj.dsgt`, it is GT-HSGD. If :math:`\beta_t` is 1 every :math:`q`
    steps, in which the gradient is that of all of a worker's examples, and otherwise 0,
    it is GT-SARAH. Before `dj.beer`, it is MoTEF-VR.

    The `update` computes a second gradient with its keyword argument `grad_fn`, a
    function from parameters to the gradient of the same batch as the updates. It
    therefore needs all parameters: place it outside of `dj.sharded` and `optax.masked`.
    It sends nothing, and keeps two copies of the parameters, at least float32.

    Raises:
      TypeError: If `update` gets no `grad_fn`.
      ValueError: If `weight` is out of range, or if parameters are masked.

    References:
      Cutkosky & Orabona, "Momentum-Based Variance Reduction in Non-Convex SGD", NeurIPS
      2019, Algorithm 1; Xin, Khan & Kar, "A Hybrid Variance-Reduced Method for
      Decentralized Stochastic Non-Convex Optimization", ICML 2021, Algorithm 1
      (GT-HSGD), and "Fast Decentralized Nonconvex Finite-Sum Optimization with
      Recursive Variance Reduction", SIAM J. Optim. 2022, Algorithm 1 (GT-SARAH).

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp, optax
      >>> tx = optax.chain(dj.storm(0.1), dj.dsgt(0.1, dj.topology.ring(8)))
      >>> def step(params, opt_state, batch):
      ...     grad_fn = jax.grad(lambda params: jnp.mean((batch @ params - 1) ** 2))
      ...     grads = grad_fn(params)
      ...     return tx.update(grads, opt_state, params, grad_fn=grad_fn)
    """
    if not callable(weight):
        weight = check_interval("weight", weight, 0.0, 1.0)

    def init_fn(params):
        count, started = jnp.zeros([], jnp.int32), jnp.zeros([], bool)
        before, estimate = (jax.tree.map(f, params) for f in (wide_copy, wide_zeros))
        return StormState(count, before, estimate, started)

    def update_fn(updates, state, params, *, grad_fn=None, **extra_args):
        if states_in(params, optax.MaskedNode):
            raise ValueError(
                "storm must see all parameters, which grad_fn needs: place it outside "
                "of optax.masked and optax.partition."
            )
        if not callable(grad_fn):
            raise TypeError(
                f"storm needs grad_fn in update, got {grad_fn!r}: pass the function "
                "from parameters to the gradient of this batch."
            )
        before = grad_fn(optax.tree.cast_like(state.params, params))
        check_trees("the result of grad_fn", before, state.params)
        beta = weight(state.count) if callable(weight) else weight

        def corrected(gradient, estimate, before):
            # The first estimate is the gradient.
            share = jnp.where(state.started, 1 - jnp.asarray(beta, estimate.dtype), 0)
            # `where` instead of a product alone: 0 times NaN would stay NaN forever.
            change = jnp.where(share == 0, 0, share * (estimate - wide(before)))
            return wide(gradient) + change

        estimate = jax.tree.map(corrected, updates, state.estimate, before)
        seen, count = jax.tree.map(wide_copy, params), advance(state.count)
        state = StormState(count, seen, estimate, jnp.ones([], bool))
        return optax.tree.cast_like(estimate, updates), state

    return checked("storm", init_fn, update_fn, like="params", sends=False)
