"""A peer from its start to its end: listening, repeated calls, errors, and closing."""

import time
from concurrent.futures import ThreadPoolExecutor

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.peers import _transfers
from decentral_jax.peers._observer import Observer
from tests.support.peers.together import (
    ALONE,
    PAIRS,
    RING,
    TARGETS,
    N,
    new_addresses,
    together,
)

pytestmark = pytest.mark.slow


def test_peers_that_have_ended_are_shown():
    """Otherwise, the table of a run that has ended would be empty."""
    alone, addresses = dj.topology.complete(1), new_addresses(1)
    with Observer(addresses) as observer:
        with dj.peers.Peer(jnp.zeros(2), alone, index=0, addresses=addresses) as peer:
            peer.start(peer.params).mixed()
            assert observer.states(10)[0]["step"] == 0
        assert observer.states(10) == {0: None}


def test_a_second_call_of_mixed_returns_the_same():
    with dj.peers.Peer(jnp.zeros(1), outer=optax.sgd(0.5), **ALONE) as peer:
        pending = peer.start(peer.params + 1)
        assert [float(pending.mixed()[0]) for _ in range(2)] == [0.5, 0.5]
        assert len(peer.trace) == 1


def test_an_error_in_the_thread_reaches_the_program(monkeypatch):
    """The neighbor notices at once that this peer is gone."""
    addresses, empty = new_addresses(2), _transfers._empty
    errors = [MemoryError("once")]

    def short_of_memory_once(like):
        if errors:
            raise errors.pop()
        return empty(like)

    monkeypatch.setattr(_transfers, "_empty", short_of_memory_once)

    def run(i):
        given = {"index": i, "addresses": addresses, "timeout": 600.0}
        with dj.peers.Peer(jnp.zeros(2), dj.topology.complete(2), **given) as peer:
            for _ in range(3):
                peer.start(peer.params + i).mixed()

    with ThreadPoolExecutor(2) as threads:
        results = [threads.submit(run, i) for i in range(2)]
    (error,) = filter(None, (result.exception() for result in results))
    assert "can no longer exchange models, because of MemoryError" in str(error)


def test_what_has_arrived_is_mixed_also_after_close():
    def program(peer, i):
        pending = peer.start({"x": jnp.full(5, float(i))})
        while peer.received < 20:
            time.sleep(0.01)
        return pending

    for pending in together(program, topology=dj.topology.complete(2)):
        np.testing.assert_array_equal(pending.mixed()["x"], 0.5)


def test_a_peer_that_has_ended_says_so():
    with dj.peers.Peer(jnp.zeros(1), **ALONE) as finished:
        pending = finished.start(finished.params)
        finished.finish(finished.params)
        with pytest.raises(RuntimeError, match="call mixed first"):
            pending.mixed()
        with pytest.raises(RuntimeError, match="has finished, or is closed"):
            finished.start(finished.params)
    with pytest.raises(RuntimeError, match="has finished, or is closed"):
        finished.finish(finished.params)
    finished.close()


@pytest.mark.parametrize("topology", [RING, PAIRS, dj.topology.path(N)], ids=str)
def test_one_last_model(topology, caplog):
    """It is the mean, with the same bits, also after different numbers of steps."""

    def program(peer, i):
        for _ in range(i):
            peer.start(peer.params).mixed()
        return np.asarray(peer.finish({"x": jnp.array(TARGETS[i])})["x"])

    options = {"compressor": dj.compression.sign(), "radius": 0.01}
    found = together(program, topology=topology, **options)
    assert len({x.tobytes() for x in found}) == 1
    np.testing.assert_allclose(found[0], TARGETS.mean(0), atol=1e-6)
    assert not caplog.records
