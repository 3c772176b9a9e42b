"""Batches from the host, in the order that an optimizer has chosen."""

from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import PyTree
from decentral_jax.data._loader import as_examples
from decentral_jax.transforms._ordering import ordering_state
from decentral_jax.workers._workers import Workers, check_workers


def ordered_batches(
    data: PyTree, workers: Workers, batch_size: int, opt_state: Any
) -> Iterator[tuple[PyTree, PyTree]]:
    """Yields pairs of microbatches in the order of `dj.d_grab`, to the epoch's end.

    A *microbatch* is a fixed group of half a batch, which the order treats as one
    example. Your step computes an ordinary gradient for each of the two, and stacks
    them. So pass twice the steps of an epoch to `dj.d_grab` as `num_examples`.
    :doc:`/papers/d_grab` has a whole program.

    Call this function for each epoch, in all processes, with the present state. After a
    restore, it goes on in the middle of the epoch. The examples are dealt out in their
    given order, so shuffle them once; those after the last full step are never read.

    Args:
      data: Pytree of NumPy arrays `[examples, ...]`, which may be memory-mapped.
      workers: The `dj.Workers` that train.
      batch_size: The even number of examples per worker and step.
      opt_state: The optimizer state of all workers, or their `nnx.Optimizer`.

    Returns:
      An iterator over pairs of trees like `data`. As with `Loader`, their arrays have
      the shape `[workers of this process, batch_size // 2, ...]`.

    Raises:
      ValueError: If the state has no order, or one that does not fit the data.

    Example:
      >>> import decentral_jax as dj, numpy as np
      >>> workers = dj.Workers(1)
      >>> state = workers.replicate(dj.d_grab(4, 1).init(np.zeros(3)))
      >>> next(dj.data.ordered_batches(np.arange(8), workers, 4, state))
      (array([[0, 1]]), array([[2, 3]]))
    """
    data, num_examples = as_examples(data)
    n = check_workers(workers).num_workers
    size, is_odd = divmod(check_int("batch_size", batch_size, minimum=2), 2)
    if is_odd or n * batch_size > num_examples:
        raise ValueError(
            f"batch_size must be even, and at most a worker's {num_examples // n} "
            f"examples, got {batch_size}: each step has two microbatches of one size."
        )
    state = ordering_state(getattr(opt_state, "opt_state", opt_state))
    count = 2 * (num_examples // (n * batch_size))
    if state.order.shape != (*workers.shape, count):
        raise ValueError(
            f"opt_state must order {count} microbatches for each worker, got orders of "
            f"shape {state.order.shape}: pass num_examples={count} to dj.d_grab, and "
            "replicate its state."
        )
    orders, positions = workers.gather((state.order, state.position))
    local = workers.local
    orders = orders.reshape(n, count)[local].astype(np.int64)

    def microbatch(place: int) -> PyTree:
        own = size * orders[..., place, None] + np.arange(size)
        return jax.tree.map(lambda x: x[n * own + local[..., None]], data)

    places = range(positions.flat[0], count, 2)
    return ((microbatch(place), microbatch(place + 1)) for place in places)
