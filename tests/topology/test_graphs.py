"""Static topologies: graphs against networkx, and spectra against closed forms."""

import math

import networkx as nx
import numpy as np
import pytest

import decentral_jax as dj
from tests.support.topologies import STATIC, assert_doubly_stochastic

T = dj.topology


@pytest.mark.parametrize("name", STATIC)
def test_static_graphs(name):
    topology, graph = STATIC[name]
    matrix = topology.matrix
    assert_doubly_stochastic(matrix)
    assert topology.is_doubly_stochastic
    assert topology.is_connected
    assert topology.is_symmetric == (graph is not None)
    assert not matrix.flags.writeable
    if graph is None:
        return
    np.testing.assert_array_equal(matrix, matrix.T)
    assert topology.num_workers == len(graph)
    assert topology.max_degree == max(dict(graph.degree).values())
    assert topology.diameter == (nx.diameter(graph) if len(graph) > 1 else 0)
    assert nx.is_isomorphic(topology.graph.to_undirected(), graph)


@pytest.mark.parametrize("name", STATIC)
def test_spectral_facts_equal_those_of_numpy(name):
    topology, _ = STATIC[name]
    n = topology.num_workers
    # W is doubly stochastic: subtracting 1 / n leaves the other eigenvalues.
    rest = np.abs(np.linalg.eigvals(topology.matrix - 1 / n))
    assert topology.second_eigenvalue == pytest.approx(rest.max(), abs=1e-9)
    assert topology.spectral_gap == pytest.approx(1 - rest.max(), abs=1e-9)
    assert 0 < topology.spectral_gap <= 1


@pytest.mark.parametrize("n", [3, 4, 8, 15])
def test_ring_eigenvalues(n):
    expected = 1 / 3 + 2 / 3 * np.cos(2 * np.pi * np.arange(n) / n)
    np.testing.assert_allclose(
        np.sort(T.ring(n).eigenvalues), np.sort(expected), atol=1e-12
    )
    second = np.sort(np.abs(expected))[-2]
    assert T.ring(n).second_eigenvalue == pytest.approx(second, abs=1e-12)


@pytest.mark.parametrize("dimension", [1, 2, 5])
def test_hypercube_eigenvalues(dimension):
    values = [
        (1 + dimension - 2 * k) / (1 + dimension)
        for k in range(dimension + 1)
        for _ in range(math.comb(dimension, k))
    ]
    np.testing.assert_allclose(
        np.sort(T.hypercube(dimension).eigenvalues), np.sort(values), atol=1e-12
    )


def test_the_rings_of_the_detag_paper():
    ring = T.ring(16).lazy(0.75)
    np.testing.assert_allclose(ring.matrix[0, [15, 0, 1]], [0.25, 0.5, 0.25])
    assert ring.spectral_gap == pytest.approx(0.5 - 0.5 * math.cos(math.pi / 8))
    gaps = [ring.lazy(kappa).spectral_gap for kappa in (1, 0.1, 0.05, 0.01)]
    np.testing.assert_allclose(gaps, [3.8e-2, 3.8e-3, 1.9e-3, 3.8e-4], rtol=2e-2)
    assert ring.lazy(0.1).name == "ring(16).lazy(0.75).lazy(0.1)"


def test_other_closed_forms():
    assert T.complete(9).second_eigenvalue == pytest.approx(0, abs=1e-12)
    np.testing.assert_array_equal(T.complete(4).matrix, np.full((4, 4), 0.25))
    # The slowest modes of a star are differences between leaves.
    assert T.star(6).second_eigenvalue == pytest.approx(1 - 1 / 6)
    # Ying et al. 2021, Proposition 1: for even n the gap is 2 / (1 + ceil(log2 n)).
    for n in (8, 12, 64):
        degree = math.ceil(math.log2(n))
        assert T.exponential(n).spectral_gap == pytest.approx(2 / (1 + degree))
        assert T.exponential(n).max_degree == degree


def test_exponential_sends_ahead():
    assert sorted(T.exponential(8).graph.successors(3)) == [4, 5, 7]


def test_grid_numbers_workers_row_by_row():
    assert sorted(T.grid(3, 4).graph.successors(5)) == [1, 4, 6, 9]
    assert sorted(T.torus(3, 4).graph.successors(0)) == [1, 3, 4, 8]


def test_erdos_renyi_depends_only_on_the_seed():
    one, two = T.erdos_renyi(20, 0.3, 5), T.erdos_renyi(20, 0.3, 6)
    np.testing.assert_array_equal(one.matrix, T.erdos_renyi(20, 0.3, 5).matrix)
    assert (one.matrix != two.matrix).any()
    assert T.erdos_renyi(5, 1.0, 0).max_degree == 4


@pytest.mark.parametrize("directed", [False, True])
@pytest.mark.parametrize(("n", "shifts"), [(1, 2), (2, 1), (17, 4), (64, 3)])
def test_equi_static_equals_the_formula_of_the_paper(n, shifts, directed):
    """Song et al. 2022, equations (5) and (8), from the distances of worker 0."""
    topology = T.equi_static(n, shifts, directed=directed, seed=1)
    assert_doubly_stochastic(topology.matrix)
    assert topology.is_connected
    assert topology.is_symmetric or directed
    drawn = np.round(shifts * topology.matrix[1:, 0] * n / max(n - 1, 1), 9)
    expected = np.eye(n) / n if n > 1 else np.eye(1)
    for u, times in enumerate(drawn, 1):
        for i in range(n):
            expected[(i + u) % n, i] += times * (n - 1) / n / shifts
    np.testing.assert_allclose(topology.matrix, expected, atol=1e-12)
    assert topology.max_degree <= shifts * (1 if directed else 2)


@pytest.mark.slow
def test_the_gap_of_equi_static_does_not_depend_on_the_number_of_workers():
    gaps = [T.equi_static(2**k, 2 * k, directed=True).spectral_gap for k in (4, 6, 9)]
    assert min(gaps) > 0.35
