"""The links between chips that the benchmarks route messages over."""

import itertools

import pytest

from benchmarks.compiled.links import NETWORK, loads, route
from decentral_jax._workers._placement import Network
from tests.support.chips import chips


def test_messages_share_links():
    """On a line of four chips, the middle link has two messages each way."""
    network = Network([(0, (x,)) for x in range(4)], [0] * 4, (0,))
    found = loads(network, [(0, 2), (1, 3), (3, 0)])
    links = {(0, 1): 1, (1, 2): 2, (2, 3): 1, (3, 2): 1, (2, 1): 1, (1, 0): 1}
    assert found == {((0, (a,)), (0, (b,))): n for (a, b), n in links.items()}


@pytest.mark.parametrize(
    ("size", "kind", "wraps"),
    [
        ((16, 16), "TPU v5 lite", True),
        ((8, 16), "TPU v6 lite", False),
        ((4, 4, 4), "TPU v5", True),
        ((4, 4, 2), "TPU v5", False),
    ],
)
def test_ends_of_an_axis(size, kind, wraps):
    """Only whole pods of two dimensions, and whole cubes of three, are rings."""
    devices = chips(*size, device_kind=kind)
    network = Network.of(devices)
    assert network is not None
    places = [tuple(device.coords) for device in devices]
    first, last = places.index((0, 0, 0)), places.index((size[0] - 1, 0, 0))
    for pair in ((first, last), (last, first)):
        assert len(route(network, *pair)) == (1 if wraps else size[0] - 1)
    # From chip to chip, and around the ring in the shorter direction.
    links = route(network, places.index((1, 0, 0)), last)
    assert len(links) == (2 if wraps else size[0] - 2)
    assert all(a[1] == b[0] for a, b in itertools.pairwise(links))


def test_messages_between_slices():
    """They leave one host and enter another one; within a host, none is shared."""
    devices = chips(4, 4, slices=2)
    network = Network.of(devices)
    assert network is not None
    found = loads(network, [(0, 16), (1, 20), (0, 1)])
    assert found[("host", 0), NETWORK] == 2
    assert found[NETWORK, ("host", 4)] == found[NETWORK, ("host", 5)] == 1
    assert len(found) == 4
