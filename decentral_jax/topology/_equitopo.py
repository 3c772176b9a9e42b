"""EquiTopo: random graphs that mix fast even with many workers.

Song et al., "Communication-Efficient Topologies for Decentralized Learning with O(1)
Consensus Rate", NeurIPS 2022.
"""

import itertools

import numpy as np

from decentral_jax._core.checks import check_int, check_interval
from decentral_jax.topology._core import Topology, TopologySchedule
from decentral_jax.topology._time_varying import random_rounds

# Number of random graphs of which `equi_static` returns the best.
DRAWS = 100


def equi_static(
    n: int, shifts: int, *, directed: bool = False, seed: int = 0
) -> Topology:
    r"""Returns EquiStatic, a sparse random graph on which workers agree quickly.

    Every worker :math:`i` sends to worker :math:`(i + u) \bmod n` for each of :math:`M`
    random offsets :math:`u`, where :math:`M` is `shifts`. The function draws the
    offsets :math:`u_1, \dots, u_M` from the integers 1 to :math:`n - 1`, with
    replacement. Unless you pass `directed=True`, each edge also carries messages in the
    opposite direction. Let :math:`S_u` be the permutation matrix that moves the value
    of each worker :math:`i` to worker :math:`(i + u) \bmod n`. The directed graph has
    the mixing matrix

    .. math:: W = \frac1M \sum_m \Bigl(\frac{n-1}{n} S_{u_m} + \frac1n I\Bigr).

    The undirected graph has the matrix :math:`(W + W^T) / 2`. If you increase `shifts`
    in proportion to :math:`\log n`, the spectral gap does not approach zero as you add
    workers.

    Args:
      n: Number of workers.
      shifts: :math:`M`, number of random offsets. Each worker sends up to `shifts`
        messages per round, or up to twice as many if the graph is undirected.
      directed: Whether to return the directed graph. The paper by Song et al. (see
        References) calls the directed graph D-EquiStatic, and the undirected graph
        U-EquiStatic.
      seed: Seed for the offsets. The function draws 100 sets of offsets, and uses the
        set whose graph has the largest spectral gap.

    References:
      Song et al., "Communication-Efficient Topologies for Decentralized Learning with
      O(1) Consensus Rate", NeurIPS 2022.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.equi_static(64, 4, directed=True)
      Topology(equi_static(64, 4): 64 workers, degree 4, spectral gap 0.197)
    """
    n, shifts = check_int("n", n, 1), check_int("shifts", shifts, 1)
    rng = np.random.default_rng(check_int("seed", seed, 0))
    name = f"equi_static({n}, {shifts})"
    if n == 1:
        return Topology(np.ones((1, 1)), name)
    drawn = rng.integers(1, n, (DRAWS, shifts))
    # All graphs share the Fourier basis: these are their eigenvalues, shape
    # [draws, n - 1], without the eigenvalue 1 of the mean.
    angles = 2 * np.pi / n * drawn[:, :, None] * np.arange(1, n)
    eigenvalues = (n - 1) / n * np.exp(1j * angles).mean(1) + 1 / n
    moduli = np.abs(eigenvalues if directed else eigenvalues.real)
    best = drawn[moduli.max(1).argmin()]
    matrix = np.mean([_basis(n, int(u)) for u in best], axis=0)
    return Topology(matrix if directed else (matrix + matrix.T) / 2, name)


def one_peer_equi(
    n: int, rounds: int = 16, *, directed: bool = False, eta: float = 0.5, seed: int = 0
) -> TopologySchedule:
    r"""Returns EquiDyn, a random graph that changes from round to round.

    Each worker sends at most one message per round. The offset :math:`u` between the
    indices of sender and receiver is drawn once per round, from the integers 1 to
    :math:`n - 1`. With `directed=True`, every worker :math:`i` sends to worker
    :math:`(i + u) \bmod n`. Let :math:`S` be the permutation matrix that moves each
    value from its sender to its receiver. The mixing matrix of the round is

    .. math::
       W_t = (1 - \eta) I + \eta \Bigl(\frac{n-1}{n} S + \frac1n I\Bigr).

    Here, :math:`\eta` is the argument `eta`.

    With `directed=False`, the workers form pairs, and the two workers of a pair send to
    each other. To form the pairs, the function visits the workers in order, starting at
    a random one. It pairs worker :math:`i` with worker :math:`(i + u) \bmod n` if
    neither has a partner yet. A worker that is left without a partner keeps its own
    value.

    Args:
      n: Number of workers.
      rounds: Number of rounds after which the schedule repeats. With more than two
        workers, it must be at least 2. The edges of all rounds must combine into a
        connected graph; if they do not, the function samples all rounds again. After
        100 failed attempts, it raises a ValueError.
      directed: Whether to return the directed graph. The paper by Song et al. (see
        References) calls the directed graph OD-EquiDyn, and the undirected graph
        OU-EquiDyn.
      eta: :math:`\eta`, in (0, 1]. A worker gives the weight :math:`\eta (n - 1) / n`
        to the value that it receives, and the remaining weight to its own value.
      seed: Seed for the offsets and pairs.

    References:
      Song et al., NeurIPS 2022 (see `equi_static`). The paper also allows drawing the
      offsets from a fixed subset of the integers 1 to :math:`n - 1`, but this function
      always draws from all of them.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.one_peer_equi(64)
      TopologySchedule(one_peer_equi(64): 64 workers, period 16, degree 1)
    """
    check_interval("eta", eta, 0.0, 1.0, closed="right")

    def draw(rng: np.random.Generator) -> np.ndarray:
        if n == 1:
            return np.ones((1, 1))
        u = int(rng.integers(1, n))
        sent = _basis(n, u) if directed else _pairs(n, u, start=int(rng.integers(n)))
        return (1 - eta) * np.eye(n) + eta * sent

    return random_rounds(draw, "one_peer_equi", n, rounds, seed)


def _basis(n: int, u: int) -> np.ndarray:
    """Returns the matrix of the basis graph in which worker `i` sends to `i + u`."""
    return (n - 1) / n * np.roll(np.eye(n), u, axis=0) + np.eye(n) / n


def _pairs(n: int, u: int, start: int) -> np.ndarray:
    """Returns the matrix in which disjoint pairs at distance `u` almost swap values."""
    swapped = np.arange(n)
    for i in itertools.chain(range(start, n), range(start)):
        j = (i + u) % n
        if swapped[i] == i and swapped[j] == j:
            swapped[i], swapped[j] = j, i
    return (n - 1) / n * np.eye(n)[swapped] + np.eye(n) / n
