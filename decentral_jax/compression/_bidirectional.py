"""Bidirectional compression: compressing both the updates and their mean."""

import dataclasses
import functools
import math
from collections.abc import Callable, Hashable, Sequence
from typing import ClassVar

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._collectives.devices import are_split, on_cpu, on_tpu
from decentral_jax._collectives.inner import groups_that_may_join
from decentral_jax._collectives.packing import joined_except
from decentral_jax._collectives.stacking import stacked_by_kind
from decentral_jax._core.checks import check_bool
from decentral_jax._core.numbers import PyTree, power_of_two_near, wide, widened
from decentral_jax._core.varying import barrier, grouped, varying_axes
from decentral_jax.compression._base import Codec, Exchange, Leaves, Like, check_codec
from decentral_jax.compression._blocks import BlockQuantize
from decentral_jax.compression._cosine import CosineTopK
from decentral_jax.compression._planes import eighths, pack, unpack
from decentral_jax.compression._side_by_side import SideBySide
from decentral_jax.compression._top_k import TopK

# Leaves of which a worker would get fewer bytes are joined: a part of a few entries
# would be sent with a scale or positions of its own.
MIN_PART_BYTES = 4 * 4096
# With `balance`, the joined leaves get scales of their own if one of them is at least
# this many times smaller than the largest one.
IMBALANCE = 8
# A balanced leaf is shrunk if compression makes it so many times larger.
LARGEST_EXCESS = 1.25
# From rows of so many bytes on, a CPU compresses one after another, which then share
# their temporary arrays.
ROW_BY_ROW_FROM = 1 << 18
# With longer blocks, the padding of arrays side by side could outgrow them.
LONGEST_PADDED_BLOCK = 4096


@dataclasses.dataclass(frozen=True)
class Bidirectional:
    """The compressor that the function `bidirectional` constructs.

    Each worker cuts its update into one part per worker. Worker `k` receives part `k`,
    compressed, from all other workers. It then sends the compressed mean of that part
    to all of them. `Bidirectional` is not a `Codec`, because it must communicate to
    compress. Algorithms that require a codec, such as `dj.choco_sgd`, do not accept it.
    """

    codec: Codec
    back: Codec
    balance: bool = dataclasses.field(default=True, kw_only=True)

    _gets_stacks: ClassVar[bool] = False

    def init(self, leaves: list[jax.Array]) -> tuple[()]:
        """Returns `()`, because this compressor keeps no state between steps."""
        return ()

    def average(
        self, key: jax.Array, leaves: Leaves, memory: PyTree, exchange: Exchange
    ) -> tuple[Leaves, Leaves, PyTree]:
        """Approximates the mean of the leaves over all workers, in two exchanges.

        Each worker cuts its leaves into one part per worker, and sends part `k`,
        compressed, to worker `k`. Worker `k` averages the parts that it receives with
        its own part `k`. It then sends the compressed mean to all others. See
        `Compressor.average` for the arguments and the results.
        """
        # One leaf of each stack.
        singles = [*map(_first, leaves)] if self._gets_stacks else leaves
        groups = [list(range(len(leaves)))]
        if _joins_any(singles, exchange.size):
            groups = groups_that_may_join("dj.compression.bidirectional", leaves)
        own, means = list(leaves), list(leaves)
        for group in groups:
            members = [leaves[i] for i in group]
            stack, unstack = list, list
            if not self._gets_stacks:
                stack, unstack = stacked_by_kind(_kinds(members, exchange.size))
            results = self._average_stacks(key, stack(members), exchange)
            for i, sent, mean in zip(group, *map(unstack, results), strict=True):
                own[i] = sent
                means[i] = mean
        return own, means, memory

    def _average_stacks(
        self, key: jax.Array, stacks: Leaves, exchange: Exchange
    ) -> tuple[Leaves, Leaves]:
        """Returns what this worker has sent, and the mean, for stacks that may join."""
        small = _SmallLeaves(stacks, exchange.size)
        if not small.are_joined:
            return self._average_parts(key, stacks, lambda _: (), exchange)[:2]
        if self.balance:
            stacks, restore = _balanced(stacks, small, self.codec, exchange)
            report = functools.partial(_sent_sizes, small)
            return restore(*self._average_parts(key, stacks, report, exchange))
        flags, with_zeros = _nonzero_flags(stacks, small)
        own, means, flags = self._average_parts(key, stacks, lambda _: flags, exchange)
        return with_zeros(own, flags), with_zeros(means, flags)

    def _average_parts(
        self,
        key: jax.Array,
        stacks: Leaves,
        report: Callable[[Leaves], PyTree],
        exchange: Exchange,
    ) -> tuple[Leaves, Leaves, PyTree]:
        """Performs the two exchanges.

        The second one also gathers the `report` of what a worker sent in the first.
        """
        n, me = exchange.size, exchange.index
        are_large = [not is_small(_first(x), n) for x in stacks]
        arrays, split = joined_except(stacks, are_large)
        # Of each array, worker i is responsible for row i.
        rows, joints, restore = self._in_rows(arrays, n)
        codecs = [joint or self.codec for joint in joints]
        backs = [joint or self.back for joint in joints]
        keys = self.codec.keys(key, len(rows), exchange)
        back_keys = self.back.keys(jax.random.fold_in(key, n), len(rows), exchange)

        def decoded(codecs, payloads):
            """Decompresses payloads of n rows for each array."""

            def of_array(codec, key, payload, x):
                key = key if codec.linear else None
                return jax.vmap(lambda p: codec.decompress(key, p, x[0]))(payload)

            return [*map(of_array, codecs, back_keys, payloads, rows)]

        # Selected elementwise, because XLA does not fuse an update at an index.
        mine = jnp.arange(n, dtype=me.dtype)[:, None] == me

        def own_row(x):
            # For rows beyond 2**31 entries, x[me] would ask for an index of 64 bits.
            return lax.dynamic_index_in_dim(x, me, keepdims=False)

        def with_own_row(payloads):
            """Decompresses payloads; this worker's own row is not compressed."""
            pairs = zip(decoded(codecs, payloads), rows, strict=True)
            return [jnp.where(mine, own_row(x), y) for y, x in pairs]

        def stacks_of(rows):
            return split(restore(rows))

        # Send each row to the worker that is responsible for it.
        payloads = [
            _each_row(codec.compress, jax.random.split(k, n), x)
            for codec, k, x in zip(codecs, keys, rows, strict=True)
        ]
        sent, arrived = map(with_own_row, (payloads, exchange.all_to_all(payloads)))
        # Send the means of this worker's rows to all, and receive those of the others.
        averages = [wide(x).mean(0) for x in arrived]
        payloads = [
            back.compress(k, y.astype(x.dtype))
            for back, k, y, x in zip(backs, back_keys, averages, rows, strict=True)
        ]
        payloads, reports = exchange.gather((payloads, report(stacks_of(sent))))
        means = decoded(backs, payloads)
        # What the second compression removes is still to be sent by this worker, whose
        # share in the mean is 1 / n.
        errors = barrier(
            [n * (wide(own_row(x)) - y) for x, y in zip(means, averages, strict=True)]
        )
        own = [
            wide(x) + jnp.where(mine, error, jnp.zeros_like(error))
            for x, error in zip(sent, errors, strict=True)
        ]

        return stacks_of(own), stacks_of(means), reports

    def _count_pieces(self, x: jax.Array, num_workers: int) -> int:
        """Returns how many equal pieces of an array must not share a block."""
        return 1

    def _in_rows(
        self, arrays: Leaves, num_workers: int
    ) -> tuple[Leaves, list[SideBySide | None], Callable[[Leaves], Leaves]]:
        """Returns arrays `[n, length]`, and a function that restores the given ones.

        Between them, it returns the codec of each one that holds several pieces.
        """
        codec = self.codec
        cut = [
            _cut(x, self._count_pieces(x, num_workers), num_workers, codec)
            for x in arrays
        ]
        may_join = (
            type(codec) is BlockQuantize
            and codec == self.back
            and codec.block <= LONGEST_PADDED_BLOCK
            and not (on_tpu() or are_split())
        )
        kinds = [(x.dtype, varying_axes(x)) for x in cut]
        groups = grouped(kinds, are_alone=[not (may_join and x.size) for x in cut])
        rows, joints = [], []
        for group in groups:
            if sum(cut[i].shape[1] for i in group) == 1:
                joints.append(None)
                rows.append(cut[group[0]].squeeze(1))
                continue
            assert isinstance(codec, BlockQuantize)
            # Padding at the very end takes no kernels of its own.
            group.sort(key=lambda i: cut[i].shape[2] % codec.block > 0)
            members = [cut[i] for i in group]
            joints.append(SideBySide.of(codec, members))
            rows.append(joints[-1].join(members))

        def restore(rows: Leaves) -> Leaves:
            by_number = {}
            for x, joint, group in zip(rows, joints, groups, strict=True):
                shapes = [cut[i].shape[1:] for i in group]
                members = joint.cut(x, shapes) if joint else [x[:, None]]
                by_number.update(zip(group, members, strict=True))
            return [_whole(by_number[i], x) for i, x in enumerate(arrays)]

        return rows, joints, restore


class BidirectionalOfStacks(Bidirectional):
    """Takes leaves that are stacked along a leading axis, and returns such stacks.

    Both codecs are one `BlockQuantize`. No two of the larger leaves share a block.
    """

    _gets_stacks = True

    def _count_pieces(self, x: jax.Array, num_workers: int) -> int:
        assert isinstance(self.codec, BlockQuantize)
        leaf = _first(x)
        fills_blocks = leaf.size % (num_workers * self.codec.block) == 0
        return 1 if fills_blocks or is_small(leaf, num_workers) else len(x)


def is_small(leaf: Like, num_workers: int) -> bool:
    """Returns whether a leaf is joined with others."""
    return math.prod(leaf.shape) * leaf.dtype.itemsize < num_workers * MIN_PART_BYTES


def _first(stack: jax.Array) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(stack.shape[1:], stack.dtype)


def _kinds(leaves: Leaves, num_workers: int) -> list[Hashable]:
    """Returns the type of each small leaf, and the number of each other one."""
    return [
        (x.shape, x.dtype, varying_axes(x)) if is_small(x, num_workers) else i
        for i, x in enumerate(leaves)
    ]


def _joins_any(leaves: Sequence[Like], num_workers: int) -> bool:
    """Returns whether two small leaves have the same dtype."""
    dtypes = [x.dtype for x in leaves if is_small(x, num_workers)]
    return len(set(dtypes)) < len(dtypes)


def _each_row(fn: Callable[..., PyTree], keys: jax.Array, rows: jax.Array) -> PyTree:
    """Returns `jax.vmap(fn)(keys, rows)`."""
    if on_cpu() and not are_split() and rows.nbytes >= len(rows) * ROW_BY_ROW_FROM:
        return lax.map(lambda pair: fn(*pair), (keys, rows))
    return jax.vmap(fn)(keys, rows)


def _filler(codec: Codec, dtype: jnp.dtype) -> float:
    """Returns the number for entries whose results nobody reads.

    It is 0, unless zeros would cost the other entries of their block a level.
    """
    if not (isinstance(codec, BlockQuantize) and codec.keep_zeros):
        return 0.0
    # CPUs and TPUs flush the subnormal numbers of float32 to 0; GPUs keep them.
    smallest = float(jnp.finfo(dtype).smallest_subnormal)
    return max(smallest, float(jnp.finfo(widened(dtype)).tiny))


def _cut(x: jax.Array, pieces: int, count: int, codec: Codec) -> jax.Array:
    """Returns `[count, pieces, length]`: each piece in rows, padded at the end."""
    size = x.size // pieces
    padding = (0, 0), (0, -size % count)
    filler = _filler(codec, x.dtype)
    flat = jnp.pad(x.reshape(pieces, size), padding, constant_values=filler)
    return flat.reshape(pieces, count, -(-size // count)).swapaxes(0, 1)


def _whole(rows: jax.Array, like: jax.Array) -> jax.Array:
    """Undoes `_cut`."""
    count, pieces, length = rows.shape
    flat = rows.swapaxes(0, 1).reshape(pieces, count * length)
    return flat[:, : like.size // pieces].reshape(like.shape)


class _SmallLeaves:
    """The stacks whose leaves are joined, and vectors with one number per leaf."""

    def __init__(self, stacks: Leaves, num_workers: int):
        leaves = [*map(_first, stacks)]
        self._numbers = [i for i, x in enumerate(leaves) if is_small(x, num_workers)]
        self._counts = [len(stacks[i]) for i in self._numbers]
        is_stacked = max(self._counts, default=0) > 1
        self.are_joined = is_stacked or _joins_any(leaves, num_workers)

    def measure(self, reduce: Callable[..., jax.Array], stacks: Leaves) -> jax.Array:
        """Returns a vector; `reduce` takes the entries `[leaves, size]` of a stack."""
        return jnp.concatenate([reduce(_flat(stacks[i])) for i in self._numbers])

    def change(
        self, function: Callable[..., jax.Array], stacks: Leaves, vector: jax.Array
    ) -> Leaves:
        """Applies a function to the entries of each small leaf, and its number."""
        changed = list(stacks)
        for i, part in zip(self._numbers, lax.split(vector, self._counts), strict=True):
            entries = function(_flat(stacks[i]), part[:, None])
            changed[i] = entries.reshape(stacks[i].shape)
        return changed


def _flat(stack: jax.Array) -> jax.Array:
    return stack.reshape(len(stack), math.prod(stack.shape[1:]))


def _mean_magnitude(entries: jax.Array) -> jax.Array:
    return jnp.sum(jnp.abs(entries), 1, jnp.float32) / max(entries.shape[1], 1)


def _sent_sizes(small: _SmallLeaves, sent: Leaves) -> jax.Array:
    return small.measure(_mean_magnitude, sent).astype(jnp.bfloat16)


def _balanced(
    stacks: Leaves, small: _SmallLeaves, codec: Codec, exchange: Exchange
) -> tuple[Leaves, Callable[[Leaves, Leaves, jax.Array], tuple[Leaves, Leaves]]]:
    """Divides small leaves by powers of two, so that none is far below the others.

    All workers use the same divisors. The second result undoes the division, in what
    a worker has sent and in the mean. It also takes all workers' `_sent_sizes`.
    """

    # Not the largest magnitude: residuals have outliers of thirty times the usual one.
    def mean_nonzero(x):
        count = jnp.sum(x != 0, 1, jnp.float32)
        return jnp.sum(jnp.abs(x), 1, jnp.float32) / jnp.maximum(count, 1)

    sizes = small.measure(mean_nonzero, stacks)
    # Not the largest of the workers' sizes: one of them holds n times the error of the
    # mean, so the errors would raise the scales, and the scales the errors.
    sizes = exchange.gather(sizes.astype(jnp.bfloat16)).astype(jnp.float32).mean(0)
    largest_means = LARGEST_EXCESS * sizes
    sizes = jnp.where(sizes == 0, 0, power_of_two_near(sizes))
    # All leaves or none: one that stayed small would get the errors of enlarged ones.
    is_uneven = ((sizes > 0) & (sizes <= sizes.max() / IMBALANCE)).any()
    scales = jnp.where(is_uneven | (sizes == 0), sizes, sizes.max())

    # A leaf that is 0 on all workers has the scale 0.
    def divide(x, scale):
        divisor = jnp.where(scale == 0, 1, scale).astype(widened(x.dtype))
        quotient = (wide(x) / divisor).astype(x.dtype)
        return jnp.where(scale == 0, _filler(codec, x.dtype), quotient)

    def multiply(x, scale):
        product = (wide(x) * scale.astype(widened(x.dtype))).astype(x.dtype)
        return jnp.where(scale == 0, 0, product)

    # A leaf shares the levels of a block with its neighbors, and may come out larger
    # than it went in. Its residual would then raise its next scale, and so without end.
    # The mean alone does not show that: the errors of the two exchanges may cancel.
    def restore(sent, means, sent_sizes):
        found = small.measure(_mean_magnitude, means)
        found = jnp.maximum(found, sent_sizes.astype(jnp.float32).mean(0))
        is_excess = is_uneven & (scales * found > largest_means) & jnp.isfinite(found)
        shrunk = largest_means / jnp.where(is_excess, found, 1)
        factors = jnp.where(is_excess, shrunk, scales)
        sent = small.change(multiply, sent, factors)
        means = small.change(multiply, means, factors)
        return sent, means

    return small.change(divide, stacks, scales), restore


def _nonzero_flags(
    stacks: Leaves, small: _SmallLeaves
) -> tuple[jax.Array, Callable[[Leaves, PyTree], Leaves]]:
    """Returns one bit per small leaf, packed, which is set unless the leaf is all 0.

    Joined leaves share a scale, so that a frozen one would move with the others. The
    second result takes arrays like the stacks, and the bits of all workers. It sets
    those arrays to 0 whose leaves are 0 on all workers.
    """
    vector = small.measure(lambda x: jnp.any(x != 0, 1).astype(jnp.uint8), stacks)

    def with_zeros(arrays: Leaves, gathered: PyTree) -> Leaves:
        bits = jax.vmap(lambda planes: unpack(planes, vector.shape))(gathered)
        return small.change(
            lambda x, moves: jnp.where(moves, x, 0), arrays, bits.any(0)
        )

    return pack(eighths(vector), 1), with_zeros


def bidirectional(
    codec: Codec, back: Codec | None = None, *, balance: bool = True
) -> Bidirectional:
    r"""Constructs a compressor that shortens the workers' updates, and then their mean.

    Each worker divides its update into :math:`n` parts. Worker :math:`i` compresses its
    part :math:`x_{ik}` with :math:`C`, and sends it to worker :math:`k`. That worker
    compresses the mean with :math:`C'`, and sends it to all others:

    .. math:: \bar x_k = \frac1n \Bigl(x_{kk} + \sum_{i \ne k} C(x_{ik})\Bigr), \qquad
              \text{result: } C'(\bar x_k).

    With large arrays and equal codecs, a worker sends about :math:`2 (n - 1) / n`
    compressed updates, instead of :math:`n - 1` with the codec alone.
    `dj.error_feedback` makes up for the errors of both codecs.

    Leaves smaller than :math:`n` times 16 KiB are joined into one vector per dtype, at
    a common scale, and those of one shape side by side. A small leaf that is zero on
    all workers, such as the update of a frozen parameter, stays zero.

    Args:
      codec: :math:`C`, the `Codec` for the updates, such as `chunked_top_k` or `sign`.
        It must not be linear, as `random_block`, `random_k`, `cast`, `identity`, and
        `nothing` are: an all-reduce averages those directly.
      back: :math:`C'`, the codec for the means. Defaults to `codec`.
      balance: Whether to bring the joined leaves to one scale while they are
        compressed, if one is about eight or more times smaller than another. A leaf's
        scale is the mean magnitude of its nonzero entries, averaged over the workers.
        If the workers' parts or their mean come out over 1.25 times that large, both
        are shrunk to this bound. That takes four bytes per joined leaf, two of them in
        a message before the parts. False saves these, but buries small leaves in the
        errors of large ones.

    Raises:
      ValueError: If `codec` is linear.
      ValueError: If `codec` or `back` is `cosine_top_k`, is `top_k` with `k` in place
        of `ratio`, or has `whole_model=True`.

    References:
      Tang et al., "DoubleSqueeze: Parallel Stochastic Gradient Descent with Double-pass
      Error-Compensated Compression", ICML 2019, Algorithm 1, for compressing twice;
      Tang et al., "1-bit Adam: Communication Efficient Large-Scale Training with Adam's
      Convergence Speed", ICML 2021, for averaging one part on each worker.

    Example:
      >>> import decentral_jax as dj
      >>> compressor = dj.compression.bidirectional(dj.compression.top_k(4))
      >>> tx = dj.error_feedback(compressor)
    """
    back = codec if back is None else back
    check_codec(codec, "codec")
    check_codec(back, "back")
    if codec.linear:
        raise ValueError(
            f"codec={codec!r} needs one exchange, in which an all-reduce adds the "
            "payloads: pass it without bidirectional."
        )
    _check_by_parts("codec", codec)
    _check_by_parts("back", back)
    return Bidirectional(codec, back, balance=check_bool("balance", balance))


def _check_by_parts(name: str, codec: Codec) -> None:
    """Checks that a codec does not need the whole model, or all workers."""
    if codec.whole_model:
        advice = "whole_model=False"
    elif isinstance(codec, TopK) and codec.k is not None:
        advice = "a ratio instead of k, which would be the entries of each part"
    elif isinstance(codec, CosineTopK):
        advice = "another codec, because parts have no rows and columns"
    else:
        return
    raise ValueError(
        f"{name}={codec!r} compresses each part of the model alone: pass {advice}."
    )
