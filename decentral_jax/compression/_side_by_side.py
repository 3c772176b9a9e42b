"""Many arrays in one vector, in which each keeps its own blocks of `BlockQuantize`.

XLA then compiles the kernels of the codec only once, whatever the arrays' shapes are.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable, Sequence

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._collectives.devices import are_split, on_cpu
from decentral_jax._core.numbers import PyTree, wide
from decentral_jax.compression._base import Like
from decentral_jax.compression._blocks import BlockQuantize
from decentral_jax.compression._planes import eighths, pack, unpack

# A CPU encodes about so many entries at a time, which stay in its cache.
CHUNK = 1 << 15


@dataclasses.dataclass(frozen=True)
class SideBySide(BlockQuantize):
    """Compresses a vector of pieces, each of which is padded to whole blocks.

    The padding does not count, and is not sent.
    """

    runs: tuple[tuple[int, int], ...]  # each is a number of pieces, and their length

    @classmethod
    def of(cls, codec: BlockQuantize, arrays: Iterable[Like]) -> "SideBySide":
        """Takes arrays `[rows, pieces, length]`, of which a row makes such a vector."""
        runs: list[tuple[int, int]] = []
        for _, pieces, length in (x.shape for x in arrays):
            if length % codec.block == 0:
                pieces, length = 1, pieces * length
            if runs and pieces == 1 and runs[-1][1] % codec.block == 0:
                length += runs.pop()[1]  # Whole blocks need no bound.
            runs.append((pieces, length))
        return cls(codec.bits, codec.block, tuple(runs), keep_zeros=codec.keep_zeros)

    def join(self, arrays: Sequence[jax.Array]) -> jax.Array:
        """Returns `[rows, length]` for arrays like those of `of`."""
        padded = (
            jnp.pad(x, ((0, 0), (0, 0), (0, -x.shape[2] % self.block))) for x in arrays
        )
        return jnp.concatenate([x.reshape(len(x), -1) for x in padded], 1)

    def cut(self, rows: jax.Array, shapes: Sequence[Sequence[int]]) -> list[jax.Array]:
        """Undoes `join`, given the last two axes of each array."""
        sizes = [pieces * (length + -length % self.block) for pieces, length in shapes]
        return [
            x.reshape(len(x), pieces, -1)[..., :length]
            for x, (pieces, length) in zip(
                lax.split(rows, sizes, 1), shapes, strict=True
            )
        ]

    def compress(
        self, key: jax.Array | None, x: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Returns the bits and the levels of all pieces."""
        lengths = jnp.concatenate(
            [
                jnp.tile(self._lengths(length), (pieces, 1))
                for pieces, length in self.runs
            ]
        )

        def encoded(blocks: jax.Array, lengths: jax.Array) -> tuple[jax.Array, ...]:
            counts = jnp.arange(self.block, dtype=lengths.dtype) < lengths
            return self._encoded(jnp.where(counts, wide(blocks), 0), lengths)

        codes, magnitudes = _in_chunks(encoded, x.reshape(-1, self.block), lengths)
        sent = [x.ravel() for x in self.cut(codes.reshape(1, -1), self.runs)]
        planes = pack(eighths(jnp.concatenate(sent)), self.bits)
        return planes, magnitudes.astype(x.dtype)

    def decompress(
        self, key: jax.Array | None, payload: PyTree, like: Like
    ) -> jax.Array:
        """Returns a vector whose padding has arbitrary numbers."""
        planes, magnitudes = payload
        sizes = [*map(math.prod, self.runs)]
        sent = lax.split(unpack(planes, (sum(sizes),)), sizes)
        runs = [x.reshape(1, *run) for x, run in zip(sent, self.runs, strict=True)]
        codes = self.join(runs).reshape(-1, self.block)
        return self._decoded(codes, magnitudes).reshape(like.shape).astype(like.dtype)


def _in_chunks(
    encoded: Callable[..., PyTree], blocks: jax.Array, lengths: jax.Array
) -> PyTree:
    """Calls `encoded`, whose results have the blocks along their last axis but one."""
    count = math.ceil(CHUNK / blocks.shape[1])
    if not on_cpu() or are_split() or len(blocks) < 4 * count:
        return encoded(blocks, lengths)

    def write(number: jax.Array, results: PyTree) -> PyTree:
        # JAX moves the last chunk back into the arrays, so that all have one shape.
        start = number * count
        chunk = (lax.dynamic_slice_in_dim(x, start, count) for x in (blocks, lengths))
        return jax.tree.map(
            lambda x, part: lax.dynamic_update_slice_in_dim(x, part, start, x.ndim - 2),
            results,
            encoded(*chunk),
        )

    shapes = jax.eval_shape(encoded, blocks, lengths)
    zeros = jax.tree.map(lambda x: jnp.zeros_like(blocks, x.dtype, x.shape), shapes)
    return lax.fori_loop(0, math.ceil(len(blocks) / count), write, zeros)
