"""The first call of a step warns if all workers draw the same random numbers."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj

KEYS = {"typed": jax.random.key, "raw": jax.random.PRNGKey}


def draw(key):
    return jax.random.normal(key, (3,))


def in_a_loop(key):
    def step(key, _):
        key, new = jax.random.split(key)
        return key, draw(new)

    return jax.lax.scan(step, key, length=2)[1]


# Functions of a key that is equal on all workers, and of a number that is not.
STEPS = {
    "plain": lambda key, _: draw(key),
    "loop": lambda key, _: in_a_loop(key),
    "step number": lambda key, _: draw(jax.random.fold_in(key, 7)),
    "index": lambda key, _: draw(jax.random.fold_in(key, dj.worker_index())),
    "own number": lambda key, number: draw(jax.random.fold_in(key, number)),
    "own part": lambda key, _: draw(jax.random.split(key)[dj.worker_index()]),
}


@pytest.mark.parametrize("kind", KEYS)
@pytest.mark.parametrize("name", STEPS)
def test_the_warning_comes_exactly_if_the_numbers_are_equal(name, kind, caplog):
    workers = dj.Workers(2)
    key = workers.replicate(KEYS[kind](0))
    assert not caplog.messages
    step = workers.spmd(STEPS[name])
    for _ in range(2):
        first, second = workers.gather(step(key, np.arange(2, dtype=np.int32)))
    assert len(caplog.messages) == int(np.array_equal(first, second))
    assert all("same PRNG key at key," in message for message in caplog.messages)


def test_keys_of_layers_can_be_made_different_before_the_first_draw(caplog):
    def own_keys(model):
        keys = nnx.state(model, nnx.RngKey)
        own = jax.tree.map(lambda key: jax.random.fold_in(key, dj.worker_index()), keys)
        nnx.update(model, own)

    def masks(model):
        step = workers.spmd(lambda model: model(jnp.ones(32)), in_place=True)
        return workers.gather(step(model))

    workers = dj.Workers(2)
    model = workers.replicate(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
    workers.spmd(own_keys, in_place=True)(model)
    assert not np.array_equal(*masks(model))
    assert not caplog.messages
    model = workers.replicate(nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
    assert np.array_equal(*masks(model))
    (message,) = caplog.messages
    assert "same PRNG key at model.rngs.key" in message
    assert "jax.random.fold_in(key, dj.worker_index())" in message


def test_keys_that_are_shared_or_unused_are_not_reported(caplog):
    workers, key = dj.Workers(2), jax.random.key(0)
    workers.spmd(draw, shared_argnames="key")(key)
    workers.spmd(lambda key: jax.random.key_data(key))(workers.replicate(key))
    workers.spmd(lambda key: (draw(key), 1.0)[1])(workers.replicate(key))
    assert not caplog.messages


def test_noise_on_averaged_gradients_is_meant_to_be_equal(caplog, standard_promotion):
    workers = dj.Workers(2)
    tx = dj.all_reduce_sgd(optax.noisy_sgd(0.1, key=0))
    params = jnp.ones(3)
    params, state = workers.replicate((params, tx.init(params)))
    updates, _ = workers.spmd(tx.update)(params, state, params)
    assert np.array_equal(*workers.gather(updates))
    assert not caplog.messages
