"""The manual's examples of compressed gossip converge.

If the neighbors have too much weight for the compressor, the models diverge. That
shows only with many parameters, and after hundreds of steps.
"""

import doctest

import jax
import jax.numpy as jnp
import optax
import pytest

import decentral_jax as dj
from tests.support.pages import marked

WORKERS = 8
SIZE = 1000
STEPS = 1000
NOISY_STEPS = 100


def squared_error(tx):
    """Minimizes a quadratic loss, after noise has driven the workers apart."""

    def step(carry, noise):
        params, state = carry
        grads = 0.1 * (params - 1) + noise
        updates, state = tx.update(grads, state, params)
        return (optax.apply_updates(params, updates), state), None

    def train(key):
        params = jnp.zeros(SIZE)
        noise = jax.random.normal(key, (NOISY_STEPS, SIZE))
        noise = jnp.pad(noise, ((0, STEPS - NOISY_STEPS), (0, 0)))
        (params, _), _ = jax.lax.scan(step, (params, tx.init(params)), noise)
        return jnp.mean((params - 1) ** 2)

    keys = jax.random.split(jax.random.key(0), WORKERS)
    return jax.jit(jax.vmap(train, axis_name="workers"))(keys).mean()


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["choco_sgd", "beer", "compressed_gossip", "compressed_tracking"]
)
def test_the_examples_of_the_reference_converge(name):
    scope = {}
    for example in doctest.DocTestParser().get_examples(getattr(dj, name).__doc__):
        exec(example.source, scope)
    assert squared_error(scope["tx"]) < 1e-6


@pytest.mark.slow
def test_the_example_of_peers_converges(monkeypatch):
    def replay(params, topology, compressor):
        trace = dj.peers.simulate(topology, [1.0] * WORKERS, STEPS, staleness=0)
        return dj.peers.replay(optax.sgd(0.1), topology, trace, compressor=compressor)

    monkeypatch.setattr(dj.peers, "Peer", replay)
    names = {"dj": dj, "params": None}
    exec(marked("peers-compressor"), names)
    assert squared_error(names["peer"]) < 1e-6
