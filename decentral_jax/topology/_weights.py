"""Better weights for the edges of a topology: fastest mixing, and weighted means."""

from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from decentral_jax._core.checks import check_interval, check_unmasked
from decentral_jax.topology._checks import check_topology
from decentral_jax.topology._core import Topology
from decentral_jax.topology._matrices import fill_diagonal

# Weights, and differences of spectral gaps, below this are zero up to the accuracy of
# the solver.
NEGLIGIBLE = 1e-5


def fastest_mixing(topology: Topology, *, min_eigenvalue: float = -1.0) -> Topology:
    r"""Optimizes the weights of a topology, so that the workers agree fastest.

    The new weights maximize the spectral gap, using only edges that `topology` already
    has. The function needs the package cvxpy. With the smallest eigenvalue
    :math:`\lambda_n` of the new mixing matrix :math:`W`, it solves

    .. math::
       \min_W \|W - 11^T/n\|_2 \quad \text{subject to} \quad
       W = W^T,\ W 1 = 1,\ W_{ij} \ge 0 \text{ for } i \ne j,\ \lambda_n \ge m.

    A worker's weight for its own value may become negative, as it does for the central
    worker of `dj.topology.star(9)`. Edges whose best weight is 0 are dropped.

    By default, :math:`\lambda_n` can be near -1. `dj.mix` still converges then, but
    training can need a very small learning rate, and `dj.d2` requires
    :math:`\lambda_n \ge -1/3`. For training, consider a larger `min_eigenvalue`;
    :doc:`/reference/topologies` gives the limits.

    See Xiao & Boyd, "Fast Linear Iterations for Distributed Averaging", Systems &
    Control Letters 2004.

    Args:
      topology: One fixed, connected graph whose mixing matrix is symmetric. The
        function uses its edges, and replaces their weights.
      min_eigenvalue: :math:`m`, a lower bound on the eigenvalues of :math:`W`. The
        bound must be in [-1, 1).

    Raises:
      ValueError: If `min_eigenvalue` is so close to 1 that the weights become too small
        to count as edges, and no longer connect the workers.

    Example:
      >>> import decentral_jax as dj
      >>> star = dj.topology.star(9)  # whose spectral gap is 0.111
      >>> round(dj.topology.fastest_mixing(star).spectral_gap, 3)
      0.2
    """
    check_topology(topology, symmetric=True, static=True)
    check_interval("min_eigenvalue", min_eigenvalue, -1.0, 1.0, closed="left")
    min_eigenvalue = float(min_eigenvalue)
    try:
        import cvxpy as cp
    except ImportError as error:
        raise ImportError("fastest_mixing needs cvxpy: pip install cvxpy.") from error
    n = topology.num_workers
    i, j = np.nonzero(np.triu(topology.matrix, 1))
    # Nothing is faster than the exact average, whose eigenvalues are 0 and 1.
    if not len(i) or (topology.averages_exactly and min_eigenvalue <= 0):
        return topology
    # The graph's incidence matrix B, shape [n, edges]: W = I - B diag(w) B^T.
    incidence = np.eye(n)[:, i] - np.eye(n)[:, j]
    weights, factor = cp.Variable(len(i), nonneg=True), cp.Variable()
    rest = np.eye(n) - 1 / n - incidence @ cp.diag(weights) @ incidence.T
    bounds: list[Any] = [rest << factor * np.eye(n), rest >> -factor * np.eye(n)]
    # For a bound m > 0, the best weights are 1 - m times those for the bound 0. Solve
    # for the latter, because the former can be smaller than the solver's accuracy.
    if min_eigenvalue > -1:
        bounds.append(rest + 1 / n >> min(min_eigenvalue, 0) * np.eye(n))
    problem = cp.Problem(cp.Minimize(factor), bounds)
    problem.solve(solver=cp.SCS, eps=1e-6, max_iters=20_000)
    found = np.asarray(weights.value)
    matrix = np.zeros((n, n))
    matrix[i, j] = matrix[j, i] = np.where(found > NEGLIGIBLE, found, 0.0)
    matrix *= 1 - max(min_eigenvalue, 0)
    name = f"{topology.name}.fastest_mixing"
    fastest = Topology(fill_diagonal(matrix), name)
    if not fastest.is_connected:
        raise ValueError(
            f"min_eigenvalue={min_eigenvalue} leaves {topology!r} weights that round "
            "to 0, which disconnects the workers: pass a smaller min_eigenvalue."
        )
    # The solver's inaccuracy can leave a worker a negative weight for its own value, as
    # on a path. Some algorithms refuse that, so avoid it if the gap stays the same.
    excess = np.maximum(matrix.sum(1), 1)
    scaled = matrix / np.maximum.outer(excess, excess)
    nonnegative = Topology(fill_diagonal(scaled), name)
    is_as_fast = nonnegative.spectral_gap > fastest.spectral_gap - NEGLIGIBLE
    return nonnegative if is_as_fast else fastest


def reweighted(topology: Topology, shares: ArrayLike) -> Topology:
    r"""Returns a topology on which gossip computes a weighted mean of your choice.

    Pass the result to `dj.mix` if some workers should count more than others. With the
    mixing matrix :math:`W` of `topology`, and `shares` scaled to numbers :math:`b_i`
    that sum to one, the new matrix follows the Metropolis-Hastings rule (Metropolis et
    al., 1953; Hastings, 1970):

    .. math:: H_{ij} = W_{ij} \min(1, b_j / b_i) \quad (j \ne i).

    The diagonal makes each row sum to one. If one round of `topology` gives the exact
    mean, as on `complete(n)`, every row of :math:`H` is :math:`b` instead.

    Gossip with :math:`H` preserves the weighted mean :math:`\sum_i b_i x_i`.
    `dj.d_psgd` and other algorithms that must preserve the unweighted mean reject
    :math:`H` unless all shares are equal.

    Args:
      topology: A static topology. Its mixing matrix must be symmetric, its rows must
        sum to one, and no weight may be negative.
      shares: One positive number per worker, proportional to its share :math:`b_i`,
        such as the worker's number of examples.

    Example:
      >>> import decentral_jax as dj, numpy as np
      >>> hubs = dj.topology.reweighted(dj.topology.ring(4), [4, 1, 1, 2])
      >>> np.round(np.array([4, 1, 1, 2]) @ hubs.matrix, 6)
      array([4., 1., 1., 2.])
    """
    # Equal shares leave any topology as it is.
    check_topology(topology, doubly_stochastic=False, connected=False)
    check_unmasked("shares", shares)
    b = np.asarray(shares, np.float64)
    if b.shape != (topology.num_workers,) or not (np.isfinite(b) & (b > 0)).all():
        raise ValueError(
            f"shares must be {topology.num_workers} positive numbers, one per worker "
            f"of {topology!r}, got {shares!r}."
        )
    if np.allclose(b, b[0], rtol=1e-9, atol=0):
        return topology
    # A round of a schedule may be disconnected.
    check_topology(
        topology, nonnegative=True, symmetric=True, static=True, connected=False
    )
    name = f"{topology.name}.reweighted"
    if topology.averages_exactly:
        return Topology(np.tile(b / b.sum(), (len(b), 1)), name)
    matrix = topology.matrix * np.minimum(1, b[None, :] / b[:, None])
    np.fill_diagonal(matrix, 0)
    return Topology(fill_diagonal(matrix), name)
