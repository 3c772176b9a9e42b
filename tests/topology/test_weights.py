"""Rules for the weights of a graph: fastest mixing, push weights, and shares."""

import math
import sys

import networkx as nx
import numpy as np
import pytest

import decentral_jax as dj

T = dj.topology

RATIO = {
    # Smallest and largest nonzero eigenvalue of the graph's Laplacian. If all edges are
    # alike, W = I - 2 / (smallest + largest) L is the best choice (Xiao & Boyd 2004).
    "ring_10": (T.ring(10), 2 - 2 * math.cos(math.pi / 5), 4),
    "star_9": (T.star(9), 1, 9),
    "hypercube_3": (T.hypercube(3), 2, 6),
    "complete_5": (T.complete(5).lazy(0.2), 5, 5),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RATIO)
def test_fastest_mixing_equals_closed_forms(name):
    topology, smallest, largest = RATIO[name]
    fastest = T.fastest_mixing(topology)
    expected = (largest - smallest) / (largest + smallest)
    assert fastest.second_eigenvalue == pytest.approx(expected, abs=1e-5)
    assert fastest.is_stable
    assert set(fastest.graph.edges) == set(topology.graph.edges)


@pytest.mark.slow
@pytest.mark.parametrize("lowest", [-1.0, -0.3, 0.2])
def test_fastest_mixing_of_an_irregular_graph(lowest):
    graph = T.erdos_renyi(12, 0.4, 3)
    fastest = T.fastest_mixing(graph, min_eigenvalue=lowest)
    assert fastest.eigenvalues.min() > lowest - 1e-4
    assert set(fastest.graph.edges) <= set(graph.graph.edges)
    if lowest < 0:
        assert fastest.spectral_gap > 1.3 * graph.spectral_gap
    # No other weights of the same smallest eigenvalue are better.
    rng = np.random.default_rng(0)
    for _ in range(100):
        noise = rng.normal(size=(12, 12)) * (graph.matrix > 0) * 0.01
        change = np.triu(noise, 1) + np.triu(noise, 1).T
        other = fastest.matrix + change - np.diag(change.sum(1))
        values = np.linalg.eigvalsh(other)
        if values[0] >= lowest:
            assert max(values[-2], -values[0]) > fastest.second_eigenvalue - 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("lowest", [0.0, 0.5, 0.999, 0.9999, 1 - 1e-9])
@pytest.mark.parametrize("name", RATIO)
def test_fastest_mixing_with_small_weights(name, lowest):
    """The bound on the eigenvalues leaves W = I - (1 - lowest) / largest L."""
    topology, smallest, largest = RATIO[name]
    fastest = T.fastest_mixing(topology, min_eigenvalue=lowest)
    room = 1 - lowest
    assert fastest.spectral_gap / room == pytest.approx(smallest / largest, rel=1e-4)
    assert (1 - fastest.eigenvalues.min()) / room == pytest.approx(1, rel=1e-4)
    assert set(fastest.graph.edges) == set(topology.graph.edges)


@pytest.mark.medium
def test_fastest_mixing_refuses_weights_that_round_to_zero():
    with pytest.raises(ValueError, match=r"min_eigenvalue=0\.9{15} .* pass a smaller"):
        T.fastest_mixing(T.star(16), min_eigenvalue=1 - 1e-15)


@pytest.mark.slow
@pytest.mark.parametrize("n", [5, 12, 16, 28])
def test_fastest_mixing_of_a_path_has_no_negative_weights(n):
    """The best weights are 1/2, which the solver can exceed."""
    fastest = T.fastest_mixing(T.path(n))
    assert fastest.is_doubly_stochastic
    assert fastest.second_eigenvalue == pytest.approx(math.cos(math.pi / n), abs=1e-5)
    shares = np.arange(1.0, n + 1)
    np.testing.assert_allclose(shares @ T.reweighted(fastest, shares).matrix, shares)


@pytest.mark.each_commit
def test_an_exact_average_is_the_fastest():
    """It stays one all-reduce: the weights of a solver are only nearly equal."""
    complete = T.complete(5)
    assert T.fastest_mixing(complete) is complete


def test_fastest_mixing_of_one_worker():
    assert T.fastest_mixing(T.ring(1)).num_workers == 1


def test_fastest_mixing_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.raises(ImportError, match=r"pip install cvxpy"):
        T.fastest_mixing(T.ring(4))


def test_weight_rules_differ():
    path = nx.path_graph(4)
    assert T.from_graph(path).matrix[0, 0] == pytest.approx(2 / 3)
    tailed = nx.Graph([(0, 1), (1, 2), (1, 3), (3, 4)])
    assert T.from_graph(tailed).matrix[3, 4] == pytest.approx(1 / 3)
    max_degree = T.from_graph(tailed, weights="max_degree").matrix
    assert max_degree[3, 4] == max_degree[0, 1] == pytest.approx(1 / 4)


def test_push_weights_split_evenly():
    """Each column gives equal weights to the worker itself and its successors."""
    directed = nx.DiGraph([("a", "b"), ("b", "c"), ("c", "a"), ("a", "c")])
    matrix = T.from_graph(directed, weights="push").matrix
    expected = [[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]]
    np.testing.assert_allclose(matrix, expected)
    path = T.from_graph(nx.path_graph(3), weights="push").matrix
    expected = [[1 / 2, 1 / 3, 0], [1 / 2, 1 / 3, 1 / 2], [0, 1 / 3, 1 / 2]]
    np.testing.assert_allclose(path, expected)


def test_reweighted_keeps_a_weighted_mean():
    shares = np.array([0.4, 0.1, 0.1, 0.3, 0.1])
    for topology in (T.ring(5), T.star(5), T.complete(5)):
        found = T.reweighted(topology, 7 * shares).matrix
        np.testing.assert_allclose(found.sum(1), 1)
        np.testing.assert_allclose(shares @ found, shares, atol=1e-15)
        assert (found >= 0).all()
        edges = topology.matrix > 0
        np.fill_diagonal(edges, val=True)
        assert not found[~edges].any()
    np.testing.assert_allclose(found, np.tile(shares, (5, 1)))  # still exact
    equal = T.exponential(5)
    assert T.reweighted(equal, np.ones(5)) is equal


def test_reweighted_keeps_the_mean_of_nearly_equal_shares():
    shares = np.array([1.0, 1.0, 1.0, 1.005])
    found = T.reweighted(T.ring(4), shares).matrix
    np.testing.assert_allclose(shares @ found, shares, rtol=1e-12)


def test_only_the_ratios_of_shares_matter():
    shares = np.array([4.0, 1.0, 1.0, 2.0])
    expected = T.reweighted(T.ring(4), shares).matrix
    found = T.reweighted(T.ring(4), 1e-9 * shares).matrix
    np.testing.assert_allclose(found, expected, rtol=1e-12)
