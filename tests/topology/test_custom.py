"""Topologies from a user's own graph or matrix."""

import networkx as nx
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import decentral_jax as dj
from tests.support.topologies import assert_doubly_stochastic, assert_exact_factors

T = dj.topology
SLOW = [HealthCheck.too_slow]  # a loaded machine is not a failure


def test_weights_that_miss_one_by_rounding_leave_none_negative():
    graph = nx.complete_graph(4)
    for weight, pairs in (
        (0.1, [(0, 1), (2, 3)]),
        (0.34, [(0, 2), (1, 3)]),
        (0.56, [(0, 3), (1, 2)]),
    ):
        graph.add_edges_from(pairs, weight=weight)
    assert T.from_graph(graph, weights="given").is_doubly_stochastic


def test_given_weights_may_exceed_one_by_the_rounding_of_float32():
    matrix = (1 - np.eye(4, dtype=np.float32)) / 3
    topology = T.from_graph(nx.from_numpy_array(matrix), weights="given")
    assert topology.is_doubly_stochastic
    np.testing.assert_allclose(topology.matrix, matrix, rtol=1e-6)


def test_from_graph_weights():
    graph = nx.Graph(name="kite")
    graph.add_edge("a", ("b", 1), weight=0.5)
    graph.add_edge("a", 2.5, weight=0.2)
    graph.add_edge("a", "a", weight=0.9)  # ignored: the diagonal takes the rest
    metropolis = T.from_graph(graph)
    assert metropolis.name == "kite"
    third = 1 / 3
    expected = [[third, third, third], [third, 2 * third, 0], [third, 0, 2 * third]]
    np.testing.assert_allclose(metropolis.matrix, expected)
    np.testing.assert_allclose(
        T.from_graph(graph, weights="max_degree").matrix, expected
    )
    np.testing.assert_allclose(
        T.from_graph(graph, weights="given").matrix,
        [[0.3, 0.5, 0.2], [0.5, 0.5, 0], [0.2, 0, 0.8]],
        atol=1e-12,
    )


def test_directed_graph_with_given_weights():
    graph = nx.DiGraph()
    graph.add_weighted_edges_from([(0, 1, 0.5), (1, 2, 0.25), (2, 0, 0.75)])
    topology = T.from_graph(graph, weights="given")
    np.testing.assert_allclose(
        topology.matrix, [[0.25, 0, 0.75], [0.5, 0.5, 0], [0, 0.25, 0.75]]
    )
    assert topology.is_row_stochastic
    assert not topology.is_column_stochastic
    assert sorted(topology.graph.edges) == [(0, 1), (1, 2), (2, 0)]


def test_rounding_errors_are_neither_negative_weights_nor_edges():
    rows = np.array([np.roll([0, 1, 3, 3, 3, 3], i) for i in range(6)]) / 13
    rows[1] = [0.5, 0, 0.5, 0, 0, 0]
    # The diagonal gets -2e-16 where a row already sums to one.
    filled = rows + np.diag(1 - rows.sum(1))
    assert filled.min() < 0
    for matrix in filled, filled.T:
        assert dj.topology.from_matrix(matrix).matrix.min() == 0
    ring = dj.topology.ring(8)
    values, vectors = np.linalg.eigh(ring.matrix)
    computed = dj.topology.from_matrix(vectors * values @ vectors.T)
    assert (computed.max_degree, computed.is_doubly_stochastic) == (2, True)


def test_from_matrix_accepts_columns_that_sum_to_one():
    matrix = np.array([[0.5, 0.2, 0.5], [0.5, 0.4, 0.0], [0.0, 0.4, 0.5]])
    topology = T.from_matrix(matrix)
    assert topology.is_column_stochastic
    assert not topology.is_row_stochastic
    assert not topology.is_doubly_stochastic
    matrix[0, 0] = 9  # the topology has its own copy
    assert topology.matrix[0, 0] == 0.5


@pytest.mark.parametrize("as_array", [np.float32, np.array, list])
def test_from_matrix_accepts_float32_lists_and_tables(as_array):
    topology = T.from_matrix(as_array(T.ring(5).matrix.tolist()))
    assert topology.matrix.dtype == np.float64
    assert topology.is_doubly_stochastic
    assert topology.is_symmetric


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    "topology",
    [T.ring(2), T.ring(4), T.star(9), T.exponential(6), T.erdos_renyi(40, 0.2, 0)],
    ids=repr,
)
def test_near_sums_are_corrected(topology, dtype):
    """Otherwise the mean would drift: by 9.7% in 1e5 rounds at the tolerance."""
    exact = topology.matrix
    noise = np.random.default_rng(0).uniform(-1e-7, 1e-7, exact.shape)
    for scale in (1, 1 + 9e-7, 1 + (noise + noise.T), 1 + noise):
        found = T.from_matrix((exact * scale).astype(dtype))
        rounding = 2.0**-52 * max(4, len(exact))
        assert abs(found.matrix.sum(0) - 1).max() <= rounding
        assert abs(found.matrix.sum(1) - 1).max() <= rounding
        assert ((found.matrix != 0) == (exact != 0)).all()
        assert (found.matrix >= 0).all()
        np.testing.assert_allclose(found.matrix, exact, atol=1e-6)
        if topology.is_symmetric:
            np.testing.assert_array_equal(found.matrix, found.matrix.T)


def test_near_sums_of_one_side_are_corrected():
    matrix = np.array([[0.5, 0.2, 0.5], [0.5, 0.4, 0.0], [0.0, 0.4, 0.5]])
    for near, axis in ((matrix, 0), (matrix.T, 1)):
        found = T.from_matrix(near * (1 - 9e-7)).matrix
        np.testing.assert_allclose(found.sum(axis), 1, rtol=0, atol=1e-15)
        np.testing.assert_allclose(found, near, rtol=1e-6)


def test_near_sums_that_cannot_be_corrected():
    """The edge of small weight is on no permutation within the graph."""
    matrix = np.array([[4e-7, 1, 0], [0, 0, 1], [1, 0, 0]])
    with pytest.raises(ValueError, match="no weights on its edges"):
        T.from_matrix(matrix)


@st.composite
def connected_graphs(draw, max_workers=14):
    """A random spanning tree plus random edges."""
    n = draw(st.integers(2, max_workers))
    parents = [draw(st.integers(0, node - 1)) for node in range(1, n)]
    pairs = st.tuples(st.integers(0, n - 1), st.integers(0, n - 1))
    extra = draw(st.lists(pairs, max_size=2 * n))
    graph = nx.Graph(list(enumerate(parents, start=1)))
    graph.add_edges_from((u, v) for u, v in extra if u != v)
    return graph


@pytest.mark.slow
@settings(max_examples=60, deadline=None, suppress_health_check=SLOW)
@given(connected_graphs(), st.floats(0.01, 1))
def test_random_connected_graphs(graph, kappa):
    for topology in (T.from_graph(graph), T.from_graph(graph, weights="max_degree")):
        assert_doubly_stochastic(topology.matrix)
        assert topology.is_symmetric
        assert 0 < topology.spectral_gap <= 1
        assert topology.max_degree == max(dict(graph.degree).values())
        gap = topology.lazy(kappa).spectral_gap
        assert 0 < gap <= 1
    assert_exact_factors(T.from_graph(graph))


@pytest.mark.parametrize("weights", ["metropolis", "max_degree", "given", "push"])
@pytest.mark.parametrize("nodetype", [int, str])
def test_nodes_of_a_file_are_numbered_as_asked(nodetype, weights):
    """They appear in the order of the edges, and worker i is not machine i."""
    lines = ["0 3 0.25", "3 1 0.25", "1 2 0.25"]
    graph = nx.read_weighted_edgelist(lines, nodetype=nodetype)
    assert list(graph) == list(map(nodetype, [0, 3, 1, 2]))
    nodes = map(nodetype, range(4))
    matrix = T.from_graph(graph, weights=weights, nodes=nodes).matrix
    edges = {(i, j) for i, j in np.argwhere(matrix).tolist() if i < j}
    assert edges == {(0, 3), (1, 3), (1, 2)}
    with pytest.raises(ValueError, match="nodes must be those of the graph"):
        T.from_graph(graph, weights=weights, nodes=[0, 1, 2])
