"""Batches from the host, in the order that an optimizer has chosen."""

import functools
import weakref
from collections.abc import Iterator
from types import FunctionType, MethodType
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from decentral_jax._core.checks import check_int
from decentral_jax._core.nnx import is_optimizer
from decentral_jax._core.numbers import PyTree
from decentral_jax._workers._workers import Workers, check_workers
from decentral_jax.data._examples import (
    as_examples,
    check_equal_in_processes,
    permutation,
)
from decentral_jax.data._reads import note_ordered
from decentral_jax.transforms._ordering._dealing import (
    check_not_replaced,
    present_note,
    seed_to_read,
)
from decentral_jax.transforms._ordering._ordering import ordering_state


def ordered_batches(
    data: PyTree,
    workers: Workers,
    batch_size: int,
    opt_state: Any,
    *,
    seed: int | Literal["auto"] | None = "auto",
    epochs: int | None = None,
) -> Iterator[tuple[PyTree, PyTree]]:
    """Yields pairs of microbatches in the order of `dj.d_grab`.

    A *microbatch* is a fixed group of half a batch, which the order treats as one
    example. Your step computes an ordinary gradient for each of the two, and stacks
    them. So pass twice the steps of an epoch to `dj.d_grab` as `num_examples`.
    :doc:`/papers/d_grab` has a whole program.

    Call this function in all processes, with the same data. With a restored state, it
    goes on in mid-epoch. The few examples that fill no step are never read.
    An epoch's order is known only after the previous one's last step, for which
    `dj.data.prefetch` waits.

    Args:
      data: Pytree of NumPy arrays `[examples, ...]`, which may be memory-mapped.
      workers: The `dj.Workers` that train.
      batch_size: The even number of examples per worker and step.
      opt_state: The optimizer state of all workers, their `nnx.Optimizer`, or a
        function that returns the present state, such as `lambda: opt_state`.
      seed: Seed for dealing the examples out to workers and microbatches. By default,
        it is 0, or that of the run which `Checkpoints` has restored for these workers.
        With None, the examples are dealt out in their given order.
      epochs: Number of epochs of the whole run, which needs an `nnx.Optimizer` that the
        step updates in place, or a function. With None, the iterator ends with the
        present epoch.

    Returns:
      An iterator over pairs of trees like `data`. As with `Loader`, their arrays have
      the shape `[workers of this process, batch_size // 2, ...]`.

    Raises:
      ValueError: If the state has no order, or one that does not fit the data, or if
        the restored run had another seed.
      RuntimeError: If, with `epochs`, an order is needed before the steps that decide
        it have run.

    Example:
      >>> import decentral_jax as dj, numpy as np
      >>> workers = dj.Workers(1)
      >>> state = workers.replicate(dj.d_grab(4, 1).init(np.zeros(3)))
      >>> next(dj.data.ordered_batches(np.arange(8), workers, 4, state, seed=None))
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
    if epochs is not None:
        check_int("epochs", epochs, minimum=1)
    if not (seed is None or (isinstance(seed, str) and seed == "auto")):
        seed = check_int("seed", seed, minimum=0)
    dealt = None  # the examples in the order in which they are dealt out
    count = 2 * (num_examples // (n * batch_size))
    local = workers.local

    def microbatch(numbers: np.ndarray) -> PyTree:
        rows = n * (size * numbers[..., None] + np.arange(size)) + local[..., None]
        return jax.tree.map(lambda x: x[rows if dealt is None else dealt[rows]], data)

    def rest_of_epoch(now: _Progress) -> Iterator[tuple[PyTree, PyTree]]:
        for k in range(now.position, count, 2):
            note_ordered(itself(), ends_epoch=k + 2 >= count)
            yield microbatch(now.orders[..., k]), microbatch(now.orders[..., k + 1])

    def rest_of_run(now: _Progress, epochs: int) -> Iterator[tuple[PyTree, PyTree]]:
        for epoch in range(now.epoch, epochs):
            if epoch > now.epoch:
                now = _progress_of(opt_state, workers, count)
                _check_begins(epoch, now)
            yield from rest_of_epoch(now)

    def from_present_state() -> Iterator[tuple[PyTree, PyTree]]:
        nonlocal dealt
        # A restore may come between this call and the first batch.
        can_change = _is_function(opt_state) or is_optimizer(opt_state)
        now = _progress_of(opt_state, workers, count) if can_change else start
        has_begun = now.epoch + now.position > 0
        if not has_begun:
            check_not_replaced(workers, note)
        run_seed = seed_to_read(workers, seed, has_begun)
        if run_seed is not None:
            remedy = (
                "pass seed=None, with which worker i of n reads i, i + n, and so on"
            )
            check_equal_in_processes(data, num_examples, workers, remedy)
            dealt = permutation(num_examples, run_seed)
        yield from rest_of_epoch(now) if epochs is None else rest_of_run(now, epochs)

    start = _progress_of(opt_state, workers, count)  # A bad state is an error here.
    note = present_note(workers)
    batches = from_present_state()
    itself = weakref.ref(batches)  # A cycle of references would keep the state alive.
    return batches


class _Progress(NamedTuple):
    """Where an optimizer is in its examples."""

    epoch: int
    position: int
    orders: np.ndarray  # shape=[workers of this process, microbatches]


def _is_function(x: object) -> bool:
    return isinstance(x, FunctionType | MethodType | functools.partial)


def _progress_of(opt_state: Any, workers: Workers, count: int) -> _Progress:
    """Reads the present state, which must order `count` microbatches."""
    if _is_function(opt_state):
        opt_state = opt_state()
    state = ordering_state(getattr(opt_state, "opt_state", opt_state))
    if state.order.shape != (*workers.shape, count):
        raise ValueError(
            f"opt_state must order {count} microbatches for each worker, got orders of "
            f"shape {state.order.shape}: pass num_examples={count} to dj.d_grab, and "
            "replicate its state."
        )
    epoch, position, orders = workers.gather((state.epoch, state.position, state.order))
    orders = orders.reshape(-1, count)[workers.local].astype(np.int64)
    return _Progress(int(epoch.flat[0]), int(position.flat[0]), orders)


def _check_begins(epoch: int, now: _Progress) -> None:
    if (now.epoch, now.position) != (epoch, 0):
        raise RuntimeError(
            f"the batches of epoch {epoch} are due, but opt_state is at step "
            f"{now.position // 2} of epoch {now.epoch}: take one step with each batch, "
            "and read ahead only with dj.data.prefetch. If the step returns a new "
            "state, pass a function that returns it, such as lambda: opt_state."
        )
