"""Every algorithm weighs each batch by `worker_weight`, or refuses that argument."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support import weighted_task
from tests.support.layouts import LAYOUTS, named, nested_vmap
from tests.support.registry import ALGORITHMS
from tests.support.tiers import slow_except
from tests.support.weighted_task import ENTRANTS, HUBS, OPTIMIZERS

pytestmark = pytest.mark.usefixtures("standard_promotion")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "optimizer"), [*zip(ENTRANTS, itertools.cycle(OPTIMIZERS))]
)
def test_the_papers_and_send_less_find_the_weighted_optimum(name, optimizer):
    entrant = ENTRANTS[name]
    assert weighted_task.distance(entrant, optimizer) < entrant.tolerance


def trainer(tx, size=10):
    """Returns a worker's training, from gradients and weights `[steps]` to a model."""

    def train(grads, weights):
        def step(carry, batch):
            params, state = carry
            grad, weight = batch
            grad = jnp.full(size, grad)
            updates, state = tx.update(grad, state, params, worker_weight=weight)
            return (params + updates, state), None

        params = jnp.zeros(size)
        return dj.scan(step, (params, tx.init(params)), (grads, weights))[0][0]

    return train


def on_workers(train, shape):
    """Maps a training over workers, whose arrays have one leading axis."""
    mapped = jax.jit(nested_vmap(train, shape))

    def run(*arrays):
        arrays = (np.float32(x).reshape(*named(shape).values(), -1) for x in arrays)
        return mapped(*arrays).reshape(8, -1)

    return run


# `dj.stream_changes` is only a part, which comes after the optimizer in a chain.
COMMON = [n for n, x in ALGORITHMS.items() if not x.variant and n != "stream_changes"]


@pytest.mark.slow
@pytest.mark.parametrize("name", [*COMMON, "demo", "sparta"])
def test_an_algorithm_weighs_or_refuses(name):
    algorithm = ALGORITHMS[name]
    run = on_workers(trainer(algorithm.make(0.1)), algorithm.shape)
    # Their mean is negative, but positive with the last weights below.
    grads = np.tile(np.arange(-4.0, 4)[:, None], 24)
    weights = np.ones((8, 24))
    weights[5] = 0
    weights[2, 4] = 0
    try:
        found = run(grads, weights)
    except ValueError as error:
        found, refusal = None, str(error)
    if found is None:
        assert "received worker_weight" in refusal
        return
    assert np.isfinite(found).all()
    np.testing.assert_array_equal(run(np.where(weights, grads, np.nan), weights), found)
    np.testing.assert_array_equal(run(np.nan * grads, 0 * weights), 0)
    np.testing.assert_allclose(run(grads, 1024 * weights), found, rtol=1e-4, atol=1e-6)
    assert not np.allclose(run(grads, weights * (5 + grads)), found, rtol=1e-3, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["DEF-A", "MLL-SGD", "send_less"])
def test_equal_weights_change_nothing(name):
    entrant = ENTRANTS[name]
    tx = entrant.make(optax.sgd(0.1, momentum=0.9))
    grads = np.random.default_rng(0).normal(size=(8, 24))
    weighted = on_workers(trainer(tx), entrant.shape)(grads, np.full((8, 24), 32))
    plain = on_workers(lambda g: trainer(tx)(g, None), entrant.shape)(grads)
    np.testing.assert_allclose(weighted, plain, atol=1e-5)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "name",
    slow_except(
        ["DeTAG", "DeTAG, as published", "DEF-A", "APAM", "MLL-SGD", "send_less"],
        "DeTAG",
        "APAM",
    ),
)
def test_unequal_weights_pass_the_checks_of_spmd(name):
    entrant = ENTRANTS[name]
    tx, workers = entrant.make(optax.sgd(0.1)), dj.Workers(entrant.shape)

    @workers.spmd
    def step(params, state, tokens):
        updates, state = tx.update(params, state, params, worker_weight=tokens)
        return params + updates, state

    state = workers.replicate((jnp.ones(16), tx.init(jnp.ones(16))))
    for _ in range(2):
        state = step(*state, workers.shard(np.arange(8).reshape(workers.shape)))
    assert np.isfinite(state[0]).all()


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("outer", "streaming"),
    [
        ("mean", False),
        pytest.param("flat", False, marks=pytest.mark.slow),
        pytest.param("flat", True, marks=pytest.mark.slow),
    ],
)
def test_weights_add_no_message_between_the_exchanges_of_send_less(outer, streaming):
    tx = dj.send_less(0.1, ratio=60, num_steps=None, outer=outer, streaming=streaming)

    def weighted(updates, state, params):
        return tx.update(updates, state, params, worker_weight=updates[0])

    def silent_steps(tx):
        costs = dj.communication_costs(tx, jnp.zeros(64), axis_sizes={"workers": 8})
        return [cost.bytes_sent == 0 for cost in costs.steps]

    assert any(silent_steps(tx))
    assert silent_steps(tx._replace(update=weighted)) == silent_steps(tx)


@pytest.mark.medium
def test_a_sudden_large_batch_at_most_doubles_a_local_step():
    weights = np.tile([1.0, 1, 1, 1000], (8, 1))
    grads = np.tile([0.0, 0, 0, 1], (8, 1))
    found = on_workers(trainer(dj.local_sgd(1.0, period=9)), 8)(grads, weights)
    np.testing.assert_allclose(found, -2)


@pytest.mark.medium
@pytest.mark.parametrize("layout", ["vmap", "shard_map"])
def test_an_average_after_any_optimizer_counts_the_whole_period(layout):
    tx = optax.chain(optax.sgd(1.0), dj.average_parameters(period=3))
    rng = np.random.default_rng(0)
    weights = np.float32(rng.integers(3, size=(8, 6)) * rng.integers(50, size=(8, 6)))
    grads = np.float32(rng.normal(size=(8, 1)))
    found = LAYOUTS[layout](trainer(tx))(np.where(weights, grads, np.nan), weights)
    expected = 0
    for period in np.split(weights, 2, axis=1):
        means = period.sum(1) / np.maximum(np.count_nonzero(period, 1), 1)
        expected -= period.sum(1) @ grads[:, 0] / means.sum()
    np.testing.assert_allclose(found, expected, rtol=1e-5)


def test_hubs_that_all_meet_take_the_exact_weighted_mean():
    weights = np.array([[1.0], [0], [0], [0], [50], [7], [2], [2]])
    grads = np.arange(8.0)[:, None]
    found = on_workers(trainer(dj.hl_sgd(1.0, 4, tau=1, q=1)), HUBS)(grads, weights)
    np.testing.assert_allclose(found, -np.average(grads, weights=weights), rtol=1e-5)


@pytest.mark.medium
def test_an_accumulated_d_grab_weighs_all_tokens():
    order = dj.d_grab(8, 8)

    def of_two_examples(grads, state, params, **extra_args):
        return order.update(jnp.stack([grads] * 2), state, params, **extra_args)

    accumulated = dj.accumulate(dj.all_reduce_sgd(1.0), 3)
    tx = optax.chain(order._replace(update=of_two_examples), accumulated)
    grads, weights = np.random.default_rng(0).random((2, 8, 3))
    found = on_workers(trainer(tx), 8)(grads, weights)
    np.testing.assert_allclose(found, -np.average(grads, weights=weights), rtol=1e-5)


DIRECTED = dj.topology.one_peer_exponential(4)
SHARES = np.full((4, 2), 1 / 8)


@pytest.mark.parametrize(
    ("tx", "shape", "words"),
    [
        (dj.d_psgd(0.1, weighted_task.RING), 8, "gossip cannot weigh"),
        (dj.ef_sgd(0.1, weighted_task.BLOCKS), 8, "a detach above 0"),
        (dj.mll_sgd(0.1, DIRECTED, tau=2, q=2), HUBS, "a symmetric hub_topology"),
        (dj.hl_sgd(0.1, 4, tau=2, q=2, shares=SHARES), HUBS, "with shares"),
    ],
    ids=["gossip", "ef_sgd", "directed hubs", "shares"],
)
def test_a_refusal_names_its_reason(tx, shape, words):
    with pytest.raises(ValueError, match=words):
        on_workers(trainer(tx), shape)(np.ones(8), np.ones(8))
