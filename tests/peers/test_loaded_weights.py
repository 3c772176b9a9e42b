"""A peer with an outer optimizer must know the weights at which local steps begin."""

import numpy as np
import optax
import pytest

import decentral_jax as dj

pytestmark = pytest.mark.slow

INITIAL, LOADED = np.random.default_rng(0).normal(size=(2, 40, 50)).astype("float32")


def exchanged(given, params, step=0):
    """Returns the model after three exchanges without local steps in between."""
    outer, alone = optax.sgd(0.7, momentum=0.6), dj.topology.complete(1)
    me = {"index": 0, "addresses": ["127.0.0.1:0"]}
    with dj.peers.Peer(given, alone, outer=outer, **me) as peer:
        peer.step = step
        for _ in range(3):
            params = peer.start(params).mixed()
    return params


@pytest.mark.parametrize(("given", "step"), [(LOADED, 0), (INITIAL, 5)])
def test_weights_loaded_first_or_with_a_step_stay(given, step, caplog):
    np.testing.assert_array_equal(exchanged(given, LOADED, step), LOADED)
    assert not caplog.records
