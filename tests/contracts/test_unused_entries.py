"""Entries that have stopped getting gradients come to rest, also under Adam.

Adam turns any constant, however small, into a full step. So an algorithm that corrects
gradients before the optimizer must not pass on what rounding or compression has left
in its state.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.reference import default_detag, tracking, worker_adam
from tests.support.registry import ALGORITHMS

pytestmark = pytest.mark.usefixtures("standard_promotion", "optimized")
RING = dj.topology.ring(4)
USED = 200  # the first steps, in which all rows occur
# Only rounding leaves old values in their trackers.
TRACKING = {
    "detag_default": lambda x, **wire: dj.detag(x, RING, **wire),
    "detag": lambda x, **wire: dj.detag(x, RING, as_published=True, rounds=2, **wire),
    "detag_local_steps": lambda x, **wire: dj.detag(x, RING, local_steps=4, **wire),
    "dsgt": lambda x, **wire: dj.dsgt(x, RING, **wire),
}
OPTIMIZERS = {
    "adamw": optax.adamw(0.01, b2=0.95, weight_decay=0.0),
    "worker_adamw": dj.worker_adamw(0.01, b2=0.95, weight_decay=0.0),
}


def problem(steps):
    """Returns how often each worker meets each row in each step, and the best table."""
    rng = np.random.default_rng(0)
    tokens = rng.integers(8, size=(steps, 4, 8))
    tokens[:USED] = rng.integers(16, size=(USED, 4, 8))
    counts = (tokens[..., None] == np.arange(16)).mean(2, dtype="float32")[..., None]
    return counts, rng.standard_normal((16, 4), np.float32)


def rare_rows(tx, steps):
    """Returns the mean model's rows `[steps, 8, 4]` that occur only at first."""
    counts, wanted = problem(steps)

    def step(carry, count):  # with the gradient of a squared error
        table, state = carry
        updates, state = tx.update(count * (table - wanted), state, table)
        return (table + updates, state), (table + updates)[8:]

    def run(counts):
        start = jnp.zeros((16, 4))
        return dj.scan(step, (start, tx.init(start)), counts)[1]

    return np.mean(jax.jit(jax.vmap(run, 1, axis_name="workers"))(counts), 0)


def drift(tx, steps=6000):
    rows = rare_rows(tx, steps)
    return np.abs(rows[-1] - rows[steps // 2]).max()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["detag_default", "dsgt"])
def test_rows_that_no_longer_occur_stay_under_worker_adamw(name):
    assert drift(TRACKING[name](OPTIMIZERS["worker_adamw"])) < 1e-2


def idle_drift(tx, shape=8, scale=1e6):
    """Returns how far rows, a column, and entries of a vector move long after use."""
    workers, rng = dj.Workers(shape, jax.devices()[:1]), np.random.default_rng(0)
    start = {"table": jnp.zeros((12, 5)), "vector": jnp.zeros(5)}
    is_used = {"table": np.outer(np.arange(12) < 6, np.arange(5) < 4)}
    is_used["vector"] = np.arange(5) < 3
    noise = rng.standard_normal((*workers.shape, 2400, 12, 5), np.float32)

    def step(carry, given):
        (params, state), (t, noise) = carry, given
        targets = {"table": 1 + noise, "vector": noise[0] - 1}
        grads = jax.tree.map(
            lambda x, y, used: scale * (x - y) * (used | (t < USED)),
            *(params, targets, is_used),
        )
        updates, state = tx.update(grads, state, params)
        return (optax.apply_updates(params, updates), state), params

    def train(carry, noise):
        return dj.scan(step, carry, (jnp.arange(len(noise)), noise))[1]

    paths = workers.spmd(train)(workers.replicate((start, tx.init(start))), noise)
    moves = []
    for name, used in is_used.items():
        path = np.reshape(paths[name], (-1, 2400, *used.shape)).mean(0)
        assert np.abs(path[-1][used]).mean() > 0.3  # It has trained.
        moves.append(np.abs(path[-1] - path[1200])[~used].max())
    return max(moves)


# These hold no estimate of a gradient, but their idle entries take a slow random walk.
WANDERING = {
    "powersgd": "the mean of large residuals has rounding errors above Adam's eps",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "detag_default",
        "detag_local_steps",
        "detag_exact",
        "all_reduce_int4",
        "def_a_block",
        "scaffold",
        "send_less",
        "send_less_different_data",
        *WANDERING,
    ],
)
def test_idle_entries_stay_if_the_loss_is_large(name, request):
    if name in WANDERING:
        request.applymarker(pytest.mark.xfail(reason=WANDERING[name], strict=True))
    algorithm = ALGORITHMS[name]
    tx = algorithm.build(optax.adam(0.01, b2=0.9), **algorithm.arguments)
    assert idle_drift(tx, algorithm.shape) < 0.02


@pytest.mark.slow
@pytest.mark.parametrize("weight_decay", [0.0, 1e-3])
def test_they_stay_in_a_long_period_of_send_less(weight_decay):
    """Flattening gives them a part of the errors of compression."""
    tx = dj.send_less(optax.adamw(0.01, b2=0.9, weight_decay=weight_decay), ratio=200)
    assert idle_drift(tx) < 0.05


SIGN, LONG_RING = dj.compression.sign(), dj.topology.ring(8)
ADAM = optax.adam(0.01, b2=0.9)
COMPRESSED = {
    "beer": dj.beer(ADAM, LONG_RING, SIGN, consensus_rate=0.3),
    "ef21": dj.ef21(ADAM, SIGN),
    "drift_correction": optax.chain(
        dj.drift_correction(SIGN, period=3), dj.local_sgd(ADAM, period=3)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COMPRESSED)
def test_they_stay_with_a_compressor_that_has_no_zero(name):
    assert idle_drift(COMPRESSED[name], scale=1.0) < 0.02


DEFAULT_SETTINGS = default_detag.settings(RING.matrix)
DEFAULT_ROUNDS = default_detag.phase_matrix(RING.matrix, *DEFAULT_SETTINGS)
INTERVAL, FRESH_COUNT = default_detag.refresh(RING.matrix, DEFAULT_SETTINGS[0])
FRESH_ROUNDS = default_detag.phase_matrix(
    RING.matrix, FRESH_COUNT, tracking.momentum_of_gossip(RING.matrix)
)


def in_float64(name, adamw, steps):
    """Returns the last rare rows, by the equations of the pages, without any mask."""
    counts, wanted = problem(steps)
    x, y, correction, total, last = np.zeros((5, 4, 16, 4))

    def mixed(z, rounds):
        return np.tensordot(np.linalg.matrix_power(RING.matrix, rounds), z, 1)

    for t, count in enumerate(counts, start=1):
        gradient = count * (x - wanted)
        if name == "dsgt":
            y, last = mixed(y, 1) + gradient - last, gradient
            x = mixed(x, 1) + adamw(y, x)
        elif name == "detag_default":
            y = gradient + correction
            if t % INTERVAL == 0:
                y = np.tensordot(FRESH_ROUNDS, gradient, 1)
            y = np.tensordot(DEFAULT_ROUNDS, y, 1)
            correction = y - gradient if t > 1 else correction
            x = mixed(x + adamw(y, x), 1)
        elif name == "detag":
            total = total + gradient / 2
            if t % 2 == 0:
                x = mixed(x, 2) + adamw(mixed(y, 2), x)
                y, last, total = mixed(y, 2) + total - last, total, 0
        else:
            y = y + (gradient + correction) / 4
            x = x + adamw(gradient + correction, x)
            if t % 4 == 0:
                x, correction, y = mixed(x, 2), correction + mixed(y, 2) - y, 0
    return x.mean(0)[8:]


PLAIN_ROUNDS = {"rounds": 2, "gossip_momentum": 0.0}
# These have less noise than a worker's own gradient: their rounds, and the momentum.
MIXED_TRACKERS = {"detag_default": DEFAULT_SETTINGS, "detag": (2, 0.0)}
BY_THE_PAGES = {
    "detag_default": lambda x: dj.detag(x, RING, wire_dtype="float32"),
    "detag": lambda x: dj.detag(x, RING, as_published=True, **PLAIN_ROUNDS),
    "detag_local_steps": lambda x: dj.detag(x, RING, local_steps=4, **PLAIN_ROUNDS),
    "dsgt": lambda x: dj.dsgt(x, RING, order="combine_then_adapt"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "n"),
    [("detag_default", 4), ("detag", 4), ("detag_local_steps", 1), ("dsgt", 1)],
)
def test_they_follow_a_reference_in_float64_for_20_000_steps(name, n):
    options = {"b2": 0.95, "weight_decay": 0.01}
    optimizer = optax.adamw(0.01, **options)
    if n > 1:
        optimizer = dj.worker_adamw(0.01, **options)
    if n > 1 and name in MIXED_TRACKERS:
        n = default_detag.tracker_variance(RING.matrix, *MIXED_TRACKERS[name])
    expected = in_float64(name, worker_adam.worker_adamw(0.01, n, **options), 20_000)
    found = rare_rows(BY_THE_PAGES[name](optimizer), 20_000)[-1]
    np.testing.assert_allclose(found, expected, atol=1e-3)
    assert np.abs(expected).max() > 0.1  # Weight decay has left something.


@pytest.mark.slow
@pytest.mark.parametrize("name", ["detag_default", "detag"])
def test_they_stay_with_short_messages(name):
    tx = TRACKING[name](OPTIMIZERS["adamw"], wire_dtype="bfloat16")
    assert drift(tx, 20_000) < 1e-2


@pytest.mark.slow
def test_they_stay_with_four_bits():
    adamw = OPTIMIZERS["adamw"]
    assert drift(dj.detag(adamw, RING), 20_000) < 1e-4
    assert drift(dj.all_reduce_sgd(adamw, wire_dtype="int4"), 20_000) < 1e-4


def speeds(tx, gradients, steps=400):
    """Returns each worker's late movement per step, for constant gradients."""

    def run(gradient):
        def step(carry, _):
            updates, state = tx.update(gradient, carry[1], carry[0])
            return (carry[0] + updates, state), updates

        start = jnp.zeros_like(gradient)
        return dj.scan(step, (start, tx.init(start)), None, length=steps)[1]

    updates = jax.jit(jax.vmap(run, axis_name="workers"))(np.float32(gradients))
    return -np.mean(updates[:, steps // 2 :], 1)


EXACT = dj.compression.identity()
ESTIMATING = TRACKING | {
    "beer": lambda x: dj.beer(x, RING, EXACT, consensus_rate=0.5),
    "ef21": lambda x: dj.ef21(x, EXACT),
    "drift_correction": lambda x: optax.chain(
        dj.drift_correction(EXACT, period=2), dj.local_sgd(x, period=2)
    ),
}


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("name", "beside"),
    [
        ("detag_default", 1.0),
        pytest.param("detag", 0.0, marks=pytest.mark.slow),
        pytest.param("detag_local_steps", 1.0, marks=pytest.mark.slow),
        pytest.param("dsgt", 0.0, marks=pytest.mark.slow),
        pytest.param("beer", 1.0, marks=pytest.mark.slow),
        ("ef21", 0.0),
        pytest.param("drift_correction", 1.0, marks=pytest.mark.slow),
    ],
)
def test_a_tiny_gradient_of_one_worker_counts_in_full(name, beside):
    """To the others, it looks like a leftover. It must not be lost for that."""
    gradients = [[4e-9, beside], *[[0, beside]] * 3]
    calls = 2 if name == "detag" else 1
    found = calls * speeds(ESTIMATING[name](optax.sgd(1.0)), gradients)
    np.testing.assert_allclose(found[:, 0], 1e-9, rtol=1e-2)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["detag_default", "detag"])
def test_adam_takes_full_steps_along_a_tiny_gradient_of_one_worker(name):
    tx = TRACKING[name](optax.adam(1.0, b2=0.9, eps=1e-12))
    calls = 2 if name == "detag" else 1
    found = calls * speeds(tx, [[4e-6], [0], [0], [0]])
    np.testing.assert_allclose(found, 1, rtol=1e-2)


@pytest.mark.slow
def test_news_of_a_gradient_reaches_the_farthest_worker_with_its_tracker():
    """Flags only hide what is left long after the last gradient."""
    tx = dj.compressed_tracking(LONG_RING, EXACT, consensus_rate=1.0)
    gradients = np.zeros((8, 60, 2, 2), np.float32)
    gradients[0, 10, 0, 1] = 1  # just before a span ends

    def run(gradients):
        def step(state, gradient):
            signal, state = tx.update(gradient, state)
            return state, (signal, state.tracker)

        return dj.scan(step, tx.init(gradients[0]), gradients)[1]

    signals, trackers = jax.vmap(run, axis_name="workers")(gradients)
    np.testing.assert_array_equal(signals[:, :22], trackers[:, :22])
    assert signals[4, 14, 0, 1] > 0
    assert trackers[:, 24].any()
    assert not signals[:, 24:].any()


@pytest.mark.parametrize(
    ("shapes", "flags"),
    [
        ([(1000, 24), (1000,)], 1024 + 1001),
        ([(4, 250, 24)], 1024),
        ([(100_000,)], 1),  # A flag per entry would cost more than the signs save.
    ],
    ids=str,
)
def test_the_flags_are_counted(shapes, flags):
    params = [jax.ShapeDtypeStruct(x, "float32") for x in shapes]
    tx = dj.gradient_differences(dj.compression.nothing())
    costs = dj.communication_costs(tx, params, axis_sizes={"workers": 4})
    assert costs.bytes_per_step == 2 * 3 * math.ceil(flags / 8 / 4)


@pytest.mark.medium
def test_a_gradient_that_cancels_a_resting_correction_is_no_leftover():
    tx, params = TRACKING["detag_local_steps"](optax.sgd(1.0)), jnp.zeros(1)
    tiny = np.full(1, 2.0**-20, "float32")

    def tracker_after(gradient):
        state = tx.init(params)._replace(
            correction=tiny, tracker=tiny, peak=jnp.ones([])
        )
        return tx.update(gradient, state, params)[1].tracker

    gradients = np.stack([-tiny, -tiny, 0 * tiny, 0 * tiny])
    trackers = jax.jit(jax.vmap(tracker_after, axis_name="workers"))(gradients)
    np.testing.assert_array_equal(trackers, [0 * tiny, 0 * tiny, tiny, tiny])
