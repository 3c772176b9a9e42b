"""ARC-Top-K: all workers send the same rows of each matrix."""

import dataclasses

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import PyTree, power_of_two_near, wide
from decentral_jax._core.varying import barrier
from decentral_jax.compression._base import Exchange, Leaves, check_ratio, share


@dataclasses.dataclass(frozen=True)
class ArcTopK:
    """The compressor that the function `arc_top_k` constructs.

    It sends only some rows of each matrix. If that would save no bytes, it sends the
    whole matrix. All workers communicate twice: first to choose the rows, and then to
    average them. Some algorithms, such as `dj.choco_sgd`, require a `Codec`: a
    compressor that can compress an array without communicating. These algorithms do not
    accept `ArcTopK`.
    """

    ratio: float
    rank: int

    def init(self, leaves: list[jax.Array]) -> tuple[()]:
        """Returns `()`, because this compressor keeps no state between steps."""
        return ()

    def average(
        self, key: jax.Array, leaves: Leaves, memory: PyTree, exchange: Exchange
    ) -> tuple[Leaves, Leaves, PyTree]:
        """Averages the rows whose mean over the workers has the largest estimated norm.

        See `Compressor.average` for the arguments and the results.
        """
        keys = jax.random.split(key, len(leaves))
        thin = [i for i, x in enumerate(leaves) if self.applies_to(x)]
        # First exchange: sketches, whose mean selects the same rows on all workers.
        sketches = exchange.mean([self.sketch(keys[i], leaves[i]) for i in thin])
        rows = dict(zip(thin, map(self.largest, sketches), strict=True))
        # Second exchange: these rows, and the leaves that are sent uncompressed.
        sent = [_matrix(x)[rows[i]] if i in rows else x for i, x in enumerate(leaves)]
        # In half precision, XLA may otherwise skip the rounding of the leaves.
        sent = barrier(sent)
        mean, added = exchange.rounded_mean(sent)
        own = [wide(x) + wide(d) for x, d in zip(sent, added, strict=True)]
        for i, selected in rows.items():
            for arrays in (own, mean):
                zeros = jnp.zeros_like(_matrix(leaves[i]), arrays[i].dtype)
                whole = zeros.at[selected].set(
                    arrays[i], indices_are_sorted=True, unique_indices=True
                )
                arrays[i] = whole.reshape(leaves[i].shape)
        return own, mean, memory

    def applies_to(self, x: jax.Array) -> bool:
        """Returns whether compressing the leaf `x` saves bytes.

        When `x` is compressed, a worker sends only some rows of `x`, and a small random
        projection of `x`, called a sketch. The method returns True if `x` has at least
        two axes, and those rows and the sketch together have fewer entries than `x`.
        """
        if x.ndim < 2 or not x.size:
            return False
        rows, columns = x.size // x.shape[-1], x.shape[-1]
        return rows * self.rank + share(rows, self.ratio) * columns < x.size

    def sketch(self, key: jax.Array, x: jax.Array) -> jax.Array:
        """Maps each row of the leaf `x` to `self.rank` numbers by a random projection.

        The leaf is reshaped to `[rows, x.shape[-1]]`, and multiplied by a random
        matrix. The product is called a sketch, and has the shape `[rows, self.rank]`.
        """
        columns = x.shape[-1]
        # The scale of V does not affect the order. With this one, the sketch has the
        # magnitude of the leaf, and stays in the range of float16 with it.
        v = jax.random.normal(key, (columns, self.rank), jnp.float32)
        v = (v / columns**0.5).astype(x.dtype)
        return jnp.matmul(_matrix(x), v, precision="highest")

    def largest(self, sketch: jax.Array) -> jax.Array:
        """Returns the indices of the `ceil(len(sketch) / ratio)` rows of largest norm.

        The indices refer to rows of `sketch`, and are in increasing order. To compress
        a leaf, the compressor passes the mean of the workers' sketches of that leaf.
        Each worker then sends the leaf's rows that have these indices.
        """
        sizes, k = jnp.abs(wide(sketch)), share(len(sketch), self.ratio)
        # Scale by the k-th largest row. Squares then overflow only in rows that are
        # certainly selected, and vanish only in rows that are certainly not.
        scale = power_of_two_near(lax.top_k(sizes.max(1), k)[0].min())
        norms = jnp.square(sizes / scale).sum(1)
        return jnp.sort(lax.top_k(norms, k)[1])


def _matrix(x: jax.Array) -> jax.Array:
    return jnp.asarray(x).reshape(-1, x.shape[-1])


def arc_top_k(ratio: float, *, rank: int = 4) -> ArcTopK:
    r"""Constructs ARC-Top-K, in which all workers send the same rows of each matrix.

    Each worker multiplies its matrix :math:`M_i` by a random Gaussian matrix :math:`V`
    with `rank` columns, which is new in each step and equal on all workers. The mean of
    these *sketches* selects the rows to average:

    .. math::
       P = \frac1n \sum_i M_i V, \qquad
       S = \text{the rows of } P \text{ with the largest norms}.

    Unlike with `top_k`, the saving does not depend on the number of workers.

    A leaf `x` with more than two axes is treated as the matrix
    `x.reshape(-1, x.shape[-1])`. Vectors are sent uncompressed, and so are matrices for
    which the method would save no bytes.

    Args:
      ratio: The factor :math:`r \ge 1` by which to reduce the number of rows. If a
        matrix has :math:`R` rows, a worker sends :math:`\lceil R / r \rceil` of them.
      rank: Number of columns of the sketch.

    References:
      Chen et al., "An All-Reduce Compatible Top-K Compressor for
      Communication-Efficient Distributed Learning", 2025.

    Example:
      The paper uses this compressor in the algorithm `dj.ef21`. Each worker passes that
      algorithm a moving average of its own gradients:

      >>> import decentral_jax as dj, optax
      >>> ef21 = dj.ef21(0.1, dj.compression.arc_top_k(5))
      >>> tx = optax.chain(optax.ema(0.9, debias=False), ef21)
    """
    return ArcTopK(check_ratio(ratio), check_int("rank", rank, minimum=1))
