"""On a model with what real ones have, each array ends near that of the all-reduce.

The optimizer is passed as it is. An array's distance from the all-reduce's is measured
against how far the all-reduce has moved it, so a small array cannot hide among large
ones, and what the all-reduce leaves alone must keep its bits.
"""

import functools
import itertools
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
RECIPES = "adamw", "adamw without decay of tables", "sgd"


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


def on_sites(recipe, period=10):
    optimizer = real_model.recipe(recipe)
    step = jax.jit(functools.partial(take_step, optimizer))
    options = {"period": period, "num_steps": STEPS, "quorum": WORKERS}
    options["outer"] = "adaptive"  # The flat rule compiles for minutes here.
    if period and recipe == "sgd":
        options["outer"] = "average"  # as the manual advises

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


with_streaming = functools.partial(with_send_less, streaming=True)
METHODS = {
    "all-reduce": lambda name: in_one_job(dj.all_reduce_sgd(real_model.recipe(name))),
    "send_less": functools.partial(with_send_less, ratio=30),
    "ratio 200": functools.partial(with_send_less, ratio=200),
    "different_data": functools.partial(with_send_less, ratio=30, different_data=True),
    "flat": functools.partial(with_send_less, ratio=30, outer="flat"),
    "flat 200": functools.partial(with_send_less, ratio=200, outer="flat"),
    "sites": on_sites,
    "streaming sites": functools.partial(on_sites, period=None),
    "streaming": functools.partial(with_streaming, ratio=30),
    "streaming 200": functools.partial(with_streaming, ratio=200),
    "streaming, different_data": functools.partial(
        with_streaming, ratio=30, different_data=True
    ),
}
# Other methods have each of their options.
COMBINATIONS = "flat 200", "streaming 200", "streaming, different_data"


@functools.cache
def trained(method, recipe):
    return real_model.parts(METHODS[method](recipe))


def expected_failure(method, recipe, array):
    """Returns why a rule misses a case by far."""
    is_idle = array in ("unused rows", "idle expert")
    if is_idle and method == "sites" and recipe != "sgd":
        return "the outer step of format 1 rescales whole arrays"
    return None


def cases():
    methods = [name for name in METHODS if name != "all-reduce"]
    for case in itertools.product(methods, RECIPES, real_model.parts(START)):
        # The methods take the recipes in turn.
        has_turn = case[1] == RECIPES[methods.index(case[0]) % len(RECIPES)]
        is_sampled = has_turn and case[0] not in COMBINATIONS
        marks = [pytest.mark.slow if is_sampled else pytest.mark.sweep]
        if reason := expected_failure(*case):
            marks.append(pytest.mark.xfail(reason=reason, raises=AssertionError))
        yield pytest.param(*case, marks=marks)


@pytest.mark.parametrize(("method", "recipe", "array"), list(cases()))
def test_an_array_ends_near_that_of_the_all_reduce(method, recipe, array):
    expected = trained("all-reduce", recipe)[array]
    distance = np.linalg.norm(trained(method, recipe)[array] - expected)
    movement = np.linalg.norm(expected - real_model.parts(START)[array])
    assert distance <= TOLERANCE * movement
