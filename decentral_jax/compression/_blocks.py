"""Quantization to one or two bits, with levels that are fitted to each block."""

import dataclasses
import math

import jax
import jax.numpy as jnp

from decentral_jax._core.checks import check_bool, check_int
from decentral_jax._core.numbers import PyTree, power_of_two_near, wide
from decentral_jax.compression._base import Codec, Like
from decentral_jax.compression._planes import eighths, pack, unpack


@dataclasses.dataclass(frozen=True)
class BlockQuantize(Codec):
    """A compressor that rounds each entry to one or two bits.

    To create one, call `dj.compression.block_quantize`.
    """

    bits: int
    block: int
    keep_zeros: bool = dataclasses.field(default=False, kw_only=True)

    def compress(
        self, key: jax.Array | None, x: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Cuts `x` into blocks of up to `block` entries, and compresses each block.

        Each entry gets a sign bit. With `bits=2`, a second bit marks the entry as large
        if its absolute value exceeds the root mean square of its block. The method
        returns two arrays, and the first holds these bits, packed into bytes. With
        `bits=1`, the second holds the mean absolute value of each block. With `bits=2`,
        it holds two such means per block: one of the small entries, and one of the
        large entries. Its shape is `[bits, number of blocks, 1]`. For blocks with
        zeros, see `keep_zeros` in `dj.compression.block_quantize`.
        """
        blocks = self._in_blocks(wide(x))
        codes, magnitudes = self._encoded(blocks, self._lengths(x.size))
        planes = pack(eighths(codes.reshape(-1)[: x.size]), self.bits)
        return planes, magnitudes.astype(x.dtype)

    def decompress(
        self, key: jax.Array | None, payload: PyTree, like: Like
    ) -> jax.Array:
        """Rebuilds an approximate array from `payload`, the result of `compress`."""
        planes, magnitudes = payload
        size = math.prod(like.shape)
        values = self._decoded(self._in_blocks(unpack(planes, (size,))), magnitudes)
        return values.reshape(-1)[:size].reshape(like.shape).astype(like.dtype)

    def _in_blocks(self, x: jax.Array) -> jax.Array:
        """Returns the entries as `[blocks, block]`, with zeros at the end."""
        block = min(self.block, max(x.size, 1))
        return jnp.pad(x.reshape(-1), (0, -x.size % block)).reshape(-1, block)

    def _lengths(self, size: int) -> jax.Array:
        """Returns `[blocks, 1]`: how many entries of each block are no padding."""
        # A NumPy constant would fail in JAX in a conditional under an outer vmap.
        last = (size - 1) // self.block
        is_last = jnp.arange(last + 1)[:, None] == last
        return jnp.where(is_last, size - last * self.block, min(self.block, size))

    def _encoded(
        self, blocks: jax.Array, lengths: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Returns the code of each entry, and the magnitudes. The padding must be 0."""
        sizes = jnp.abs(blocks)
        lengths = lengths.astype(sizes.dtype)

        def total(values):
            return values.sum(1, keepdims=True)

        codes = (blocks < 0).astype(jnp.uint8)
        if self.bits == 1:
            magnitudes = [total(sizes) / lengths]
        else:
            # The squares of the sizes themselves could overflow or vanish.
            scaled = sizes / power_of_two_near(total(sizes))
            squares = total(scaled**2)
            threshold = jnp.sqrt(squares / lengths)
            small_sizes = sizes
            if self.keep_zeros:
                has_zero = total((sizes != 0).astype(sizes.dtype)) < lengths
                # Nearly the best threshold for normal entries, and for heavier tails.
                for_zeros = squares / (2 * jnp.where(squares > 0, total(scaled), 1))
                threshold = jnp.where(has_zero, for_zeros, threshold)
                # A product, so that NaN and infinity still reach the receiver.
                small_sizes = sizes * (~has_zero).astype(sizes.dtype)
            is_large = scaled > threshold
            num_large = total(is_large.astype(sizes.dtype))
            magnitudes = [
                total(jnp.where(is_large, 0, small_sizes))
                / jnp.maximum(lengths - num_large, 1),
                total(jnp.where(is_large, sizes, 0)) / jnp.maximum(num_large, 1),
            ]
            codes |= is_large.astype(jnp.uint8) << 1
        return codes, jnp.stack(magnitudes)

    def _decoded(self, codes: jax.Array, magnitudes: jax.Array) -> jax.Array:
        values = jnp.where(codes >> 1 == 1, magnitudes[-1], magnitudes[0])
        return jnp.where(codes & 1 == 1, -values, values)


def block_quantize(
    bits: int, *, block: int = 512, keep_zeros: bool | None = None
) -> BlockQuantize:
    r"""Constructs a `Codec` that rounds each entry to one or two bits.

    Each leaf is cut into blocks. A worker sends the sign of each entry, and the mean
    magnitude of each group :math:`S` of entries:

    .. math:: C(x)_k = \mathrm{sgn}(x_k) \, \frac1{|S|} \sum_{l \in S} |x_l|
              \quad \text{for } k \in S, \qquad \mathrm{sgn}(0) = 1.

    With one bit, the whole block is one group. With two bits, the entries whose
    magnitude is above the block's root mean square form one group, and the rest
    another.

    The compression is biased, so use it with `dj.error_feedback`. A block of zeros
    stays zero, and an outlier affects only its own block. A block of 512 float32
    entries becomes 15.06 times smaller with two bits, and 30.12 times with one.
    On normal entries, the squared error is about 12% of the squared norm with two bits,
    19% if the block holds a zero, and 36% with one bit.

    Args:
      bits: Number of bits per entry, 1 or 2.
      block: Number of consecutive entries in a block. The last block of a leaf may be
        shorter.
      keep_zeros: Whether entries that are exactly 0 stay 0, such as the updates of
        pruned weights. By default, they do with two bits; one bit has no level for
        them. It costs no bytes, but increases the error of blocks that hold a zero.

    References:
      Zheng, Huang & Kwok, "Communication-Efficient Distributed Blockwise Momentum SGD
      with Error-Feedback", NeurIPS 2019, for one bit; Lloyd, "Least squares
      quantization in PCM", 1982, for replacing each group by its mean.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> codec, key = dj.compression.block_quantize(2), jax.random.key(0)
      >>> x = jnp.array([1.0, -9.0, 2.0, -3.0])
      >>> codec.decompress(key, codec.compress(key, x), x)
      Array([ 2., -9.,  2., -2.], dtype=float32)
    """
    bits = check_int("bits", bits, minimum=1)
    if bits > 2:
        raise ValueError(
            f"bits must be 1 or 2, got {bits}: for 3 to 8 bits, pass quantize(bits)."
        )
    block = check_int("block", block, minimum=1)
    if keep_zeros is None:
        keep_zeros = bits == 2
    if check_bool("keep_zeros", keep_zeros) and bits == 1:
        raise ValueError(
            "keep_zeros=True needs a level for zero, which one bit lacks: pass bits=2."
        )
    return BlockQuantize(bits, block, keep_zeros=keep_zeros)
