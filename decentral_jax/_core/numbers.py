"""Dtypes and counters that keep numbers accurate, and equal on all workers."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.core import Tracer

from decentral_jax._core.varying import barrier

PyTree = Any  # a pytree of arrays

# Largest step count that `advance` returns; it fits into int32.
LARGEST_COUNT = 2**31 - 2


def widened(dtype: jnp.dtype) -> jnp.dtype:
    """Returns the accumulation dtype: float32 for half precision, else `dtype`."""
    return jnp.dtype(jnp.float32) if dtype.itemsize < 4 else dtype


def wide(x: jax.typing.ArrayLike) -> jax.Array:
    """Casts an array to its accumulation dtype, at least float32."""
    x = jnp.asarray(x)
    return x.astype(widened(x.dtype))


def widest(tree: PyTree) -> jnp.dtype:
    """Returns the widest real accumulation dtype of all leaves, at least float32."""
    dtypes = [jnp.finfo(jnp.result_type(x)).dtype for x in jax.tree.leaves(tree)]
    # Not `jnp.promote_types`, which strict promotion forbids.
    return max([jnp.dtype(jnp.float32), *dtypes], key=lambda dtype: dtype.itemsize)


def is_narrow(tree: PyTree) -> bool:
    """Returns whether any leaf has a dtype narrower than float32."""
    dtypes = [jnp.result_type(x) for x in jax.tree.leaves(tree)]
    return any(widened(dtype) != dtype for dtype in dtypes)


def wide_zeros(x: jax.typing.ArrayLike) -> jax.Array:
    """Returns zeros of an array's shape, in its accumulation dtype, and split like it.

    Unlike those of `jnp.zeros_like`, they do not vary inside a `shard_map`, so that
    `lax.pcast`, which refuses arrays that do, can mark a whole new state.
    """
    if isinstance(x, jax.ShapeDtypeStruct | jax.Array) and not isinstance(x, Tracer):
        return jnp.zeros_like(x, widened(jnp.result_type(x.dtype)))
    x = jnp.asarray(x)
    sharding = jax.typeof(x).sharding
    split = sharding if any(sharding.spec) else None  # along Explicit axes
    return jnp.zeros(x.shape, widened(x.dtype), out_sharding=split)


def rows_of_zeros(count: int, x: jax.Array) -> jax.Array:
    """Returns room for some copies of an array, each of which is split like it."""
    return jnp.broadcast_to(wide_zeros(x).astype(x.dtype), (count, *x.shape))


def with_zeros_for_shapes(tree: PyTree) -> PyTree:
    """Replaces each `jax.ShapeDtypeStruct` by zeros, as the `init` of optax does."""

    def is_shape(x):
        return isinstance(x, jax.ShapeDtypeStruct)

    if not any(map(is_shape, jax.tree.leaves(tree))):
        return tree
    return jax.tree.map(lambda x: jnp.zeros_like(x) if is_shape(x) else x, tree)


@jax.custom_jvp
def safe_sqrt(x: jax.Array) -> jax.Array:
    """Returns the square root, whose derivative at 0 is 0 instead of infinite."""
    return jnp.sqrt(x)


@safe_sqrt.defjvp
def _safe_sqrt_jvp(primals: tuple, tangents: tuple) -> tuple[jax.Array, jax.Array]:
    root = safe_sqrt(*primals)
    slope = jnp.where(root == 0, 0, 0.5 / jnp.where(root == 0, 1, root))
    return root, slope * tangents[0]


def wide_copy(x: jax.typing.ArrayLike) -> jax.Array:
    """Returns a copy of an array, in its accumulation dtype."""
    return copy_beside(wide(x))


def copy_beside(x: jax.typing.ArrayLike) -> jax.Array:
    """Returns a copy of an array, in the same kind of memory."""
    x = jnp.asarray(x)
    copy = jnp.copy(x)
    if isinstance(copy, Tracer) or copy.sharding.memory_kind == x.sharding.memory_kind:
        return copy
    return jax.device_put(copy, x.sharding)  # JAX 0.10 has moved it from the host.


def starting_copy(copy: PyTree, params: PyTree, count: jax.typing.ArrayLike) -> PyTree:
    """Returns a state's copy of the parameters, taken again if `count` is 0.

    A program may load other weights between `init` and the first step. Entries that
    still round to the parameters keep their further digits.
    """
    is_first = jnp.asarray(count) == 0

    def take(z, p):
        dtype = jnp.result_type(p)
        is_taken = is_first
        if dtype != z.dtype:
            is_taken &= rounded_like(z, p).astype(dtype) != p
        return lax.select(is_taken, jnp.asarray(p, z.dtype), z)

    return jax.tree.map(take, copy, params)


def fitted(value: float | jax.Array, x: jax.Array) -> float | jax.Array:
    """Returns a hyperparameter for use with `x`, without changing the dtype of `x`.

    `optax.inject_hyperparams` makes it an array with a dtype of its own.
    """
    return value.astype(x.dtype) if isinstance(value, jax.Array) else value


def power_of_two_near(size: jax.Array) -> jax.Array:
    """Returns a divisor for numbers of about this size, so that their squares fit.

    Division by a power of two does not round. The result and its reciprocal are normal
    numbers, even if `size` is 0, infinite, or NaN.
    """
    info = jnp.finfo(size.dtype)
    size = jnp.maximum(jnp.fmin(size, 1 / float(info.tiny)), float(info.tiny))
    # The result is a staircase, but JAX would differentiate it as the identity.
    return lax.reduce_precision(lax.stop_gradient(size), info.nexp, mantissa_bits=0)


def saturated(x: jax.Array, dtype: jax.typing.DTypeLike) -> jax.Array:
    """Casts real numbers; finite ones stay finite, and so does what is left of `x`."""
    return _in_range(x, dtype).astype(dtype)


def _in_range(x: jax.Array, dtype: jax.typing.DTypeLike) -> jax.Array:
    """Limits finite numbers to the range of another dtype."""
    largest = float(jnp.finfo(dtype).max)
    # The ranges of bfloat16 and float32 differ by less than a percent.
    if largest > 0.99 * float(jnp.finfo(x.dtype).max):
        return x
    # In bfloat16, the largest float16 would round up to a number beyond its range.
    x = wide(x)
    return jnp.where(jnp.isinf(x), x, jnp.clip(x, -largest, largest))


def sendable(tree: PyTree, like: PyTree) -> PyTree:
    """Performs `cast_like` as `saturated` does, if the sender keeps the error."""
    tree = jax.tree.map(lambda x, y: _in_range(x, jnp.result_type(y)), tree, like)
    return cast_like(tree, like)


def cast_like(tree: PyTree, like: PyTree) -> PyTree:
    """Casts a tree to the dtypes of another tree, with one rounding for every use.

    Without the optimization barrier, XLA may skip the rounding for one use of a value
    and not for another. The values that a worker subtracts from its own state would
    then differ from the values that the other workers receive.
    """
    dtypes = [jnp.result_type(x) for x in jax.tree.leaves(like)]
    leaves, structure = jax.tree.flatten(tree)
    if [x.dtype for x in leaves] == dtypes:
        return tree
    leaves = [x.astype(dtype) for x, dtype in zip(leaves, dtypes, strict=True)]
    return structure.unflatten(barrier(leaves))


def rounded_like(x: jax.Array, like: jax.typing.ArrayLike) -> jax.Array:
    """Rounds an array to the precision of another one, but keeps its dtype.

    XLA would remove a bare pair of casts on a GPU. Unlike a barrier between them, this
    is elementwise, so XLA rounds only the entries that are read.
    """
    dtype = jnp.result_type(like)
    if dtype == x.dtype:
        return x
    if dtype == jnp.bfloat16 and x.dtype == jnp.float32:
        info = jnp.finfo(dtype)
        return lax.reduce_precision(x, info.nexp, info.nmant)
    # Other dtypes have subnormal numbers that count.
    return cast_like(x, like).astype(x.dtype)


def with_dtypes_of(new: PyTree, old: PyTree) -> PyTree:
    """Casts a new state to the dtypes of the old one, as loops and branches require."""

    def cast(new, old):
        dtype = jnp.result_type(old)
        return new if jnp.result_type(new) == dtype else jnp.asarray(new, dtype)

    return jax.tree.map(cast, new, old)


def sent_dtypes(tree: PyTree, wire_dtype: jax.typing.DTypeLike) -> PyTree:
    """Returns the dtype in which each array of a tree is sent.

    It is `wire_dtype` for wider real floating-point arrays, and their own for others.
    """
    wire = jnp.dtype(wire_dtype)

    def sent(x):
        own = jnp.result_type(x)
        wider = jnp.issubdtype(own, jnp.floating) and own.itemsize > wire.itemsize
        return wire if wider else own

    return jax.tree.map(sent, tree)


def weighted(x: jax.Array, weight: jax.Array) -> jax.Array:
    """Returns `x` times a scalar weight, in the dtype of `x`; 0 if the weight is 0."""
    # `where` instead of a product alone: 0 times inf or NaN would be NaN.
    y = wide(x) * weight.astype(widened(x.dtype))
    return jnp.where(weight != 0, y, jnp.zeros_like(y)).astype(x.dtype)


def weighted_model(params: PyTree, weight: jax.typing.ArrayLike) -> PyTree:
    """Returns a worker's part of a weighted mean; frozen integers stay as they are."""
    weight = jnp.asarray(weight)

    def part(x):
        is_frozen = not jnp.issubdtype(jnp.result_type(x), jnp.inexact)
        return x if is_frozen else weighted(x, weight)

    return jax.tree.map(part, params)


class Covered(NamedTuple):
    """Stands for a leaf of the parameters in a state, and holds nothing.

    A state without arrays like the parameters shows with it which leaves the optimizer
    updates, if `optax.partition` or `optax.masked` passes only some of them.
    """


def is_placeholder(params: PyTree) -> bool:
    """Returns whether `optax.tree_map_params` calls `init`, with a placeholder.

    What `init` returns shows it which fields of a state are like the parameters.
    """
    kind = type(params)
    return kind.__name__ == "_ParamsPlaceholder" and kind.__module__.startswith("optax")


def advance(count: jax.typing.ArrayLike, period: int = 1) -> jax.Array:
    """Returns the next step number, without overflowing int32.

    At the end of int32 the count jumps back by a multiple of `period`, to about the
    middle. Anything that happens every `period` steps therefore continues on schedule,
    and anything that happens only at the beginning does not happen again, such as the
    decay of a learning rate.
    """
    # A longer period continues until int32 ends, after weeks of steps of a millisecond.
    period = period if period <= LARGEST_COUNT // 2 else 1
    last = LARGEST_COUNT // period * period
    back = last // 2 // period * period
    count = jnp.asarray(count, jnp.int32)
    return jnp.where(count < last, count, count - back) + 1
