"""Factors: rounds on a graph whose product is the exact average."""

import networkx as nx
import pytest

import decentral_jax as dj
from tests.support.topologies import STATIC, assert_exact_factors

T = dj.topology


@pytest.mark.parametrize("name", STATIC)
def test_exact_factors(name):
    topology, _ = STATIC[name]
    if not topology.is_symmetric:
        return
    assert_exact_factors(topology)


@pytest.mark.parametrize(
    "topology",
    [
        *[T.ring(n) for n in (2, 3, 5, 8, 16)],
        T.ring(8).lazy(0.1),
        *[T.hypercube(dimension) for dimension in (1, 2, 3, 5)],
        T.complete(7),
        T.path(8),
        T.from_graph(nx.petersen_graph()),
    ],
    ids=lambda topology: topology.name,
)
def test_as_few_factors_as_the_diameter(topology):
    assert len(T.exact_factors(topology)) == topology.diameter


def test_factors_of_graphs_that_are_not_symmetric():
    graph = nx.DiGraph([(0, 1), (1, 0), (1, 2), (2, 1), (2, 3), (3, 2)])
    nx.set_edge_attributes(graph, {e: 0.1 + 0.1 * e[0] for e in graph.edges}, "weight")
    topology = T.from_graph(graph, weights="given")
    assert not topology.is_column_stochastic
    assert_exact_factors(topology)
