"""On a model with what real ones have, each array ends near that of the all-reduce.

The optimizer is passed as it is. An array's distance from the all-reduce's is measured
against how far the all-reduce has moved it, so a small array cannot hide among large
ones, and what the all-reduce leaves alone must keep its bits.
"""

import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support import real_model
from tests.support.real_model import BATCHES, START, STEPS

pytestmark = pytest.mark.slow

# Of the all-reduce's movement.
TOLERANCE = 0.25


def take_step(tx, carry, batch):
    params, state = carry
    with jax.numpy_dtype_promotion("standard"):
        grads = jax.grad(real_model.loss)(params, batch)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state


def in_one_job(tx):
    def worker(batches):
        def step(carry, batch):
            return take_step(tx, carry, batch), None

        (params, state), _ = jax.lax.scan(step, (START, tx.init(START)), batches)
        return dj.eval_params(state, params)

    models = jax.jit(jax.vmap(worker, axis_name="workers"))(BATCHES)
    return jax.tree.map(lambda x: x[0], jax.device_get(models))


@pytest.fixture(scope="module")
def trained():
    """The arrays after an all-reduce, and after `send_less`."""
    optimizer = real_model.recipe("adamw without decay of tables")
    less = dj.send_less(optimizer, ratio=30, num_steps=STEPS)
    return [
        real_model.parts(in_one_job(x)) for x in (dj.all_reduce_sgd(optimizer), less)
    ]


@pytest.mark.parametrize("array", real_model.parts(START))
def test_an_array_ends_near_that_of_the_all_reduce(array, trained):
    expected, found = (arrays[array] for arrays in trained)
    distance = np.linalg.norm(found - expected)
    movement = np.linalg.norm(expected - real_model.parts(START)[array])
    assert distance <= TOLERANCE * movement
