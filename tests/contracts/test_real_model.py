"""On a model with what real ones have, each array ends near that of the all-reduce.

The optimizer is passed as it is. An array's distance from the all-reduce's is measured
against how far the all-reduce has moved it, so a small array cannot hide among large
ones, and what the all-reduce leaves alone must keep its bits.
"""

import functools
import tempfile
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support import real_model
from tests.support.real_model import BATCHES, START, STEPS, WORKERS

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


def on_sites(recipe):
    optimizer = real_model.recipe(recipe)
    step = jax.jit(functools.partial(take_step, optimizer))
    options = {"period": 10, "num_steps": STEPS, "quorum": WORKERS}
    options["outer"] = "adaptive"  # The flat rule compiles for minutes here.

    def train(folder, i):
        with dj.sites.Site(START, folder, overlap=False, poll=0.02, **options) as site:
            params, state = site.params, optimizer.init(site.params)
            while site.step < STEPS:
                batch = {key: x[i, site.step] for key, x in BATCHES.items()}
                params, state = step((params, state), batch)
                params = site.sync(params)
            return site.finish(params)

    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(WORKERS) as pool:
        first, *_ = pool.map(train, [folder] * WORKERS, range(WORKERS))
    return first


def with_send_less(recipe, **options):
    optimizer = real_model.recipe(recipe)
    return in_one_job(dj.send_less(optimizer, num_steps=STEPS, **options))


METHODS = {
    "all-reduce": lambda name: in_one_job(dj.all_reduce_sgd(real_model.recipe(name))),
    "send_less": functools.partial(with_send_less, ratio=30),
    "different_data": functools.partial(with_send_less, ratio=30, different_data=True),
    "sites": on_sites,
}
RUNS = [
    ("send_less", "adamw without decay of tables"),
    ("different_data", "sgd"),
    ("sites", "adamw"),
]


@functools.cache
def trained(method, recipe):
    return real_model.parts(METHODS[method](recipe))


@pytest.mark.parametrize("array", real_model.parts(START))
@pytest.mark.parametrize(("method", "recipe"), RUNS)
def test_an_array_ends_near_that_of_the_all_reduce(method, recipe, array, request):
    if method == "sites" and array in ("unused rows", "idle expert"):
        reason = "the outer step of format 1 rescales whole arrays"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError))
    expected = trained("all-reduce", recipe)[array]
    distance = np.linalg.norm(trained(method, recipe)[array] - expected)
    movement = np.linalg.norm(expected - real_model.parts(START)[array])
    assert distance <= TOLERANCE * movement
