"""Turns a mean over workers into a weighted mean, for the argument `worker_weight`."""

import jax
import jax.numpy as jnp

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._core.checks import check_active, check_weight
from decentral_jax._core.marks import weight_if_active
from decentral_jax._core.numbers import PyTree, weighted, widest


def times_share(
    tree: PyTree, weight: jax.Array, axis_name: AxisName, if_all_zero: float
) -> tuple[PyTree, jax.Array, jax.Array]:
    """Scales a worker's tree, so that the mean of all trees is their weighted mean.

    It also returns the factor, the worker's share, and whether any weight is above 0.
    The share is w_i / mean(w), so that arrays are rounded as without weights.
    """
    weight = weight.astype(widest(tree))
    mean = WorkerAxis.bind(axis_name).mean_of_few(weight)
    share = jnp.where(mean > 0, weight / mean, if_all_zero)
    return jax.tree.map(lambda x: weighted(x, share), tree), share, mean > 0


def weighted_gradients(
    gradients: PyTree,
    worker_weight: jax.typing.ArrayLike | None,
    axis_name: AxisName,
    active: jax.typing.ArrayLike | None = None,
) -> PyTree:
    """Scales a worker's gradients by its share of this step's `worker_weight`.

    This suits an algorithm whose optimizer sees a mean over the workers. A worker's own
    Adam would cancel the factor. Gradients of weight 0 become 0, even if they are NaN.
    The shares take an all-reduce of one number; without a weight, nothing happens.
    A worker that is not `active` has the weight 0.
    """
    if worker_weight is None and active is None:
        return gradients
    weight = check_weight(
        "worker_weight", 1.0 if worker_weight is None else worker_weight
    )
    if active is not None:
        weight = weight_if_active(check_active(active), weight)
    return times_share(gradients, weight, axis_name, if_all_zero=0)[0]
