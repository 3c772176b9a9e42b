"""Small leaves of a tree, joined to share one message."""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._collectives.binding import BoundAxis
from decentral_jax._collectives.devices import are_split, on_cpu, workers_per_device
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.varying import grouped, varying_axes

# Leaves of at least this many bytes are sent alone: packing such a leaf costs a copy,
# and saves only a negligible number of messages. An all-reduce consists of several
# messages, so packing pays off for larger leaves; benchmarks/speed/rivals.py
# measures it.
BUCKET_BYTES = 1 << 20
ALL_REDUCE_BUCKET_BYTES = 2 << 20

# To save operations only, leaves are joined from this number on, if they have fewer
# bytes: the copies of larger ones would take longer than the operations.
MANY, SMALL_BYTES = 16, 1 << 14
BLOCK = 64


def copied_below(most: float = math.inf) -> float:
    """Returns the bytes of a worker's leaf from which on a copy of it does not pay.

    A device copies the leaves of all its workers. In gossip, XLA also copies a joined
    array once more for each neighbor, whereas it reads a single leaf in its place.
    """
    return min(most, BUCKET_BYTES / workers_per_device())


def packed(
    tree: PyTree, axis: BoundAxis | None, alone_from: float
) -> tuple[list[jax.Array], Callable[[Sequence[jax.Array]], PyTree]]:
    """Packs the leaves of a tree into fewer arrays.

    Leaves of at least `alone_from` bytes are not packed. On one device, where nothing
    is sent, only many small ones are. An axis of None packs the same leaves on any
    number of devices. The second result unpacks arrays of these shapes, which may have
    additional leading axes, into a tree.
    """
    leaves, structure = jax.tree.flatten(tree)
    leaves = [*map(jnp.asarray, leaves)] if axis is None else axis.varying(leaves)
    if axis is not None and axis.num_devices == 1:
        alone_from = copied_below(SMALL_BYTES) if len(leaves) >= MANY else 0
    if are_split():
        alone_from = 0
    arrays, split = joined(leaves, alone_from)
    return arrays, lambda arrays: structure.unflatten(split(arrays))


def packed_for_gossip(
    tree: PyTree, like: PyTree, axis: BoundAxis
) -> tuple[PyTree, PyTree, Callable[[PyTree], PyTree]]:
    """Performs `packed` for leaves that are sent in the dtypes of the tree `like`.

    It returns arrays, the dtype in which each is sent, and how to unpack such arrays.
    A `like` of None stands for the tree itself.
    """
    leaves, structure = jax.tree.flatten(tree)
    by_dtype: dict[Any, dict[int, jax.Array]] = {}
    for i, x in enumerate(leaves if like is None else structure.flatten_up_to(like)):
        by_dtype.setdefault(jnp.result_type(x), {})[i] = leaves[i]
    packs = {k: packed(group, axis, copied_below()) for k, group in by_dtype.items()}

    def unpack(lists: list[list[jax.Array]]) -> PyTree:
        by_number = {}
        for arrays, (_, split) in zip(lists, packs.values(), strict=True):
            by_number |= split(arrays)
        return structure.unflatten(by_number[i] for i in range(len(leaves)))

    dtypes = [[dtype] * len(arrays) for dtype, (arrays, _) in packs.items()]
    return [arrays for arrays, _ in packs.values()], dtypes, unpack


def joined(
    leaves: list[jax.Array], alone_from: float
) -> tuple[list[jax.Array], Callable[[Sequence[jax.Array]], list[jax.Array]]]:
    """Joins arrays of fewer than `alone_from` bytes into one vector per type.

    The second result splits arrays of these shapes again; see `packed`.
    """
    are_alone = [x.size * x.dtype.itemsize >= alone_from for x in leaves]
    return joined_except(leaves, are_alone)


def joined_except(
    leaves: list[jax.Array], are_alone: Sequence[bool]
) -> tuple[list[jax.Array], Callable[[Sequence[jax.Array]], list[jax.Array]]]:
    """Performs `joined` with a flag for each array that stays alone."""
    members = grouped([(x.dtype, varying_axes(x)) for x in leaves], are_alone)

    # A bucket of one leaf keeps its shape; others become one vector.
    arrays = [
        leaves[bucket[0]]
        if len(bucket) == 1
        else concatenated([leaves[i].ravel() for i in bucket])
        for bucket in members
    ]

    def split(arrays):
        out = list(leaves)
        for array, bucket in zip(arrays, members, strict=True):
            if len(bucket) == 1:
                out[bucket[0]] = array
                continue
            parts = parts_of(array, [leaves[i].size for i in bucket], array.ndim - 1)
            for i, part in zip(bucket, parts, strict=True):
                out[i] = part.reshape(array.shape[:-1] + leaves[i].shape)
        return out

    return arrays, split


def concatenated(arrays: list[jax.Array]) -> jax.Array:
    """Concatenates arrays along the first axis.

    XLA on CPU takes seconds to compile the concatenation of a thousand arrays. If they
    are small, concatenate blocks of them, and behind a barrier the blocks.
    """
    small = sum(x.nbytes for x in arrays) < len(arrays) * SMALL_BYTES
    if len(arrays) > 2 * BLOCK and small:
        starts = range(0, len(arrays), BLOCK)
        blocks = [jnp.concatenate(arrays[i : i + BLOCK]) for i in starts]
        arrays = lax.optimization_barrier(blocks)
    return jnp.concatenate(arrays)


def parts_of(x: jax.Array, sizes: Sequence[int], axis: int) -> list[jax.Array]:
    """Performs `lax.split`, in such a way that parts of one size share their kernels.

    XLA on CPU would fuse a given place into every operation that reads the part, and
    compile all of these again for each place. So each part looks up its place, behind a
    barrier. That takes one operation, also under `vmap`.
    """
    are_few = len(sizes) < MANY and (len(set(sizes)) == len(sizes) or not on_cpu())
    if are_few or sum(sizes) >= 2**31:  # beyond which places of 32 bits would wrap
        return list(lax.split(x, sizes, axis))
    # NumPy's arrays would become arguments of the `shard_map` around this, which takes
    # a time to compile that grows with the square of their number.
    places = itertools.accumulate(sizes[:-1], initial=0)
    starts = [lax.full((1,), place, jnp.uint32) for place in places]
    x, starts = lax.optimization_barrier((x, starts))
    numbers = lax.GatherDimensionNumbers(tuple(range(x.ndim)), (), (axis,))

    def part(start: jax.Array, size: int) -> jax.Array:
        shape = (*x.shape[:axis], size, *x.shape[axis + 1 :])
        return lax.gather(x, start, numbers, shape, mode="promise_in_bounds")

    return list(map(part, starts, sizes))


def mapped_packed(
    fn: Callable[[jax.Array], jax.Array],
    tree: PyTree,
    axis: BoundAxis,
    alone_from: float = BUCKET_BYTES,
) -> PyTree:
    """Applies a function that treats all entries alike, and may add leading axes."""
    arrays, unpack = packed(tree, axis, alone_from)
    return unpack([fn(array) for array in arrays])
