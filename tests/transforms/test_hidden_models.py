"""The advised chains around algorithms that keep a model in their state."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.layouts import named, nested_vmap

pytestmark = pytest.mark.slow

BLOCK, RING = dj.compression.random_block(4), dj.topology.ring(8)
PROJECT = dj.project(lambda x: jnp.clip(x, -1, 1))
PROJECTED_SGD = optax.chain(optax.sgd(0.1), PROJECT)
TRACE = dj.traces.round_robin(8, 300)


def train(tx, shape=8, dtype="float32", target=3.0, start=0.0, initial=0.0):
    """Returns the model to evaluate. By default, the optimum is outside of the set."""
    sizes = named(shape)

    def run(params, initial, target):
        def step(carry, _):
            params, state = carry
            updates, state = tx.update(params - target, state, params)
            return (optax.apply_updates(params, updates), state), None

        (params, state), _ = jax.lax.scan(step, (params, tx.init(initial)), length=300)
        return dj.eval_params(state, params, tuple(sizes)), params

    arrays = (
        jnp.full((*sizes.values(), 10), x, dtype) for x in (start, initial, target)
    )
    return np.float32(jax.jit(nested_vmap(run, shape))(*arrays))


@pytest.mark.parametrize(
    "tx",
    [
        optax.chain(dj.ef_sgd(0.1, BLOCK), PROJECT),
        dj.sgd_ia(PROJECTED_SGD, ratio=4),
        dj.asynchronous(PROJECTED_SGD, TRACE),
    ],
    ids=["ef_sgd", "sgd_ia", "asynchronous"],
)
def test_the_remedies_find_the_best_model_in_the_set(tx, warnings):
    np.testing.assert_allclose(train(tx), 1, atol=0.01)
    assert not warnings.messages


@pytest.mark.parametrize("variant", ["DEF-A", "DEF"])
def test_a_large_detach_keeps_the_model_within_a_step(variant, warnings):
    algorithm = dj.detached_sgd(0.1, BLOCK, variant=variant, detach=0.6)
    model, params = train(optax.chain(algorithm, PROJECT))
    np.testing.assert_allclose(params, 1, atol=0.01)
    np.testing.assert_allclose(model, 1, atol=0.1 * (3 - 1))  # rate times gradient
    assert not warnings.messages


def test_iterate_averaging_after_gossip_finds_the_optimum(warnings):
    averaging, target = dj.iterate_averaging(0.25), np.arange(8.0)[:, None]
    model, _ = train(optax.chain(dj.d_psgd(0.1, RING), averaging), target=target)
    np.testing.assert_allclose(model, 3.5, atol=0.01)
    assert not warnings.messages


def test_iterate_averaging_after_gossip_starts_from_each_workers_own_model():
    tx = optax.chain(dj.d_psgd(0.001, RING), dj.iterate_averaging(0.25))
    start = np.arange(8.0)[:, None]
    np.testing.assert_array_equal(
        train(tx, start=start), train(tx, start=start, initial=start)
    )
