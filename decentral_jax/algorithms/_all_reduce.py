"""Plain data parallelism, the baseline of all other algorithms."""

import jax
import optax

from decentral_jax import transforms
from decentral_jax._collectives.axis import AxisName
from decentral_jax.transforms._base._local_optimizer import (
    Optimizer,
    OptimizerLike,
    local_optimizer,
)


def all_reduce_sgd(
    optimizer: OptimizerLike,
    *,
    wire_dtype: jax.typing.DTypeLike | None = None,
    axis_name: AxisName = "workers",
) -> Optimizer:
    r"""Synchronous data-parallel training: averages gradients by all-reduce.

    All workers step along their mean gradient
    (:math:`x \leftarrow x - \gamma \frac1n \sum_i g_i`). Here, :math:`x` is the shared
    model, :math:`\gamma` is the learning rate, :math:`n` is the number of workers, and
    :math:`g_i` is the gradient of worker :math:`i`. See `dj.average_gradients`.

    Args:
      optimizer: An optax optimizer, or a learning rate or schedule for plain SGD.
      wire_dtype: Dtype to which messages are rounded, such as "bfloat16". "int4"
        sends 7.3 times fewer bytes than float32, and makes up for its rounding errors
        in later steps; so does "int8".
      axis_name: Name of the worker axis.

    Example:
      >>> import decentral_jax as dj, optax
      >>> tx = dj.all_reduce_sgd(optax.adam(1e-3))
      >>> four_bits = dj.all_reduce_sgd(optax.adam(1e-3), wire_dtype="int4")
    """
    averaging = transforms.average_gradients(wire_dtype=wire_dtype, axis_name=axis_name)
    return optax.chain(
        averaging, local_optimizer(optimizer, axis_name, alike=True, alone=True)
    )
