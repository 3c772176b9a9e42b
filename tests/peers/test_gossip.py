"""If nobody is missing, peers compute what workers in lock-step compute."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from tests.support.peers.together import (
    PAIRS,
    RING,
    STEPS,
    TARGETS,
    N,
    in_lock_step,
    together,
    train,
)


@pytest.mark.slow
@pytest.mark.parametrize("topology", [RING, PAIRS, dj.topology.complete(N)], ids=str)
def test_equals_decentralized_sgd(topology):
    found = together(train, topology=topology)
    tx = dj.d_psgd(optax.sgd(0.1, momentum=0.9), topology)
    expected = in_lock_step(tx, STEPS)
    np.testing.assert_allclose(found, expected, atol=1e-6)


COMPRESSORS = [dj.compression.top_k(k=2), dj.compression.sign()]


@pytest.mark.slow
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
def test_compressed_changes_equal_compressed_gossip(compressor):
    """With gradients that do not depend on the parameters.

    Peers mix the model of the last step, and then add the update. `compressed_gossip`
    adds the update first.
    """

    def program(peer, i):
        x = peer.params["x"]
        while peer.step < STEPS:
            pending = peer.start({"x": x})
            x = pending.mixed()["x"] - 0.1 * (0.9**peer.step) * TARGETS[i]
        return peer.start({"x": x}).mixed()["x"]

    found = together(program, topology=RING.lazy(0.4), compressor=compressor)
    gossip = dj.compressed_gossip(RING, compressor, consensus_rate=0.4)

    def alone(target):
        def step(carry, t):
            x, state = carry
            updates, state = gossip.update(-0.1 * 0.9**t * target, state, x)
            return (x + updates, state), None

        carry = jnp.zeros(5), gossip.init(jnp.zeros(5))
        return lax.scan(step, carry, jnp.arange(1.0, STEPS + 1))[0][0]

    expected = jax.vmap(alone, axis_name="workers")(TARGETS)
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.slow
def test_compression_saves_bytes():
    """Equal first models do not travel, and then only their changes do."""
    codec = dj.compression.top_k(k=3)

    def program(peer, i):
        mixed, steps = peer.params, 10
        while peer.step < steps:
            mixed = peer.start(mixed).mixed()
        return peer.received

    params = {"x": jnp.zeros(1000)}
    whole = together(program, params=params)
    assert whole == [2 * 9 * 4000] * N
    changes = together(program, params=params, compressor=codec)
    assert changes == [2 * 10 * 3 * 8] * N


@pytest.mark.slow
def test_the_trace_says_whose_models_were_used():
    traces = together(lambda peer, i: (train(peer, i, steps=3), peer.trace)[1])
    for i, trace in enumerate(traces):
        neighbors = {(i - 1) % N, (i + 1) % N}
        expected = [(t, dict.fromkeys(neighbors, t), False) for t in range(3)]
        assert [(each.step, each.steps, each.joined) for each in trace] == expected


def test_negative_weights_are_refused():
    """Peers mix models of different steps, which negative weights could drive apart."""
    star = dj.topology.from_matrix([[-0.2, 0.6, 0.6], [0.6, 0.4, 0], [0.6, 0, 0.4]])
    with pytest.raises(ValueError, match="must not have negative weights"):
        dj.peers.Peer(jnp.zeros(2), star, index=0, addresses=["127.0.0.1:1"] * 3)
