"""Asynchronous algorithms."""

from collections.abc import Callable

import jax
import optax

from decentral_jax import transforms
from decentral_jax._exchange.axis import AxisName
from decentral_jax.traces import Trace
from decentral_jax.transforms._local_optimizer import Optimizer

__all__ = ["apam"]


def apam(
    learning_rate: optax.ScalarOrSchedule,
    trace: Trace,
    *,
    b1: float | jax.Array = 0.9,
    b2: float | jax.Array = 0.999,
    eps: float | jax.Array = 1e-8,
    weight_decay: float | jax.Array | None = None,
    projection: Callable[[optax.Params], optax.Params] | None = None,
    axis_name: AxisName = "workers",
) -> Optimizer:
    r"""APAM: AMSGrad on a master whose workers send stale gradients.

    The master applies one worker's gradient at a time, computed at an older model. See
    `dj.asynchronous`, which runs any optimizer in this way, and `dj.amsgrad`.

    Args:
      learning_rate: :math:`\gamma`, a number or a schedule.
      trace: Whose gradient arrives when; from `dj.traces`, or from a run of
        `dj.engine.run`.
      b1: Decay rate of the mean of the gradients.
      b2: Decay rate of the mean of their squares.
      eps: A small number that is added to the denominator.
      weight_decay: The multiple of the parameters to add to each gradient, if any.
      projection: Maps parameters to the nearest feasible ones, for limits on each
        parameter by itself.
      axis_name: Name of the worker axis.

    References:
      Xu et al., "Parallel and distributed asynchronous adaptive stochastic gradient
      methods", Math. Prog. Comp. 2023, Algorithm 1.

    Example:
      >>> import decentral_jax as dj
      >>> trace = dj.traces.from_speeds([1.0, 1.0, 3.0], num_ticks=1000)
      >>> tx = dj.apam(1e-3, trace)
    """
    inner = transforms.amsgrad(
        learning_rate,
        b1=b1,
        b2=b2,
        eps=eps,
        weight_decay=weight_decay,
        projection=projection,
    )
    return transforms.asynchronous(inner, trace, axis_name=axis_name)
