"""Vector balancing: signs that keep a running sum of vectors small.

The vectors are processed in sequence. Each one gets the sign for which its inner
product with the running sum is not positive. They are given as lists of leaves,
`[..., size]`; or as pairs, `[..., 2, size]`, whose differences are the vectors.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from decentral_jax._collectives import devices
from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._collectives.inner import (
    splitting_axes,
    sum_over_parts,
    summing_over,
)
from decentral_jax._collectives.model_axes import counted_once
from decentral_jax._core.numbers import widened
from decentral_jax._core.varying import Axes, varying_along, varying_axes

# Leaves of fewer entries are joined: this saves more time in operations than the copy
# costs. Operations start faster on CPUs. The running sum has leaves of at least `SMALL`
# entries first on all devices, and is stored so.
SMALL = 1 << 18
SMALL_ON_CPUS = 1 << 14
# The products of more vectors with each other take longer than another all-reduce.
MOST_AT_ONCE = 256

Leaves = list[jax.Array]


class Split(NamedTuple):
    """How the devices of one worker hold its leaves."""

    model_axes: Axes  # of a user's `shard_map`
    # In `dj.sharded`, for each leaf: the axes along which devices have equal copies.
    shared_over: list[tuple[str, ...]]


def size_and_dtype(leaves: Leaves) -> tuple[int, jnp.dtype]:
    """Returns size and dtype, at least float32, of a vector of all entries."""
    dtypes = [widened(jnp.result_type(x)) for x in leaves]
    return sum(x.size for x in leaves), functools.reduce(jnp.promote_types, dtypes)


@contextlib.contextmanager
def on_parts(rows: Leaves, split: Split, has_parts: bool) -> Iterator[Leaves]:
    """Yields vectors for which all devices of a worker choose the same signs.

    If `init` has seen a device's parts of the parameters, the running sum `has_parts`,
    too, and the devices add their inner products. Otherwise, they gather the vectors.
    """
    axes = split.model_axes

    # A factor would round the vectors, and so could change a sign.
    def at_first_device(x, names):
        return jnp.where(devices.index(names) == 0, x, 0) if names else x

    def whole(x):
        for name in sorted(axes & varying_axes(x)):
            x = lax.all_gather(x, name, axis=x.ndim - 1, tiled=True, to="invarying")
        return x

    rows = [*map(at_first_device, rows, split.shared_over)]
    with summing_over(axes if has_parts else frozenset()):
        yield counted_once(rows, axes) if has_parts else [*map(whole, rows)]


def _products(xs: Leaves, ys: Leaves) -> jax.Array:
    """Returns the inner products `[a, b]` of vectors `[a, size]` and `[b, size]`."""
    products = functools.partial(jnp.tensordot, axes=(1, 1), precision="highest")
    return sum_over_parts(functools.reduce(jnp.add, map(products, xs, ys)))


def _sign(product: jax.Array, counts: jax.Array) -> jax.Array:
    """Returns 1 if the product with the running sum is not positive, and otherwise -1.

    The result is 0 if `counts` is False. If the exact product is 0, rounding decides. A
    tolerance would not help, because the running sum itself may consist of rounding
    errors. On data with exact ties, such as few different gradients, orders can
    therefore differ between layouts.
    """
    return jnp.where(counts, jnp.where(product <= 0, 1, -1), 0).astype(product.dtype)


def balance(
    rows: Leaves,
    running: jax.Array,
    mask: jax.Array,
    axis: WorkerAxis,
    at: Callable[[jax.Array], tuple[jax.Array, ...]] = lambda i: (i,),
) -> tuple[jax.Array, jax.Array]:
    """Balances vectors in sequence, and returns their signs and the new running sum.

    Vectors that `mask` leaves out get the sign 0. The running sum is in the order of
    `joined`. `at` returns the indices in `rows` of a vector, given its number in the
    sequence.
    """
    running = varying_along(running, varying_axes(rows))
    axes = len(at(jnp.zeros([], jnp.int32)))

    def in_groups(size, small):
        # Join small leaves of all vectors into one: fewer operations per vector.
        parts = [
            rows[run[0]]
            if len(run) == 1
            else jnp.concatenate(
                [_differences(rows[i], axes).astype(running.dtype) for i in run], -1
            )
            for run in _runs(rows, small)
        ]

        # Reads vector i of the sequence as a list of parts.
        def vector(i):
            return [_differences(x[at(i)], 0) for x in parts]

        # Split the running sum in the same way.
        ends = list(itertools.accumulate(x.shape[-1] for x in parts))[:-1]
        signs, sums = _in_groups(vector, mask, jnp.split(running, ends), axis, size)
        return signs, jnp.concatenate(sums)

    # On CPUs, XLA is fast at multiplying two rows with a vector, but neither one row
    # with a vector nor many rows with each other.
    return lax.platform_dependent(
        cpu=functools.partial(in_groups, 2, SMALL_ON_CPUS),
        default=functools.partial(in_groups, 8, SMALL),
    )


def joined(leaves: Leaves, dtype: jnp.dtype) -> jax.Array:
    """Joins leaves `[..., size]` into one array `[..., d]`, large leaves first."""
    return jnp.concatenate([leaves[i].astype(dtype) for i in _order(leaves)], -1)


def _order(leaves: Leaves) -> list[int]:
    """Returns the numbers of the leaves in the order of the running sum."""
    return sorted(range(len(leaves)), key=lambda i: leaves[i].shape[-1] < SMALL)


def _runs(leaves: Leaves, small: int) -> list[list[int]]:
    """Cuts that order into single leaves and runs of leaves with few entries."""
    runs = itertools.groupby(_order(leaves), lambda i: leaves[i].shape[-1] < small)
    cut = ([list(run)] if few else [[i] for i in run] for few, run in runs)
    return list(itertools.chain(*cut))


def _differences(x: jax.Array, axes: int) -> jax.Array:
    """Returns the differences of pairs, which have one more axis, or the vectors."""
    return x if x.ndim == axes + 1 else x[..., 0, :] - x[..., 1, :]


def _in_groups(
    vector: Callable[[jax.Array], Leaves],
    mask: jax.Array,
    running: Leaves,
    axis: WorkerAxis,
    size: int,
) -> tuple[jax.Array, Leaves]:
    """Balances vectors that a function reads by number, in groups of `size`.

    Larger groups need fewer operations that wait for each other.
    """
    # The last group may repeat the last vector, which then does not count.
    counts = jnp.pad(mask, (0, -len(mask) % size))

    def body(i, carry):
        running, signs = carry
        numbers = [size * i + j for j in range(size)]
        vectors = [vector(jnp.minimum(number, len(mask) - 1)) for number in numbers]
        group = [
            jnp.stack(x).astype(r.dtype)
            for *x, r in zip(*vectors, running, strict=True)
        ]
        # Without the barrier, XLA would recompute the vectors for each use.
        group = lax.optimization_barrier(group)
        with_sum = _products(group, [r[None] for r in running])[:, 0]
        with_earlier = _products(group, [x[:-1] for x in group])
        # Each sign follows from the sum that includes the earlier vectors.
        chosen = []
        for j, number in enumerate(numbers):
            product = with_sum[j]
            for sign, earlier in zip(chosen, with_earlier[j], strict=False):
                product += sign * earlier
            chosen.append(_sign(product, counts[number]))
        running = [
            functools.reduce(jnp.add, map(jnp.multiply, chosen, x), r)
            for r, x in zip(running, group, strict=True)
        ]
        return running, lax.dynamic_update_slice(signs, jnp.stack(chosen), (size * i,))

    dtype = functools.reduce(jnp.promote_types, (r.dtype for r in running))
    running = axis.varying(running)
    differing = varying_axes(running) - set(splitting_axes())
    signs = varying_along(jnp.zeros(counts.shape, dtype), differing)
    sums, signs = lax.fori_loop(0, len(counts) // size, body, (running, signs))
    return signs[: len(mask)], sums


# The pairs of all workers are balanced in one sequence: the first pairs of all workers,
# then their second pairs, and so on. Each of the following functions takes this
# worker's pairs, `[P, 2, size]`, what it has of the running sum, and whether each pair
# counts, `[P]`. It returns this worker's signs `[P]`, and its part of the new sum.


def balance_here(
    pairs: Leaves, running: jax.Array, complete: jax.Array, axis: WorkerAxis
) -> tuple[jax.Array, jax.Array]:
    """Balances the pairs of workers on one device; each has a slice of the sum."""
    size = sum(x.shape[-1] for x in pairs)
    sums = axis.gather(running).reshape(-1)[:size]
    signs, sums = _balance_gathered(pairs, sums, complete, axis)
    return signs, _own_slice(sums, running, axis)


def _own_slice(whole: jax.Array, like: jax.Array, axis: WorkerAxis) -> jax.Array:
    """Cuts the whole sum into one slice per worker, and returns this worker's."""
    whole = jnp.pad(whole, (0, axis.size * like.size - whole.size))
    return whole.reshape(axis.size, -1)[axis.index]


def balance_gathered(
    pairs: Leaves,
    running: jax.Array,
    complete: jax.Array,
    axis: WorkerAxis,
    sketch: int | None,
) -> tuple[jax.Array, jax.Array]:
    """Balances gathered differences, or sketches of them, with the whole sum."""
    if sketch is not None:
        # Sketch the gradients instead of their differences, which then never have to be
        # written to memory.
        pairs = [sketched([x.astype(running.dtype) for x in pairs], sketch)]
    vectors = joined([_differences(x, 1) for x in pairs], running.dtype)
    # All workers have the same sum. Those on one device balance the vectors only once.
    return _balance_gathered([vectors], axis.of_device(running)[0], complete, axis)


def _balance_gathered(
    rows: Leaves, running: jax.Array, complete: jax.Array, axis: WorkerAxis
) -> tuple[jax.Array, jax.Array]:
    n = axis.size
    counts = jnp.repeat(axis.unvmap(complete), n)
    signs, running = balance(
        axis.gather(rows), running, counts, axis, at=lambda i: (i % n, i // n)
    )
    return signs.reshape(-1, n)[:, axis.index], running


def sketched(leaves: Leaves, k: int) -> jax.Array:
    r"""Projects vectors randomly to k entries, and preserves inner products on average.

    Each leaf is cut into k pieces, and piece :math:`p` is summed with the random signs
    :math:`a_p, a_{p + 1}, \dots`. With the same signs for all pieces, the errors of
    similar pieces would add up, such as those of a dense layer's gradient.
    """
    parts = []
    for number, x in enumerate(leaves):
        # Pad the leaf, and cut it into k pieces of equal length.
        length = -(-x.shape[-1] // k)
        padding = [(0, 0)] * (x.ndim - 1) + [(0, k * length - x.shape[-1])]
        pieces = jnp.pad(x, padding).reshape(*x.shape[:-1], k, length)
        # The signs depend on the number of the leaf only, so they are equal on all
        # workers and in all steps.
        key = jax.random.fold_in(jax.random.key(0), number)
        signs = jax.random.rademacher(key, (k + length,), x.dtype)
        of_piece = jnp.arange(k)[:, None] + jnp.arange(length)
        parts.append((pieces * signs[of_piece]).sum(-1))
    return functools.reduce(jnp.add, parts)


def balance_apart(
    pairs: Leaves,
    running: jax.Array,
    complete: jax.Array,
    axis: WorkerAxis,
    limits: jax.Array | float = 0.0,
) -> tuple[jax.Array, jax.Array]:
    """Balances the pairs of workers on several devices, with slices of the sum.

    Each device receives one slice of every difference. The devices sum the inner
    products of their slices, and all of them compute the same signs: 1 if the product
    with the running sum is at most its limit. `limits` has the order of the sequence.
    """
    n, count, worker = axis.size, len(complete), axis.index
    # The differences are sent in a dtype that holds all gradients.
    dtype = functools.reduce(jnp.promote_types, (x.dtype for x in pairs))

    # Cut the differences into one slice per device, and exchange them:
    # [num_devices, P, width] -> [n, P, width].
    x = joined([_differences(x, 1) for x in pairs], dtype)
    held, own_part = _slice_of_device(running, x.shape[-1], axis)
    x = jnp.pad(x, ((0, 0), (0, axis.num_devices * held.size - x.shape[-1])))
    sent = jnp.moveaxis(x.reshape(count, axis.num_devices, -1), 1, 0)
    received = axis.to_devices(sent)
    vectors = received.reshape(n * count, -1).astype(running.dtype)
    # Rows are ordered by worker, but vectors are balanced by pair.
    sequence = np.arange(n * count, dtype=np.int32).reshape(n, count).T.reshape(-1)
    counts = jnp.repeat(axis.unvmap(complete), n)
    balance_slices = _at_once if n * count <= MOST_AT_ONCE else _in_blocks
    signs, held = balance_slices(vectors, held, sequence, counts, limits, axis)
    return signs.reshape(count, n)[:, worker], own_part(held)


def _slice_of_device(
    running: jax.Array, size: int, axis: WorkerAxis
) -> tuple[jax.Array, Callable[[jax.Array], jax.Array]]:
    """Returns a device's slice of the sum, and how a worker gets its part of one."""
    held = axis.of_device(running).reshape(-1)
    length = -(-size // axis.num_devices)  # of a slice without the workers' padding
    if held.size <= 1.5 * length:
        number = axis.index % axis.num_virtual
        return held, lambda held: held.reshape(axis.num_virtual, -1)[number]

    # Few entries for so many workers: over a third of their slices is padding.
    # Cut the sum anew, or the vectors would grow with the workers, too.
    whole = axis.gather(running).reshape(-1)[: axis.num_devices * length]
    device = devices.index(axis.mesh) if axis.mesh else 0
    held = whole.reshape(axis.num_devices, length)[device]
    return held, lambda held: _own_slice(axis.joined(held, (size,)), running, axis)


def _at_once(
    vectors: jax.Array,
    held: jax.Array,
    sequence: np.ndarray,
    counts: jax.Array,
    limits: jax.Array | float,
    axis: WorkerAxis,
) -> tuple[jax.Array, jax.Array]:
    """Balances slices of vectors with one all-reduce, in a `sequence` of their rows.

    Returns the signs in that sequence, and this device's slice of the new sum.
    """
    # Inner products of all k vectors with each other and with the running sum,
    # [k, k + 1], summed over the slices of all devices.
    parts = [_products([vectors], [others]) for others in (vectors, held[None])]
    products = axis.device_total(jnp.concatenate(parts, 1))
    # Reordering the small matrix of products is cheaper than reordering the vectors.
    gram = products[sequence][:, sequence]
    start = products[sequence, -1] - limits

    # Signs that are not known yet are 0, so the product with row k sums over j < k.
    def body(k, signs):
        product = jnp.dot(signs, gram[k], precision="highest")
        return signs.at[k].set(_sign(start[k] + product, counts[k]))

    signs = lax.fori_loop(0, len(sequence), body, jnp.zeros_like(start))
    by_row = signs[np.argsort(sequence)]
    return signs, held + jnp.matmul(by_row, vectors, precision="highest")


def _in_blocks(
    vectors: jax.Array,
    held: jax.Array,
    sequence: np.ndarray,
    counts: jax.Array,
    limits: jax.Array | float,
    axis: WorkerAxis,
) -> tuple[jax.Array, jax.Array]:
    """Performs `_at_once` for one block of the sequence after another."""
    num_blocks = -(-len(sequence) // MOST_AT_ONCE)
    size = -(-len(sequence) // num_blocks)

    # The last block may repeat the first vector, which then does not count.
    def blocks(x):
        x = jnp.broadcast_to(x, counts.shape)
        return jnp.pad(x, (0, -len(x) % size)).reshape(-1, size)

    def block(held, of_block):
        rows, counts, limits = of_block
        in_order = np.arange(size, dtype=np.int32)
        signs, held = _at_once(vectors[rows], held, in_order, counts, limits, axis)
        return held, signs

    limits = jnp.asarray(limits, held.dtype)
    held = varying_along(held, varying_axes(vectors))
    held, signs = lax.scan(block, held, [*map(blocks, (sequence, counts, limits))])
    return signs.reshape(-1)[: len(sequence)], held
