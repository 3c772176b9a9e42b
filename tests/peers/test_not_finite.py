"""Values that are not finite reach no other peer, and their owner is warned."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.peers.together import ALONE, RING, TARGETS, N, together

pytestmark = pytest.mark.slow


def test_values_that_are_not_finite_reach_nobody():
    def program(peer, i):
        value = jnp.nan if i == 0 else float(i)
        return np.asarray(peer.start({"x": jnp.full(5, value)}).mixed()["x"])

    broken, one, two, three = together(program)
    assert np.isnan(broken).all()
    np.testing.assert_allclose(one, (2 * 1 + 2) / 3, rtol=1e-6)
    np.testing.assert_allclose(two, (1 + 2 + 3) / 3, rtol=1e-6)
    np.testing.assert_allclose(three, (2 * 3 + 2) / 3, rtol=1e-6)


@pytest.mark.parametrize("compressor", [None, dj.compression.sign()], ids=str)
def test_peers_recover_from_values_that_are_not_finite(compressor):
    """All start from such values, and one has them once again."""

    def program(peer, i):
        x = TARGETS[i]
        while peer.step < 200:
            broken = i == 0 and peer.step == 3
            mixed = peer.start({"x": x * jnp.nan if broken else x}).mixed()["x"]
            x = x if broken else mixed
        return x

    found = together(
        program,
        topology=RING.lazy(0.3),
        params={"x": jnp.full(5, jnp.nan)},
        compressor=compressor,
    )
    found = np.array(found)
    np.testing.assert_allclose(found, found[:1].repeat(N, axis=0), atol=1e-3)


@pytest.mark.parametrize("outer", [None, optax.sgd(1.0)], ids=["plain", "outer"])
def test_a_peer_says_when_its_own_model_is_not_finite(outer, caplog):
    with dj.peers.Peer(jnp.zeros(1), outer=outer, **ALONE) as peer:
        for value in 1.0, np.nan, np.nan, 1.0, np.inf:
            peer.start(jnp.full(1, value)).mixed()
    assert [x.partition(",")[0] for x in caplog.messages] == [
        f"the model of peer 0 is not finite in step {step}" for step in (1, 4)
    ]


def test_the_last_model_leaves_out_what_is_not_finite_and_says_so(caplog):
    def program(peer, i):
        x = jnp.full(3, np.nan if i == 0 else i, jnp.bfloat16)
        return peer.finish(x)

    zeros = jnp.zeros(3, jnp.bfloat16)
    for x in together(program, params=zeros, outer=optax.sgd(1.0)):
        assert x.dtype == jnp.bfloat16
        assert x.tolist() == [2, 2, 2]
    assert caplog.text.count("is the mean of only 3 of 4 peers") == N
