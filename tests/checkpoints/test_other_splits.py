"""A state of `dj.sharded` opens with other devices per worker, and in earlier forms."""

import functools

import chex
import jax
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints

pytestmark = pytest.mark.usefixtures("standard_promotion")

SHAPES = {"rows": (8, 6), "square": (8, 8), "small": (4, 6), "bias": (3,)}
SPLIT = {"rows": 0, "square": 1, "small": 0}
SPECS = {k: P(*[None] * SPLIT[k], "fsdp") if k in SPLIT else P() for k in SHAPES}


def random_tree(seed, *leading):
    rng = np.random.default_rng(seed)
    return {k: rng.standard_normal(leading + x, np.float32) for k, x in SHAPES.items()}


def start(tx, devices):
    workers = dj.Workers(2, inner={"fsdp": devices})
    params = workers.replicate(random_tree(0), specs=SPECS)
    return workers, (params, workers.spmd(tx.init)(params))


def trained(tx, workers, state, steps, *examples):
    @workers.spmd
    def step(params, opt_state, grads):
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    for seed in steps:
        state = jax.block_until_ready(step(*state, random_tree(seed, 2, *examples)))
    return state


def reopened(state, old, new, like, folder, directly):
    if directly:
        return dj.checkpoints.migrate(jax.device_get(state), like)
    with Checkpoints(folder, old) as checkpoints:
        checkpoints.save(1, state)
    with Checkpoints(folder, new) as checkpoints:
        return checkpoints.restore(like).state


ORDERS = {"d_grab": dj.d_grab(8, 2), "sketch": dj.d_grab(8, 2, sketch=3)}


@pytest.mark.slow
@pytest.mark.parametrize("name", ORDERS)
def test_an_order_continues_on_other_devices(name, tmp_path):
    tx = optax.chain(dj.sharded(ORDERS[name], SPECS), optax.sgd(0.1, momentum=0.9))
    (old, state), (new, like) = start(tx, 2), start(tx, 4)
    state = trained(tx, old, state, range(5), 2)
    restored = reopened(state, old, new, like, tmp_path, directly=False)
    np.testing.assert_array_equal(restored[1][0].order, state[1][0].order)
    np.testing.assert_array_equal(restored[1][0].following, state[1][0].following)
    found = jax.device_get(trained(tx, new, restored, range(5, 8), 2))
    expected = jax.device_get(trained(tx, old, state, range(5, 8), 2))
    chex.assert_trees_all_close(found[0], expected[0], atol=1e-6)
    # The epoch has ended, and the next one visits each example once.
    np.testing.assert_array_equal(np.sort(found[1][0].order), [range(8)] * 2)


@pytest.mark.slow
@pytest.mark.parametrize("directly", [False, True])
def test_powersgd_keeps_its_residual_but_not_another_rank(directly, tmp_path):
    tx, other = (dj.sharded(dj.powersgd(0.1, rank=r), SPECS) for r in (1, 2))
    (old, state), (new, like) = start(tx, 1), start(tx, 2)
    state = trained(tx, old, state, range(2))
    restored = reopened(state, old, new, like, tmp_path / "same", directly)
    chex.assert_trees_all_equal(
        *jax.device_get((restored[1][0].residual, state[1][0].residual))
    )
    trained(tx, new, restored, range(1))
    with pytest.raises(ValueError, match=r"shape|only one"):
        reopened(state, old, *start(other, 1), tmp_path / "other", directly)


@pytest.mark.slow
def test_for_workers_continues_on_other_devices(tmp_path):
    wrapped = dj.for_workers(optax.adafactor(0.01))
    tx = dj.sharded(dj.local_sgd(wrapped, period=2), SPECS)
    (old, state), (new, like) = start(tx, 2), start(tx, 4)
    state = trained(tx, old, state, range(3))
    restored = reopened(state, old, new, like, tmp_path, directly=False)
    chex.assert_trees_all_equal(*jax.device_get((restored, state)))
    found = jax.device_get(trained(tx, new, restored, range(3, 5)))
    expected = jax.device_get(trained(tx, old, state, range(3, 5)))
    chex.assert_trees_all_close(found[0], expected[0], atol=1e-6)


@functools.partial(jax.jit, static_argnums=0)
def state_after_a_step(optimizer, grads):
    return optimizer.update(grads, optimizer.init(grads), grads)[1]


def state_of_parts(optimizer, grads):
    """Returns the state after a step if each of two devices keeps that of its parts."""

    def after_step(device):
        part = {
            k: np.split(x, 2, SPLIT[k])[device] if k in SPLIT else x
            for k, x in grads.items()
        }
        return state_after_a_step(optimizer, part)

    def joined(path, first, second):
        name = next((k.key for k in path if getattr(k, "key", 0) in SPLIT), None)
        if name is None or first.shape == (1,):
            return first
        return np.concatenate([first, second], SPLIT[name] if first.ndim == 2 else 0)

    return jax.tree.map_with_path(joined, after_step(0), after_step(1))


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("optimizer", "directly"),
    [
        (optax.scale_by_factored_rms(min_dim_size_to_factor=4), False),
        pytest.param(optax.scale_by_sm3(), True, marks=pytest.mark.slow),
    ],
    ids=["adafactor", "sm3"],
)
def test_statistics_per_device_become_those_of_the_whole(optimizer, directly, tmp_path):
    tx, grads = dj.sharded(dj.all_reduce_sgd(optimizer), SPECS), random_tree(1)
    workers, like = start(tx, 2)
    params, (averaging, _) = like
    stored = params, (averaging, workers.replicate(state_of_parts(optimizer, grads)))
    _, (_, found) = reopened(stored, workers, workers, like, tmp_path, directly)
    expected = state_after_a_step(optimizer, grads)
    found = jax.tree.map(lambda x: np.asarray(x)[1], found)
    chex.assert_trees_all_close(found, expected, rtol=1e-5)
