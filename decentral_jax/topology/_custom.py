"""Topologies from your own graph or mixing matrix."""

from collections.abc import Hashable, Iterable, Mapping
from typing import TYPE_CHECKING, Literal, cast, get_args

import numpy as np
from numpy.typing import ArrayLike

from decentral_jax._core.checks import check_choice
from decentral_jax.topology._core import Topology
from decentral_jax.topology._matrices import TOLERANCE, fill_diagonal, metropolis

if TYPE_CHECKING:
    import networkx as nx


Weights = Literal["metropolis", "max_degree", "given", "push"]


def from_graph(
    graph: "nx.Graph",
    *,
    weights: Weights = "metropolis",
    nodes: Iterable[Hashable] | None = None,
) -> Topology:
    r"""Returns the topology of a networkx graph, with one worker per node.

    With :math:`d_i` the number of neighbors of worker :math:`i`, `weights` chooses the
    weight that worker :math:`i` gives to its neighbor :math:`j`:

    - "metropolis": :math:`1 / (1 + \max(d_i, d_j))`, the Metropolis-Hastings weight.
    - "max_degree": :math:`1 / (1 + \max_k d_k)`, the same for all edges.
    - "given": The attribute "weight" of the edge `(j, i)`, from sender to receiver. No
      weight may be negative, and a worker's weights must sum to at most one.
    - "push": :math:`1 / (1 + s_j)`, where :math:`j` sends to :math:`s_j` workers, and
      keeps an equal share. The columns sum to one, but the rows need not. Use these
      weights with `dj.sgp`.

    Except with "push", a worker gives the remaining weight to itself, so that each row
    sums to one.

    Args:
      graph: A networkx graph with a path from each node to every other. It must not be
        a multigraph. For a directed graph, `weights` must be "given" or "push".
      weights: "metropolis", "max_degree", "given", or "push".
      nodes: All nodes, in the order in which they become workers 0, 1, 2, and so on.
        The default is `list(graph)`, the order in which they were added. If the nodes
        are the numbers 0 to 7, pass `range(8)` to make them the workers' indices.

    Example:
      >>> import decentral_jax as dj, networkx as nx
      >>> dj.topology.from_graph(nx.petersen_graph()).max_degree
      3
    """
    import networkx as nx

    check_choice("weights", weights, get_args(Weights))
    if not isinstance(graph, nx.Graph):
        raise TypeError(
            f"graph must be a networkx graph, got {type(graph).__name__}: for a "
            "matrix, use dj.topology.from_matrix."
        )
    if not len(graph) or graph.is_multigraph():
        raise ValueError(
            f"graph must be a simple graph with at least one node, got {graph}: "
            "convert a multigraph with nx.Graph(graph)."
        )
    if graph.is_directed() and weights not in ("given", "push"):
        raise ValueError(
            f"weights={weights!r} needs an undirected graph, got {graph}: pass "
            'weights="push", weights="given" with an edge attribute "weight", or '
            "graph.to_undirected()."
        )
    matrix = _weighted(graph, _numbered(graph, nodes), weights)
    return _connected(Topology(matrix, graph.name or "graph"))


def _numbered(
    graph: "nx.Graph", nodes: Iterable[Hashable] | None
) -> dict[Hashable, int]:
    """Returns the worker index of each node."""
    ordered = list(graph if nodes is None else nodes)
    number = {node: i for i, node in enumerate(ordered)}
    if number.keys() != set(graph) or len(ordered) != len(graph):
        raise ValueError(
            f"nodes must be those of the graph, {list(graph)}, got {ordered}: "
            "pass each of them once, in the order of the workers."
        )
    return number


def from_matrix(matrix: ArrayLike) -> Topology:
    """Returns a topology with the mixing matrix that you pass.

    Row `i` of the matrix holds the weights that worker `i` applies to each worker's
    value. Either every row or every column must sum to one, or both. The nonzero
    weights are the edges of the graph, and a path of edges must lead from each worker
    to every other. Negative weights are allowed only if the matrix is stable: gossip
    must keep the mean of the workers' values, and never increase their variance. See
    `Topology.is_stable`.

    Example:
      >>> import decentral_jax as dj
      >>> dj.topology.from_matrix([[0.5, 0.5], [0.5, 0.5]]).spectral_gap
      1.0
    """
    # `Topology` converts the matrix and reports what is wrong with it.
    topology = Topology(cast(np.ndarray, matrix), "from_matrix")
    if (topology.matrix < 0).any() and not topology.is_stable:
        raise ValueError(
            "matrix must not have negative weights that move workers apart, got "
            f"{topology.matrix.min():.6g}: compute the weights with "
            "dj.topology.from_graph."
        )
    return _connected(topology)


def _connected(topology: Topology) -> Topology:
    """Returns the topology; raises `ValueError` if it is not connected."""
    import networkx as nx

    if not topology.is_connected:
        parts = nx.number_strongly_connected_components(topology.graph)
        raise ValueError(
            f"{topology.name} must be connected, got {parts} parts that do not "
            "communicate with each other: add edges between them."
        )
    return topology


def _weighted(
    graph: "nx.Graph", number: Mapping[Hashable, int], weights: Weights
) -> np.ndarray:
    # Edges between worker indices, without self-loops.
    edges = [(number[u], number[v]) for u, v in graph.edges if u != v]
    if weights == "metropolis":
        return metropolis(len(graph), edges)
    if weights == "push":
        # sends[i, j]: whether worker j sends to worker i, itself included.
        sends = np.eye(len(graph), dtype=bool)
        for sender, receiver in edges:
            sends[receiver, sender] = True
            sends[sender, receiver] |= not graph.is_directed()
        return sends / sends.sum(0)
    matrix = np.zeros((len(graph), len(graph)))
    # The maximum degree, without self-loops.
    most = max(len(set(graph[node]) - {node}) for node in graph)
    for sender, receiver, attributes in graph.edges(data=True):
        if sender == receiver:
            continue
        weight = 1 / (1 + most) if weights == "max_degree" else attributes.get("weight")
        if weight is None or not 0 <= weight <= 1:
            raise ValueError(
                f"the edge ({sender}, {receiver}) must have a weight in [0, 1], got "
                f'{weight}: set the edge attribute "weight", or use '
                'weights="metropolis".'
            )
        matrix[number[receiver], number[sender]] = weight
        if not graph.is_directed():
            matrix[number[sender], number[receiver]] = weight
    largest_sum = matrix.sum(1).max()
    if largest_sum > 1 + TOLERANCE:
        worst = int(matrix.sum(1).argmax())
        raise ValueError(
            "the weights of each worker's neighbors must sum to at most 1, got "
            f"{largest_sum:.8g} for worker {worst}: scale them down."
        )
    # Weights in float32 can exceed one by rounding, which must not leave a worker a
    # negative weight for its own value.
    return fill_diagonal(matrix / max(1.0, largest_sum))
