"""The consensus distance: how far the workers' models are from their mean."""

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.explicit import keeps_splits
from decentral_jax._collectives.mixing import average
from decentral_jax._collectives.model_axes import counted_once, model_sum
from decentral_jax._core.checks import require_params
from decentral_jax._core.numbers import safe_sqrt, wide


@keeps_splits
def consensus_distance(
    params: optax.Params, axis_name: AxisName = "workers"
) -> jax.Array:
    r"""Returns the root mean square distance of the workers' models from their mean.

    .. math:: \Xi = \Bigl(\frac1n \sum_i \|x_i - \bar x\|^2\Bigr)^{1/2}

    In this formula, the vector :math:`x_i` holds all entries of worker :math:`i`'s
    `params`, and :math:`\bar x` is the mean of these vectors over the :math:`n`
    workers. For the role of this distance in training, see Kong et al., "Consensus
    Control for Decentralized Deep Learning", ICML 2021.

    Args:
      params: This worker's parameters.
      axis_name: Name of the JAX axis that runs over the workers, or a tuple of such
        names. With `dj.Workers`, pass `workers.axis_name`.

    Returns:
      A scalar that is equal on all workers. It is float32, or float64 under
      `jax_enable_x64`.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> jax.vmap(dj.consensus_distance, axis_name="workers")(jnp.array([1.0, 3.0]))
      Array([1., 1.], dtype=float32)
    """
    params = require_params(params, "consensus_distance")
    params = jax.tree.map(wide, params)
    mean = average(params, axis_name)
    dtype = jnp.result_type(float)

    def deviation(x, m):
        return jnp.abs(x.astype(m.dtype) - m).astype(dtype)

    # Sum over the leaves of one worker, then average over the workers.
    deviations = jax.tree.leaves(jax.tree.map(deviation, params, mean))
    axis = WorkerAxis.bind(axis_name)
    axes = axis.model_axes(deviations)
    terms = (jnp.sum(jnp.square(x)) for x in counted_once(deviations, axes))
    total = model_sum(sum(terms, jnp.zeros([], dtype)), axes)
    return safe_sqrt(axis.mean(total))
