"""Peers recognize equal models and settings, and refuse other ones."""

import functools
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import pytest

import decentral_jax as dj
from decentral_jax.peers._models import Models
from decentral_jax.peers._rule import Rule
from tests.support.peers.together import RING, N, new_addresses, together


def test_equal_trees_have_equal_names():
    """Although the text of their structure has the address of a function."""
    names = set()
    for _ in range(2):
        kept = jax.tree_util.Partial(lambda: 0, jnp.ones(3), 1.0)
        names.add(Models(kept, Rule(), 0).layout.name)
    assert len(names) == 1


def test_equal_compressors_have_equal_names():
    """Also those that do not describe themselves."""

    class Own(type(dj.compression.sign())):
        __repr__ = object.__repr__

    names = {Models(jnp.ones(3), Rule(Own()), 0).layout.name for _ in range(2)}
    assert len(names) == 1
    assert names != {Models(jnp.ones(3), Rule(dj.compression.sign()), 0).layout.name}


def test_other_weights_have_another_name():
    """On the same graph, too: otherwise, the mean of all models would move."""
    topologies = RING, RING.lazy(0.5), dj.topology.complete(N)
    names = [
        {
            Models(jnp.ones(3), Rule(), 0, [factor * each.matrix]).layout.name
            # Weights may differ by rounding between machines.
            for factor in (1 - 1e-15, 1.0, 1 + 1e-15)
        }
        for each in topologies
    ]
    assert [len(each) for each in names] == [1, 1, 1]
    assert len(set.union(*names)) == 3


@pytest.mark.slow
def test_other_models_are_refused_by_name():
    addresses = new_addresses(2)
    pair = dj.topology.complete(2)
    make = functools.partial(dj.peers.Peer, topology=pair, addresses=addresses)

    def run(i):
        with make(jnp.zeros(3 + i), index=i, timeout=0.1):
            pass

    with ThreadPoolExecutor(2) as threads:
        results = [threads.submit(run, i) for i in range(2)]
    for i, result in enumerate(results):
        with pytest.raises(ValueError, match=f"peer {1 - i} trains a different model"):
            result.result()


@pytest.mark.slow
def test_another_structure_is_refused():
    def program(peer, i):
        with pytest.raises(ValueError, match="shapes"):
            peer.start({"x": jnp.zeros(6)})

    together(program, topology=dj.topology.complete(1))


@pytest.mark.slow
def test_peers_with_models_of_other_sizes_notice():
    """Although neither could receive the other one's model, or only one could."""
    addresses = new_addresses(2)

    def run(i):
        given = {"index": i, "addresses": addresses, "meet": 30.0}
        with pytest.raises(ValueError, match=f"peer {1 - i} trains a different model"):
            dj.peers.Peer(jnp.zeros((2000, 5000)[i]), dj.topology.complete(2), **given)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(run, range(2)))


@pytest.mark.slow
def test_a_peer_that_went_on_alone_ignores_another_model():
    addresses = new_addresses(2)
    make = functools.partial(
        dj.peers.Peer, topology=dj.topology.complete(2), addresses=addresses
    )

    def train(peer, steps):
        for _ in range(steps):
            peer.params = peer.start(peer.params).mixed()

    def replaced():
        with make(jnp.zeros(5), index=1, meet=30.0) as peer:
            train(peer, 3)
        with pytest.raises(ValueError, match="peer 0 trains a different model"):
            make(jnp.zeros(7), index=1, meet=30.0)

    with ThreadPoolExecutor(1) as threads:
        other = threads.submit(replaced)
        with make(jnp.zeros(5), index=0, meet=30.0, timeout=2.0) as peer:
            end = time.monotonic() + 60
            while not other.done() and time.monotonic() < end:
                train(peer, 1)
                time.sleep(0.01)
        other.result()
    assert peer.step > 3
