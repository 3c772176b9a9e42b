"""PowerSGD: low-rank compression of matrices."""

import dataclasses

import jax
import jax.numpy as jnp

from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import PyTree, wide, widened
from decentral_jax._core.varying import barrier
from decentral_jax.compression._base import (
    Exchange,
    Leaves,
    rounded_together,
    stacked_for,
)


@dataclasses.dataclass(frozen=True)
class LowRank:
    r"""The compressor that the function `low_rank` constructs.

    It approximates a matrix by `left @ right.T`, the product of a left and a right
    factor with `rank` columns each. Computing each factor takes one exchange among all
    workers. Some algorithms, such as `dj.choco_sgd`, require a `Codec`: a compressor
    that works without communicating. These algorithms do not accept `LowRank`.
    """

    rank: int

    def init(self, leaves: list[jax.Array]) -> tuple[jax.Array, ...]:
        """Returns the initial state: a random right factor for each leaf to compress.

        A leaf `x` is compressed only if it has at least two axes, and sending it as a
        product `left @ right.T` saves bytes. The random factor is the first guess of
        `right`, and has the shape `[x.shape[-1], rank]`.
        """
        return tuple(self.start(x) for x in leaves if self.applies_to(x))

    def average(
        self, key: jax.Array, leaves: Leaves, memory: PyTree, exchange: Exchange
    ) -> tuple[Leaves, Leaves, PyTree]:
        """Approximates the workers' mean of each matrix by a product of two factors.

        Each factor has `rank` columns, and is computed with one all-reduce. Vectors are
        sent uncompressed, and so are matrices for which the factors would save no
        bytes. See `Compressor.average` for the arguments and the results.
        """
        matrices = [x for x in leaves if self.applies_to(x)]
        rest = [x for x in leaves if not self.applies_to(x)]
        # Many small matrices of one shape are one array, and so are their factors.
        stack, unstack = stacked_for(self, matrices, memory)
        matrices, memory = stack(matrices), stack(memory)
        # First exchange: left factors, and the leaves that are sent uncompressed.
        sent = list(map(self.left, matrices, memory)), rest
        (lefts, rest_means), (_, added) = exchange.rounded_mean(sent)
        rest = [wide(x) + wide(d) for x, d in zip(rest, added, strict=True)]
        # Second exchange: right factors, which are also the memory for the next step.
        lefts = list(map(orthonormal, lefts))
        # In half precision, XLA may otherwise skip the rounding of these factors.
        rights = barrier(list(map(self.right, matrices, lefts)))
        means, added = exchange.rounded_mean(rights)
        rights = [wide(x) + wide(d) for x, d in zip(rights, added, strict=True)]
        pairs = []
        for x, p, right, right_mean in zip(matrices, lefts, rights, means, strict=True):
            own = self.product(wide(p), right, x)
            exact = self.product(wide(p), wide(right_mean), x)
            pairs.append(rounded_together(own, exact, x.dtype))

        def merged(matrices, rest):
            found = iter(rest), iter(unstack(matrices))
            return [next(found[self.applies_to(x)]) for x in leaves]

        own = merged([x for x, _ in pairs], rest)
        mean = merged([y for _, y in pairs], rest_means)
        return own, mean, tuple(unstack(list(map(_unit_columns, means, memory))))

    def applies_to(self, x: jax.Array) -> bool:
        """Returns whether it saves bytes to send the leaf `x` as two thin matrices."""
        if x.ndim < 2 or not x.size:
            return False
        rows, columns = x.size // x.shape[-1], x.shape[-1]
        return self.rank * (rows + columns) < x.size

    def start(self, x: jax.Array) -> jax.Array:
        """Returns a first guess of `right`, for approximating `x` by `left @ right.T`.

        The guess is random, and equal on all workers.
        """
        shape = x.shape[-1], self.rank
        start = jax.random.normal(jax.random.key(x.size), shape, jnp.float32)
        start = start.astype(widened(x.dtype))
        return _unit_columns(start, start).astype(x.dtype)

    def left(self, x: jax.Array, right: jax.Array) -> jax.Array:
        """Returns the matrix product `x @ right`.

        The compressor treats the leaf `x` as the matrix `x.reshape(-1, x.shape[-1])`,
        and approximates it by `left @ right.T`. The argument `right` is the current
        guess for the right factor. To get `left`, the workers average the results of
        this method, and make the columns orthonormal.
        """
        return _times(_matrix(x, right), right)

    def right(self, x: jax.Array, left: jax.Array) -> jax.Array:
        r"""Returns the matrix product `x.T @ left`.

        The compressor treats the leaf `x` as the matrix `x.reshape(-1, x.shape[-1])`,
        and approximates it by `left @ right.T`. The argument `left` is equal on all
        workers, and has orthonormal columns. To get `right`, the workers average the
        results of this method.
        """
        return _times(_matrix(x, left).mT, left)

    def product(self, left: jax.Array, right: jax.Array, like: jax.Array) -> jax.Array:
        """Returns the matrix product `left @ right.T`, reshaped to `like.shape`."""
        return _times(left, right.mT).reshape(like.shape)


def _times(a: jax.Array, b: jax.Array) -> jax.Array:
    """Multiplies with all digits: error feedback needs products that add up."""
    return jnp.matmul(a, b, precision="highest")


def _matrix(x: jax.Array, factor: jax.Array) -> jax.Array:
    """Returns a leaf as a matrix, or stacked leaves as matrices if the factors are."""
    return x.reshape(*factor.shape[:-2], -1, x.shape[-1])


def _unit_columns(new: jax.Array, old: jax.Array) -> jax.Array:
    """Returns the right factor with which the next step begins.

    Its columns have length 1, which does not change the basis of :math:`M Q`. With the
    lengths of `new`, the singular values, :math:`M Q` would contain their squares,
    beyond the range of float16. Power iteration cannot leave 0, which a step without
    gradients would yield, or infinity; such a column keeps its old value.
    """
    # Divide by the largest entry first: squares of the entries could vanish, too.
    largest = jnp.abs(wide(new)).max(-2, keepdims=True)
    usable = (largest > 0) & jnp.isfinite(largest)
    column = wide(new) / jnp.where(usable, largest, 1)
    column /= jnp.where(usable, jnp.linalg.norm(column, axis=-2, keepdims=True), 1)
    return jnp.where(usable, column, wide(old)).astype(new.dtype)


def orthonormal(left: jax.Array) -> jax.Array:
    """Returns an orthonormal basis of the columns, computed in at least float32."""
    return jnp.linalg.qr(wide(left))[0].astype(left.dtype)


def low_rank(rank: int) -> LowRank:
    r"""Constructs a PowerSGD compressor, which sends a matrix as two thin factors.

    The workers approximate the mean of their matrices :math:`M_i` by two factors with
    `rank` columns each. One step of power iteration computes them, with one all-reduce
    per factor:

    .. math::
       \hat P = \mathrm{orth}\Bigl(\frac1n \sum_i M_i Q\Bigr), \qquad
       Q' = \frac1n \sum_i M_i^T \hat P, \qquad \frac1n \sum_i M_i \approx \hat P Q'^T

    Here, orth makes the columns orthonormal. :math:`Q` is random in the first step.
    Later, it is the previous :math:`Q'`, with each column scaled to length 1.

    A leaf `x` with more than two axes is treated as the matrix
    `x.reshape(-1, x.shape[-1])`. Vectors are sent uncompressed, and so are matrices for
    which the two factors would save no bytes.

    References:
      Vogels, Karimireddy & Jaggi, "PowerSGD: Practical Low-Rank Gradient Compression
      for Distributed Optimization", NeurIPS 2019, Algorithm 1.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> compressor = dj.compression.low_rank(2)
      >>> [q.shape for q in compressor.init([jnp.zeros((20, 30)), jnp.zeros(30)])]
      [(30, 2)]
    """
    return LowRank(check_int("rank", rank, minimum=1))
