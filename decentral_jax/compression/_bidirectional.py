"""Bidirectional compression: compressing both the updates and their mean."""

import dataclasses
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from decentral_jax._core.numbers import PyTree, wide
from decentral_jax._exchange.inner import check_may_join
from decentral_jax._exchange.packing import joined, stacked
from decentral_jax.compression._base import Codec, Exchange, Leaves, check_codec
from decentral_jax.compression._cosine import CosineTopK
from decentral_jax.compression._planes import eighths, pack, unpack
from decentral_jax.compression._top_k import TopK

# Leaves of which a worker would get fewer bytes are joined: a part of a few entries
# would be sent with a scale or positions of its own.
MIN_PART_BYTES = 4 * 4096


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
        n, me = exchange.size, exchange.index
        arrays, split = joined(leaves, n * MIN_PART_BYTES)
        flags: PyTree = ()
        with_zeros = None
        if len(arrays) < len(leaves):
            check_may_join("dj.compression.bidirectional")
            flags, with_zeros = _nonzero_flags(leaves, n * MIN_PART_BYTES)
        # Of each array, worker i is responsible for row i.
        rows = [jnp.pad(x.reshape(-1), (0, -x.size % n)).reshape(n, -1) for x in arrays]
        keys = self.codec.keys(key, len(rows), exchange)
        back_keys = self.back.keys(jax.random.fold_in(key, n), len(rows), exchange)

        def decoded(codec, payloads):
            """Decompresses payloads of n rows for each array."""
            known = back_keys if codec.linear else [None] * len(rows)
            return [
                jax.vmap(lambda p, k=k, like=x[0]: codec.decompress(k, p, like))(p)
                for k, p, x in zip(known, payloads, rows, strict=True)
            ]

        # Selected elementwise, because XLA does not fuse an update at an index.
        mine = jnp.arange(n, dtype=me.dtype)[:, None] == me

        def own_row(x):
            # For rows beyond 2**31 entries, x[me] would ask for an index of 64 bits.
            return lax.dynamic_index_in_dim(x, me, keepdims=False)

        def with_own_row(payloads):
            """Decompresses payloads; this worker's own row is not compressed."""
            pairs = zip(decoded(self.codec, payloads), rows, strict=True)
            return [jnp.where(mine, own_row(x), y) for y, x in pairs]

        # Send each row to the worker that is responsible for it.
        payloads = [
            jax.vmap(self.codec.compress)(jax.random.split(k, n), x)
            for k, x in zip(keys, rows, strict=True)
        ]
        sent, arrived = map(with_own_row, (payloads, exchange.all_to_all(payloads)))
        # Send the means of this worker's rows to all, and receive those of the others.
        averages = [wide(x).mean(0) for x in arrived]
        payloads = [
            self.back.compress(k, y.astype(x.dtype))
            for k, y, x in zip(back_keys, averages, rows, strict=True)
        ]
        payloads, flags = exchange.gather((payloads, flags))
        means = decoded(self.back, payloads)
        # What the second compression removes is still to be sent by this worker, whose
        # share in the mean is 1 / n.
        errors = lax.optimization_barrier(
            [n * (wide(own_row(x)) - y) for x, y in zip(means, averages, strict=True)]
        )
        own = [
            wide(x) + jnp.where(mine, error, jnp.zeros_like(error))
            for x, error in zip(sent, errors, strict=True)
        ]

        def leaves_of(rows):
            pairs = zip(rows, arrays, strict=True)
            whole = [y.reshape(-1)[: x.size].reshape(x.shape) for y, x in pairs]
            return with_zeros(split(whole), flags) if with_zeros else split(whole)

        return leaves_of(own), leaves_of(means), memory


def _nonzero_flags(
    leaves: Leaves, joined_below: int
) -> tuple[jax.Array, Callable[[Leaves, PyTree], Leaves]]:
    """Returns one bit per small leaf, packed, which is set unless the leaf is all 0.

    Joined leaves share a scale, so that a frozen one would move with the others. The
    second result takes arrays like the leaves, and the bits of all workers. It sets
    those arrays to 0 whose leaves are 0 on all workers.
    """
    small = [i for i, x in enumerate(leaves) if x.nbytes < joined_below]
    stack, unstack = stacked([leaves[i] for i in small])
    # A stack has one leading axis more than its leaves, and one flag per leaf.
    ranks = [np.ndim(numbers) for numbers in stack(np.arange(len(small)))]
    flags = [
        jnp.any(x != 0, tuple(range(rank, x.ndim)), keepdims=True)
        for x, rank in zip(stack([leaves[i] for i in small]), ranks, strict=True)
    ]
    (vector,), split = joined([x.astype(jnp.uint8) for x in flags], math.inf)

    def with_zeros(arrays: Leaves, gathered: PyTree) -> Leaves:
        bits = jax.vmap(lambda planes: unpack(planes, vector.shape))(gathered)
        pairs = zip(
            split([bits.any(0)]), stack([arrays[i] for i in small]), strict=True
        )
        kept = unstack([jnp.where(moves, x, 0) for moves, x in pairs])
        changed = dict(zip(small, kept, strict=True))
        return [changed.get(i, x) for i, x in enumerate(arrays)]

    return pack(eighths(vector), 1), with_zeros


def bidirectional(codec: Codec, back: Codec | None = None) -> Bidirectional:
    r"""Constructs a compressor that shortens the workers' updates, and then their mean.

    It compresses the workers' updates with `codec`, written :math:`C`, and their mean
    with `back`, written :math:`C'`. A codec is a compressor that can compress an array
    without communicating.

    Each worker divides its update into :math:`n` parts, one for each of the :math:`n`
    workers. Let :math:`x_{ik}` be part :math:`k` of the update of worker :math:`i`.
    Worker :math:`i` compresses this part with :math:`C`, and sends it to worker
    :math:`k`. Worker :math:`k` averages the parts that it receives together with its
    own part :math:`x_{kk}`. It compresses this mean :math:`\bar x_k` with :math:`C'`,
    and sends the result to all other workers:

    .. math:: \bar x_k = \frac1n \Bigl(x_{kk} + \sum_{i \ne k} C(x_{ik})\Bigr), \qquad
              \text{result: } C'(\bar x_k).

    If the two codecs are the same and the update's arrays are large, each worker sends
    about :math:`2 \frac{n-1}{n}` times the size of one compressed update. For
    comparison, in an all-reduce, each worker sends :math:`2 \frac{n-1}{n}` times the
    size of an uncompressed update. If you use a codec such as `sign` without
    `bidirectional`, each worker sends its whole compressed update to each of the
    :math:`n - 1` other workers.

    If you use this compressor in `dj.error_feedback`, later exchanges make up for the
    errors of both codecs, :math:`C` and :math:`C'`.

    Leaves smaller than :math:`n` times 16 KiB are joined into one vector per dtype
    before they are divided into parts. Leaves that share a part are compressed
    together, so large entries in one leaf can increase the error in another. For
    example, the codec `sign` gives every entry of a part the mean magnitude of that
    part, even if its leaves have very different scales. However, a small leaf that is
    zero on all workers, such as the update of a frozen parameter, stays zero.

    Args:
      codec: :math:`C`, the codec for the updates, such as `chunked_top_k` or `sign`.
        Its attribute `linear` must be False, which rules out `random_block`,
        `random_k`, `cast`, `identity`, and `nothing`. Such a linear codec (see `Codec`)
        does not need `bidirectional`, because an all-reduce can average the compressed
        arrays directly.
      back: :math:`C'`, the codec for the means. Defaults to `codec`.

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
    return Bidirectional(codec, back)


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
