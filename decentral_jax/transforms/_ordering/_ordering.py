"""The order of the training examples, kept in the optimizer state.

This module has what all methods share; `_grab` and `_d_grab` balance gradients.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.explicit import for_any_axes
from decentral_jax._collectives.inner import on_all_parts, sharing_axes
from decentral_jax._core.checks import (
    check_axis_name,
    check_int,
    check_nobody_missing,
    check_trees,
    require_params,
)
from decentral_jax._core.nnx import values
from decentral_jax._core.numbers import PyTree, is_placeholder
from decentral_jax._core.states import NO_PARAMETERS
from decentral_jax._core.varying import barrier
from decentral_jax.transforms._base._checked import states_in
from decentral_jax.transforms._base._worker_shares import weighted_gradients
from decentral_jax.transforms._ordering._balancing import Leaves, Split


class OrderingState(NamedTuple):
    """State of the transformations that order examples, such as `d_grab`."""

    epoch: jax.typing.ArrayLike  # shape=(), dtype=int32: number of finished epochs
    # shape=(), dtype=int32: number of examples that this worker has seen in this epoch
    position: jax.typing.ArrayLike
    # An int32 vector with the indices of this worker's examples, in the order in which
    # this epoch visits them.
    order: jax.Array
    # An int32 vector in which transformations such as `dj.grab` build the order of the
    # next epoch, step by step.
    following: jax.Array
    # Internal data for choosing the next epoch's order. Its structure depends on the
    # transformation. For example, `dj.grab` keeps its sums of gradients here. With
    # `dj.random_reshuffling`, this field is `()`.
    balance: PyTree

    schedules = ("epoch",)  # Other workers begin the same epoch again.

    def next_examples(self, batch_size: int) -> jax.Array:
        """Returns a vector with the indices of the next `batch_size` examples."""
        if jnp.ndim(self.position):
            raise ValueError(
                "opt_state must be the state of one worker, got that of all workers: "
                "call next_examples inside the function of one worker."
            )
        n = self.order.shape[0]
        # The last batch of an epoch wraps around to the epoch's first examples.
        return self.order[(self.position + jnp.arange(batch_size, dtype=jnp.int32)) % n]


def next_examples(opt_state: optax.OptState, batch_size: int) -> jax.Array:
    """Returns the indices of the examples whose gradients this worker computes next.

    Your optimizer must contain a transformation that chooses the order of the training
    examples: `dj.grab`, `dj.pair_balance`, `dj.d_grab`, `dj.kernel_halving`, or
    `dj.random_reshuffling`. This function reads the indices from the state of that
    transformation in `opt_state`, even if the transformation is part of an
    `optax.chain`.

    If `batch_size` does not divide the number of examples, the last batch of an epoch
    is padded with the epoch's first examples. The batch's mean gradient includes these
    repeated examples, but they are ignored when the next epoch's order is built.

    Raises:
      ValueError: If `opt_state` does not hold exactly one transformation that orders
        examples, or if `batch_size` is below 1.
      ValueError: If `opt_state` holds the states of all workers instead of one worker's
        state.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp, optax
      >>> tx = optax.chain(dj.pair_balance(num_examples=6), optax.sgd(0.1))
      >>> dj.next_examples(tx.init(jnp.zeros(3)), batch_size=2)
      Array([0, 1], dtype=int32)
    """
    batch_size = check_int("batch_size", batch_size, minimum=1)
    return ordering_state(opt_state).next_examples(batch_size)


def ordering_state(opt_state: optax.OptState) -> OrderingState:
    """Returns the part of an optimizer's state that has the order."""
    found = states_in(values(opt_state), OrderingState)
    if len(found) != 1:
        raise ValueError(
            "opt_state must hold exactly one ordering transformation, got "
            f"{len(found)}: chain one such as dj.d_grab(...) first."
        )
    return found[0]


class Step(NamedTuple):
    """A step of B examples, as input for an ordering method."""

    epoch: jax.Array  # shape=(): number of finished epochs, equal on all workers
    # shape=(): position of the first example in the epoch, equal on all workers
    position: jax.Array
    order: jax.Array  # shape=[N]: this epoch's order
    gradients: Leaves  # leaves [B, ...]
    axis: WorkerAxis
    split: Split  # over this worker's devices, which must find one order


def ordering(
    name: str,
    num_examples: int,
    start: Callable[[Leaves], PyTree],
    place: Callable[[Step, jax.Array, Any], tuple[jax.Array, PyTree]],
    turn: Callable[[jax.Array, jax.Array, Any], tuple[jax.Array, PyTree]],
    axis_name: AxisName,
    for_all: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Constructs an ordering transformation from the functions of a method.

    `start` returns the running sums for the leaves of the parameters. `place` takes a
    step, the next epoch's order so far, and the sums, and returns the new order and
    sums. So does `turn` at the end of an epoch, with the number of the next one.
    `for_all` passes on the mean over all workers, of whom none may be missing.
    """
    n = check_int("num_examples", num_examples, minimum=2)
    check_axis_name(axis_name)

    def init_fn(params):
        params = require_params(params, name)
        check_trees("params", params)
        # No two entries share a buffer, so that the state can be donated.
        epoch, position = jnp.zeros([], jnp.int32), jnp.zeros([], jnp.int32)
        order = jnp.arange(n, dtype=jnp.int32)
        if is_placeholder(params):
            sums = _without_lists(start([jnp.zeros(1)]))
        else:
            sums = start(jax.tree.leaves(params))
        return OrderingState(epoch, position, order, jnp.copy(order), sums)

    def update_fn(updates, state, params=None, *, worker_weight=None, **extra_args):
        axis = WorkerAxis.bind(axis_name)
        batch = check_examples(updates, params, name)
        if for_all:
            check_nobody_missing(extra_args, name)
            updates = weighted_gradients(updates, worker_weight, axis_name)
        leaves, structure = jax.tree.flatten(updates)
        if jax.tree.leaves(state.balance):
            # Dense layers return transposed gradients. Rearrange them once: otherwise
            # XLA does so for the mean and for the balance, and needs more memory.
            rows = barrier([x.reshape(batch, -1) for x in leaves])
            leaves = [x.reshape(y.shape) for x, y in zip(rows, leaves, strict=True)]
        # Let the method place this step's examples in the next epoch's order.
        position = axis.unvmap(state.position)
        epoch = axis.unvmap(state.epoch)
        shared_over = sharing_axes(name, updates)
        split = Split(axis.model_axes(updates, state.order), shared_over)
        step = Step(epoch, position, state.order, leaves, axis, split)
        following, sums = place(step, state.following, state.balance)
        # Inf or NaN would remain in the sums until the end of the epoch.
        sums = jax.tree.map(_new_if_finite, sums, state.balance)

        def finish(order, following, sums):
            following, sums = turn(epoch + 1, following, sums)
            return following, following, sums

        def go_on(order, following, sums):
            return order, following, sums

        # At the end of the epoch, switch to the next order, and update the sums.
        done = position + batch >= n
        order, following, sums = axis.uniform_cond(
            done, finish, go_on, state.order, following, sums
        )
        position = jnp.where(done, 0, position + batch).astype(jnp.int32)
        epoch = epoch + done.astype(jnp.int32)
        state = OrderingState(epoch, position, order, following, sums)
        mean = structure.unflatten([leaf.mean(0) for leaf in leaves])
        return axis.mean(mean) if for_all else mean, state

    return for_any_axes(init_fn, update_fn)


def _without_lists(sums: PyTree) -> PyTree:
    """Replaces the lists that have one array for each leaf of the parameters."""
    return jax.tree.map(
        lambda _: NO_PARAMETERS, sums, is_leaf=lambda x: isinstance(x, list) and bool(x)
    )


def _new_if_finite(new: jax.Array, old: jax.Array) -> jax.Array:
    """Returns the new sum if it is finite, and otherwise the old one."""
    if not jnp.issubdtype(new.dtype, jnp.inexact):
        return new
    return jnp.where(on_all_parts(jnp.isfinite(new).all()), new, old)


def check_examples(updates: PyTree, params: PyTree, name: str) -> int:
    """Checks the gradients, and returns the size of their leading axis."""
    leaves, params = jax.tree.leaves(updates), jax.tree.leaves(params)
    check_trees("updates", leaves)
    sizes = {leaf.shape[:1] for leaf in leaves}
    each = [leaf.shape[1:] for leaf in leaves]
    others = params and each != [jnp.shape(x) for x in params]
    if len(sizes) > 1 or sizes == {()} or others:
        raise ValueError(
            f"updates of {name} must have one leading axis of examples in common, got "
            f"shapes {[leaf.shape for leaf in leaves]}: pass the gradients of single "
            "examples, such as jax.vmap(jax.grad(loss), (None, 0))."
        )
    return sizes.pop()[0]


def random_reshuffling(
    num_examples: int, *, seed: int = 0, axis_name: AxisName = "workers"
) -> optax.GradientTransformationExtraArgs:
    """Orders each worker's examples randomly, with a new order in each epoch.

    This method is known as distributed random reshuffling (D-RR). The first epoch
    visits the examples in the order of their indices, so shuffle the data once before
    training. `num_examples` is the number of examples that each worker visits in one
    epoch.

    Place this transformation first in a chain, and get the examples of each step from
    `dj.next_examples`. `update` takes one gradient per example, stacked along a leading
    axis, and returns their mean. It does not average over workers.

    Example:
      >>> import decentral_jax as dj, optax
      >>> tx = optax.chain(dj.random_reshuffling(num_examples=6), optax.sgd(0.1))
    """
    seed = check_int("seed", seed, minimum=0)

    def shuffle(epoch, following, sums):
        # A different key for each epoch and each worker.
        key = jax.random.fold_in(jax.random.key(seed), epoch)
        key = jax.random.fold_in(key, WorkerAxis.bind(axis_name).index)
        order = jnp.arange(num_examples, dtype=jnp.int32)
        return jax.random.permutation(key, order), sums

    return ordering(
        "random_reshuffling",
        num_examples,
        start=lambda leaves: (),
        place=lambda step, following, sums: (following, sums),
        turn=shuffle,
        axis_name=axis_name,
    )
