"""A topology describes itself, without device arrays: repr, diameter, and plots."""

import jax
import matplotlib.pyplot as plt
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.topology import Topology

T = dj.topology


def test_repr():
    assert repr(T.ring(8)) == (
        "Topology(ring(8): 8 workers, degree 2, spectral gap 0.195)"
    )
    assert repr(T.one_peer_ring(4)) == (
        "TopologySchedule(one_peer_ring(4): 4 workers, period 2, degree 1)"
    )


@pytest.mark.parametrize("make", [T.ring, T.star, T.exponential])
def test_repr_of_many_workers_computes_nothing(make):
    """Error messages show topologies, too."""
    topology = make(1000)
    before = set(vars(topology))
    assert repr(topology) == f"Topology({topology.name}: 1000 workers)"
    assert set(vars(topology)) == before


def test_diameter_of_a_disconnected_graph():
    topology = Topology(np.kron(np.eye(2), np.full((2, 2), 0.5)), "two pairs")
    with pytest.raises(ValueError, match=r"two pairs is not connected"):
        _ = topology.diameter


def test_plots_draw():
    ax = T.star(5).plot()
    assert "star(5)" in ax.get_title()
    figure, own = plt.subplots()
    assert T.exponential(5).plot(own) is own
    assert len(T.one_peer_exponential(8).plot()) == 3
    places = {i: (float(i), -1.0) for i in range(4)}
    nodes, *_ = T.path(4).plot(positions=places).collections
    np.testing.assert_array_equal(nodes.get_offsets(), list(places.values()))
    figure.canvas.draw()
    plt.close("all")


def test_topologies_create_no_device_arrays():
    # These references keep the collector from freeing other tests' arrays meanwhile.
    before = jax.live_arrays()
    topologies = [T.base_graph(12, 2), T.exact_factors(T.erdos_renyi(10, 0.5, 1))]
    assert len(jax.live_arrays()) == len(before), f"{topologies} hold device arrays"
