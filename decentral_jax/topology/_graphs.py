"""Static topologies: common communication graphs and their weights.

Each function returns a `Topology`. Undirected graphs have Metropolis-Hastings weights,
which are symmetric and doubly stochastic on every graph.
"""

import numpy as np

from decentral_jax._core.checks import check_int, check_interval
from decentral_jax.topology._core import Topology, circulant
from decentral_jax.topology._matrices import metropolis

# Largest dimension of a hypercube: 16,384 workers, whose matrix takes 2 GB.
MAX_DIMENSION = 14


def ring(n: int) -> Topology:
    """Returns a ring: worker `i` is joined to workers `i - 1` and `i + 1`, modulo `n`.

    If `n` is at least 3, a worker takes the mean of three values: its own and those of
    its two neighbors. `ring(n).lazy(0.75)` instead gives the weight 1/2 to the worker's
    own value, and 1/4 to the value of each neighbor. The paper that introduced the
    algorithm `dj.detag` uses the weights 1/2 and 1/4 in its experiments.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.ring(8)
      Topology(ring(8): 8 workers, degree 2, spectral gap 0.195)
    """
    n = check_int("n", n, 1)
    neighbors = list({1 % n, -1 % n} - {0})
    row = np.zeros(n)
    row[neighbors] = 1 / (1 + len(neighbors))
    row[0] = 1 - row.sum()
    return circulant(row, f"ring({n})")


def path(n: int) -> Topology:
    """Returns a path: `n` workers in a line, each joined to the next one.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.path(8).diameter
      7
    """
    n = check_int("n", n, 1)
    return Topology(metropolis(n, [(i, i + 1) for i in range(n - 1)]), f"path({n})")


def grid(rows: int, columns: int) -> Topology:
    """Returns a grid, with worker `r * columns + c` at row `r` and column `c`.

    A worker's neighbors are the workers next to it in its row and in its column.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.grid(2, 3).num_workers
      6
    """
    return _lattice(rows, columns, "grid", periodic=False)


def torus(rows: int, columns: int) -> Topology:
    """Returns a torus: a `grid` whose opposite borders are joined.

    With at least three rows and three columns, each worker has four neighbors.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.torus(3, 4)
      Topology(torus(3, 4): 12 workers, degree 4, spectral gap 0.4)
    """
    return _lattice(rows, columns, "torus", periodic=True)


def hypercube(dimension: int) -> Topology:
    """Returns a hypercube: the indices of two neighbors differ in exactly one bit.

    The graph has `2**dimension` workers. `dimension` can be at most 14.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.hypercube(3)
      Topology(hypercube(3): 8 workers, degree 3, spectral gap 0.5)
    """
    dimension = check_int("dimension", dimension, 0)
    if dimension > MAX_DIMENSION:
        raise ValueError(
            f"dimension must be at most {MAX_DIMENSION}, got {dimension}, which stands "
            f"for 2**{dimension} workers: pass the base-2 logarithm of the number of "
            "workers, such as 5 for 32 workers."
        )
    n = 2**dimension
    edges = [(i, i ^ (1 << b)) for i in range(n) for b in range(dimension)]
    return Topology(metropolis(n, edges), f"hypercube({dimension})")


def complete(n: int) -> Topology:
    """Returns the complete graph, in which every worker is joined to every other.

    All weights are 1/n, so one round of gossip gives every worker the exact mean.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.complete(8).averages_exactly
      True
    """
    n = check_int("n", n, 1)
    return Topology(np.full((n, n), 1 / n), f"complete({n})")


def star(n: int) -> Topology:
    """Returns a star: worker 0 is the only neighbor of every other worker.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.star(8).max_degree
      7
    """
    n = check_int("n", n, 1)
    return Topology(metropolis(n, [(0, i) for i in range(1, n)]), f"star({n})")


def exponential(n: int) -> Topology:
    """Returns a graph in which worker `i` sends to `(i + 2^k) mod n` for `2^k < n`.

    The offsets `2^k` are the powers of two below `n`: 1, 2, 4, and so on. Each worker
    thus sends to `ceil(log2 n)` neighbors. All nonzero weights are equal. Every row and
    every column of the mixing matrix sums to one, but with four or more workers, the
    matrix is not symmetric. The spectral gap shrinks slowly as `n` grows, roughly in
    proportion to `1/log n`.

    References:
      Ying et al., "Exponential Graph is Provably Efficient for Decentralized Deep
      Training", NeurIPS 2021.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.exponential(8)
      Topology(exponential(8): 8 workers, degree 3, spectral gap 0.5)
    """
    n = check_int("n", n, 1)
    offsets = [2**k for k in range((n - 1).bit_length())]
    matrix = np.eye(n)
    for offset in offsets:
        # Column i has an entry in row i + offset: worker i sends there.
        matrix += np.roll(np.eye(n), offset, axis=0)
    return Topology(matrix / (1 + len(offsets)), f"exponential({n})")


def erdos_renyi(n: int, p: float, seed: int) -> Topology:
    """Returns a random graph that joins each pair of workers with probability `p`.

    The same `seed` gives the same graph.

    Raises:
      ValueError: If the random graph is not connected.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.erdos_renyi(8, 0.5, seed=1).is_connected
      True
    """
    import networkx as nx

    n = check_int("n", n, 1)
    check_interval("p", p, 0.0, 1.0, closed="right")
    graph = nx.gnp_random_graph(n, p, seed=check_int("seed", seed, 0))
    if not nx.is_connected(graph):
        raise ValueError(
            f"erdos_renyi(n={n}, p={p}, seed={seed}) is not connected: raise p (random "
            "graphs are likely to be connected above about "
            f"p = {np.log(max(n, 2)) / n:.2g}) or pass another seed."
        )
    return Topology(metropolis(n, graph.edges), f"erdos_renyi({n}, {p:g})")


def _lattice(rows: int, columns: int, name: str, periodic: bool) -> Topology:
    """Returns a grid in row-major order, or a torus if `periodic`."""
    import networkx as nx

    rows, columns = check_int("rows", rows, 1), check_int("columns", columns, 1)
    graph = nx.grid_2d_graph(rows, columns, periodic=periodic)
    edges = [(a * columns + b, c * columns + d) for (a, b), (c, d) in graph.edges]
    return Topology(metropolis(rows * columns, edges), f"{name}({rows}, {columns})")
