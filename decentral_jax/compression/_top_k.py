"""Top-k sparsification, which sends the entries of largest magnitude."""

import dataclasses
import functools
import math
import operator

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import PyTree, wide
from decentral_jax.compression._base import (
    Codec,
    Like,
    check_numbered,
    check_ratio,
    magnitude_order,
    numbered,
    put,
    share,
)


@dataclasses.dataclass(frozen=True)
class TopK(Codec):
    """A compressor that sends only the entries of largest magnitude.

    To create one, call `dj.compression.top_k`.
    """

    ratio: float | None
    k: int | None
    whole_model: bool

    def compress(self, key: jax.Array, x: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Returns two vectors: the largest-magnitude entries, and their positions."""
        check_numbered(x.shape, self.whole_model)
        k = self.k if self.k is not None else share(x.size, self.ratio)
        if not x.size:
            k = 0
        if k > x.size:
            raise ValueError(
                f"k={k} must be at most the leaf's size, got a leaf of shape {x.shape} "
                f"with {x.size} entries: pass a smaller k, a ratio, or "
                "whole_model=True."
            )
        flat = jnp.asarray(x).reshape(-1)
        positions = _largest(jnp.abs(flat), k)
        return flat[positions], positions

    def decompress(self, key: jax.Array, payload: PyTree, like: Like) -> jax.Array:
        """Returns an array with each sent value at its position, and 0 elsewhere."""
        values, positions = payload
        zeros = jnp.zeros(math.prod(like.shape), like.dtype)
        return put(zeros, positions, values).reshape(like.shape)

    def _own(self, payload: PyTree, x: jax.Array) -> jax.Array:
        """Masks the other entries; XLA fuses this with the code that uses it."""
        if not x.size:
            return x
        values, positions = payload
        order, kept = magnitude_order(x), magnitude_order(values)
        least = kept.min()
        last = jnp.where(kept == least, positions, 0).max()
        found = (order > least) | (order == least) & (numbered(x.shape) <= last)
        return jnp.where(found, x, jnp.zeros_like(x))

    def _sum_shape(self, like: Like) -> tuple[int, ...]:
        """Returns the shape of a vector: on TPU, another one takes a copy for each."""
        return (math.prod(like.shape),)

    def _add(self, total: jax.Array, payload: PyTree, like: Like) -> jax.Array:
        """Adds the kept entries in place."""
        values, positions = payload
        return total.at[positions].add(
            values.astype(total.dtype), indices_are_sorted=True, unique_indices=True
        )


def _largest(x: jax.Array, k: int) -> jax.Array:
    """Returns the increasing positions of the `k` largest entries of a vector.

    The first ones are preferred if there are ties, and NaN is the largest number.
    """
    length = math.isqrt(x.size // max(k, 1))

    def by_rank(x):
        return jnp.sort(lax.top_k(x, k)[1]).astype(jnp.int32)

    def by_runs(x):
        # Integers in the order of the numbers, none of which is negative.
        order = lax.bitcast_convert_type(wide(x), jnp.int32)
        # The runs with the k largest maxima have all entries to keep.
        order = jnp.pad(order, (0, -x.size % length), constant_values=-1)
        runs = order.reshape(-1, length)
        chosen = _select(runs.max(1), k)
        found = lax.optimization_barrier(_select(runs[chosen].reshape(-1), k))
        return chosen[found // length] * length + found % length

    if length < 4 or x.dtype.itemsize > 4:
        return by_rank(x)
    # On CPUs, `top_k` is a single thread that moves candidates through a heap.
    return lax.platform_dependent(x, cpu=by_runs, default=by_rank)


def _select(x: jax.Array, k: int) -> jax.Array:
    """Does the same as `_largest` for integers, in many passes over few entries."""
    x = lax.optimization_barrier(x)
    parts = jnp.pad(x, (0, -x.size % 8), constant_values=-1).reshape(8, -1)

    # Find the smallest number to keep, from its highest bit to its lowest.
    def add_bit(i, least):
        larger = least | (1 << (30 - i))
        counts = functools.reduce(operator.add, (parts >= larger).astype(jnp.int32))
        return jnp.where(jnp.sum(lax.optimization_barrier(counts)) >= k, larger, least)

    # Made from `x` for the type of the carry; see `_mean_of_gathered`.
    least = lax.fori_loop(0, 31, add_bit, jnp.zeros_like(x, shape=()))

    # Mark the entries to keep as bits of words, and only the first ones of ties.
    rows = jnp.pad(x, (0, -x.size % 32), constant_values=-1).reshape(-1, 32)
    bits = jnp.uint32(1) << jnp.arange(32, dtype=jnp.uint32)
    larger, equal = (
        lax.optimization_barrier(jnp.where(found, bits, 0).sum(1, dtype=jnp.uint32))
        for found in (rows > least, rows == least)
    )
    ties = _ends(equal)
    rest = k - _count(larger).sum(dtype=jnp.int32) - ties + _count(equal)
    first = (jnp.uint32(1) << _bit(equal, rest).astype(jnp.uint32)) - 1
    kept = larger | jnp.where(rest < _count(equal), equal & first, equal)

    # Entry i lies in the first word up to which more than i entries are kept.
    rank, ends = lax.iota(jnp.int32, k), _ends(kept)
    starts = jnp.zeros_like(rank).at[ends].add(1, mode="drop", indices_are_sorted=True)
    word = jnp.cumsum(starts, dtype=jnp.int32)
    chosen = kept[word]
    return 32 * word + _bit(chosen, rank - ends[word] + _count(chosen))


def _count(words: jax.Array) -> jax.Array:
    """Returns the number of ones in each word."""
    return lax.population_count(words).astype(jnp.int32)


def _ends(words: jax.Array) -> jax.Array:
    """Returns the number of ones up to the end of each word."""
    return jnp.cumsum(_count(words), dtype=jnp.int32)


def _bit(words: jax.Array, rank: jax.Array) -> jax.Array:
    """Returns the place in each word of the one that has `rank` ones below it."""
    place = jnp.zeros_like(rank)
    for width in (16, 8, 4, 2, 1):
        below = _count(words >> place.astype(jnp.uint32) & ((1 << width) - 1))
        place, rank = (
            jnp.where(rank >= below, place + width, place),
            jnp.where(rank >= below, rank - below, rank),
        )
    return place


def top_k(
    ratio: float | None = None, *, k: int | None = None, whole_model: bool = False
) -> TopK:
    r"""Constructs a `Codec` that sends the entries of largest magnitude.

    A worker sends the values of these entries, and their positions as int32. Finding
    the largest entries of a large leaf is slow. The codec `top_one` is usually faster,
    but may send other entries than the largest ones.

    Args:
      ratio: The factor :math:`r \ge 1` by which to reduce the number of entries. If a
        leaf has :math:`N` entries, the codec keeps :math:`\lceil N / r \rceil` of them.
      k: Number of entries to keep from each leaf. A nonempty leaf with fewer than `k`
        entries causes a `ValueError`. Pass exactly one of `ratio` and `k`.
      whole_model: Whether to treat all leaves together as one leaf, to which `ratio` or
        `k` then applies. With True, all leaves must have the same dtype.

    References:
      Aji & Heafield, "Sparse Communication for Distributed Gradient Descent", EMNLP
      2017.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> codec, key = dj.compression.top_k(k=2), jax.random.key(0)
      >>> x = jnp.array([1.0, -4.0, 0.5, 2.0])
      >>> codec.decompress(key, codec.compress(key, x), x)
      Array([ 0., -4.,  0.,  2.], dtype=float32)
    """
    if (ratio is None) == (k is None):
        raise ValueError(
            f"pass exactly one of ratio and k, got ratio={ratio} and k={k}."
        )
    if k is not None:
        k = check_int("k", k, minimum=1)
    return TopK(None if ratio is None else check_ratio(ratio), k, bool(whole_model))
