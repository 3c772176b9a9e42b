"""The mathematics of streaming, which `stream_changes` and sites share.

All of it treats each *block* of a leaf alone: a row, or an equal part of a long row. An
array of blocks has the shape `[blocks, length]`. The results therefore do not depend on
how blocks are grouped into fragments and messages.

Stored runs of sites are replayed with these functions, so their results must stay as
they are. To tune the rule, change the defaults of `Rule`: a run stores its own numbers.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from decentral_jax.compression import block_quantize

BITS = 2
# Rows below this length would be sent with more bits for their levels than for their
# entries. Such a leaf counts as one row.
SHORTEST_ROW = 16
LONGEST_BLOCK = 256


class Rule(NamedTuple):
    """The numbers of the outer step."""

    # The momentum remembers this many steps, but at least this many exchanges.
    horizon_steps: float = 160.0
    horizon_exchanges: float = 5.0
    # Its effect fades to zero over this many horizons before the run's last step.
    fading_horizons: float = 2.0
    # The part of a mean change that is orthogonal to its block is divided by the
    # agreement, but enlarged at most by this factor. With 5, a model with weight decay
    # gains a little, and one without it can end worse than on two machines.
    agreement_gain: float = 3.5
    # With what makes up for slow workers, the factor is at most
    # this. Times the momentum's largest rate, it must stay at most 1.
    largest_gain: float = 5.0
    # A parallel part that shrinks its block is multiplied by the agreement, but at
    # least by this factor.
    least_parallel: float = 1 / 3


class Blocks(NamedTuple):
    """How a leaf is cut: into `rows`, and each of them into `cuts` blocks."""

    rows: int
    row_length: int
    cuts: int

    @classmethod
    def of(
        cls,
        shape: tuple[int, ...],
        shortest_row: int = SHORTEST_ROW,
        longest_block: int = LONGEST_BLOCK,
    ) -> "Blocks":
        """Cuts a leaf along its last axis."""
        size = math.prod(shape)
        if not size:
            return cls(0, 1, 1)
        row_length = shape[-1] if shape and shape[-1] >= shortest_row else size
        return cls(size // row_length, row_length, -(-row_length // longest_block))

    @property
    def count(self) -> int:
        """The number of blocks."""
        return self.rows * self.cuts

    @property
    def length(self) -> int:
        """The entries of a block."""
        return -(-self.row_length // self.cuts)

    @property
    def padding(self) -> int:
        """The zeros at the end of each row, which fill its blocks."""
        return self.cuts * self.length - self.row_length


class Message(NamedTuple):
    """Compressed blocks."""

    planes: jax.Array  # of `block_quantize`; shape=(BITS, bytes), dtype=uint8
    levels: jax.Array  # its magnitudes; shape=(BITS, blocks, 1), dtype=bfloat16


def message_bytes(count: int, length: int, *, is_mean: bool = False) -> int:
    """Returns the bytes of a `Message`. A mean also has its agreement, in bfloat16."""
    return BITS * (-(-count * length // 8) + 2 * count) + 2 * count * is_mean


def encode(blocks: jax.Array) -> Message:
    """Compresses blocks. Entries that are exactly 0 stay 0."""
    codec = block_quantize(BITS, block=blocks.shape[1], keep_zeros=True)
    planes, levels = codec.compress(None, blocks)
    # Without the barrier, XLA may skip the rounding where the sender decodes.
    return Message(planes, jax.lax.optimization_barrier(levels.astype(jnp.bfloat16)))


def decode(message: Message, like: jax.Array | jax.ShapeDtypeStruct) -> jax.Array:
    """Returns the blocks of a message, with the shape and dtype of `like`."""
    codec = block_quantize(BITS, block=like.shape[1], keep_zeros=True)
    payload = message.planes, message.levels.astype(like.dtype)
    return codec.decompress(None, payload, like)


def squared_norms(blocks: jax.Array) -> jax.Array:
    """Returns the squared norm of each block, `[..., blocks, 1]`."""
    return jnp.sum(blocks**2, -1, keepdims=True)


def agreement_of(mean: jax.Array, spread: jax.Array, shares: jax.Array) -> jax.Array:
    """Returns each block's agreement, between that of independent and equal changes.

    `mean` is the mean of the decoded changes, and `spread` that of their
    `squared_norms`, both with the weights `shares`.
    """
    ratio = squared_norms(mean) / jnp.where(spread > 0, spread, 1)
    return jnp.where(spread > 0, jnp.clip(ratio, jnp.sum(shares**2), 1), 1)


def kept_share(num_workers: int) -> float:
    """Returns the share of its steps during an exchange that a worker keeps.

    They partly repeat what the exchange brings from the other workers.
    """
    return (1 + 1 / num_workers) / 2


def outer_step(
    params: jax.Array,
    momentum: jax.Array,
    mean: jax.Array,
    agreement: jax.Array,
    rule: Rule,
    *,
    steps: float | jax.Array,
    remaining: float | jax.Array,
    stretch: float | jax.Array = 1.0,
) -> tuple[jax.Array, jax.Array]:
    """Returns the next common blocks and their next momentum, which is per step.

    Args:
      params: Blocks of the common model.
      momentum: Their momentum.
      mean: Their mean change, with the sign of a gradient.
      agreement: Of each block, `[blocks, 1]`.
      rule: The numbers of the outer step.
      steps: Steps of the run since the last exchange of these blocks, at least 1.
      remaining: Steps of the run that are still to come; may be infinite.
      stretch: `steps` divided by the mean number of steps in the changes, which is
        lower if some workers are slow.
    """
    # Entries that nobody has changed stay out of the projection, and so do not move.
    changed = jnp.where(mean == 0, 0, params)
    length = squared_norms(changed)
    product = jnp.sum(mean * changed, -1, keepdims=True)
    parallel = changed * (product / jnp.where(length > 0, length, 1))
    orthogonal = mean - parallel
    # Weight decay shrinks a block, and noise does not weaken it as it weakens the
    # normalized steps of Adam. The decay must not gain on those.
    damping = jnp.where(product > 0, jnp.maximum(agreement, rule.least_parallel), 1)
    gain = stretch * jnp.minimum(1 / agreement, rule.agreement_gain)
    gain = jnp.minimum(gain, rule.largest_gain)
    stretch = jnp.minimum(stretch, rule.largest_gain).astype(params.dtype)
    at_once = orthogonal + damping * parallel
    wanted = gain * orthogonal + stretch * damping * parallel
    # Along some directions, the local steps may already have reached the lowest loss.
    # The whole of `wanted`, applied at once, would overshoot along those.
    rate = jnp.minimum(steps / rule.horizon_steps, 1 / rule.horizon_exchanges)
    fade = jnp.clip(rate * remaining / steps / rule.fading_horizons, 0, 1)
    rate, fade = rate.astype(params.dtype), fade.astype(params.dtype)
    momentum = (1 - rate) * momentum + rate / steps * (wanted - at_once)
    return params - at_once - fade * steps * momentum, momentum
