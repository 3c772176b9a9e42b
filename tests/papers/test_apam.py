"""APAM, and the replay of other masters, equal a master that stores all iterates."""

import functools
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from decentral_jax import engine
from decentral_jax._collectives.axis import WorkerAxis
from tests.reference import asynchronous
from tests.support.layouts import LAYOUTS, batched
from tests.support.tiers import slow_except
from tests.support.traces import TICKS, TRACES
from tests.support.trajectories import assert_follows, schedule

D = 4

# Convert START to a list before jnp.asarray: JAX 0.12 caches the float32 version of a
# NumPy array, even if float64 is enabled later.
START = np.array([0.3, -0.2, 0.5, 0.1])

box = functools.partial(optax.projections.projection_box, lower=-0.1, upper=0.2)
ball = functools.partial(optax.projections.projection_l2_ball, scale=0.4)
simplex = functools.partial(optax.projections.projection_simplex, scale=1.0)
OPTIMIZERS = {
    "sgd": (optax.sgd(0.1), asynchronous.sgd(0.1)),
    "momentum": (optax.sgd(0.1, 0.9), asynchronous.momentum_sgd(0.1, 0.9)),
    "adam": (optax.adam(0.05, eps=1e-3), asynchronous.adam(0.05, eps=1e-3)),
    "amsgrad": (dj.amsgrad(0.05, b1=0.8, b2=0.9), asynchronous.amsgrad(0.05, 0.8, 0.9)),
    "delayed Nesterov": (
        dj.delayed_nesterov(0.2, 4, momentum=0.8),
        asynchronous.delayed_nesterov(0.2, 4, 0.8),
    ),
    "weight decay": (
        dj.amsgrad(0.05, b2=0.9, weight_decay=0.3),
        asynchronous.amsgrad(0.05, b2=0.9, weight_decay=0.3),
    ),
    "box": (
        dj.amsgrad(0.1, projection=box),
        asynchronous.amsgrad(0.1, projection=asynchronous.box(-0.1, 0.2)),
    ),
    "ball": (
        dj.amsgrad(0.1, projection=ball),
        asynchronous.amsgrad(0.1, projection=asynchronous.ball(0.4)),
    ),
    "simplex": (
        dj.amsgrad(0.1, projection=simplex),
        asynchronous.amsgrad(0.1, projection=asynchronous.simplex(1.0)),
    ),
}


def test_the_default_call_follows_the_reference(x64):
    trace = dj.traces.from_speeds([1, 1, 1.5, 2, 2, 3, 1, 4], TICKS)

    def reference(gradient, start, rate, steps):
        ticks = trace.workers[:steps], trace.staleness[:steps]
        iterates = asynchronous.replay(
            start, lambda i, x, t: gradient(t, i, x), *ticks, asynchronous.amsgrad(rate)
        )
        return asynchronous.held(iterates, trace.workers, trace.staleness, 8)

    assert_follows(dj.apam(schedule, trace), reference)


def gradient(worker, x, k, lib=np):
    """Gradients of quadratics that differ between workers and change every tick."""
    return (1 + 0.1 * worker) * (x - 0.4 * worker) + 0.5 * lib.sin(
        3.0 * k + worker + lib.arange(D, dtype=x.dtype)
    )


def replay(tx, num_workers, ticks, layout="vmap"):
    """Returns params and masters after each tick, `[n, ticks, d]`, and final models."""

    def worker(_):
        params = jnp.asarray(START.tolist())
        me = dj.worker_index().astype(params.dtype)

        def tick(carry, k):
            params, state = carry
            grads = gradient(me, params, k, jnp)
            updates, state = tx.update(grads, state, params)
            params = optax.apply_updates(params, updates)
            return (params, state), (params, state.master)

        start = jax.tree.map(
            lambda x: WorkerAxis.bind("workers").varying(x), (params, tx.init(params))
        )
        times = jnp.arange(ticks, dtype=params.dtype)
        (params, state), (path, masters) = lax.scan(tick, batched(start, me), times)
        return path, masters, dj.eval_params(state, params)

    return jax.device_get(LAYOUTS[layout](worker, num_workers)(np.zeros(num_workers)))


def expected(trace, optimizer, **options):
    path = asynchronous.replay(
        START, gradient, trace.workers, trace.staleness, optimizer, **options
    )
    return path, asynchronous.held(
        path, trace.workers, trace.staleness, trace.num_workers
    )


REPLAYS = [("amsgrad", trace) for trace in TRACES]
REPLAYS += [(name, "delayed, 3 workers") for name in OPTIMIZERS if name != "amsgrad"]


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("name", "trace"),
    slow_except(REPLAYS, ("amsgrad", "one worker"), ("amsgrad", "waiting")),
)
def test_replay_equals_the_master(name, trace, x64, standard_promotion):
    trace, (inner, reference) = TRACES[trace], OPTIMIZERS[name]
    tx = dj.asynchronous(inner, trace)
    path, _, evaluated = replay(tx, trace.num_workers, len(trace))
    iterates, held = expected(trace, reference)
    np.testing.assert_allclose(np.swapaxes(path, 0, 1), held[1:], rtol=0, atol=1e-10)
    np.testing.assert_allclose(
        evaluated, np.tile(iterates[-1], (trace.num_workers, 1)), rtol=0, atol=1e-10
    )


@pytest.mark.slow
@pytest.mark.parametrize("power", [1.0, 0.5])
def test_staler_gradients_make_smaller_steps(power, x64):
    trace = TRACES["speeds"]
    inner = optax.chain(optax.trace(0.9), dj.scale_by_staleness(power), optax.scale(-1))
    found, _, _ = replay(dj.asynchronous(inner, trace), 4, TICKS)
    if power == 1.0:
        momentum = asynchronous.momentum_sgd(1.0, 0.9)
        _, held = expected(trace, momentum, staleness_aware=True)
        np.testing.assert_allclose(np.swapaxes(found, 0, 1), held[1:], atol=1e-10)
    else:
        scale = dj.scale_by_staleness(power)
        for tau, factor in ((0, 1.0), (1, 1.0), (4, 0.5)):
            update, _ = scale.update(jnp.ones(2), scale.init(()), staleness=tau)
            np.testing.assert_allclose(update, factor)


@pytest.mark.slow
def test_no_delay_is_the_optimizer_itself_exactly(x64):
    """Bitwise equal without compilation, which may change rounding."""
    inner = dj.amsgrad(0.05)
    tx = dj.asynchronous(inner, dj.traces.uniform_delay(0, 12))

    def run(tx):
        params = jnp.asarray(START.tolist())
        state, path = tx.init(params), []
        for k in range(12):
            grads = gradient(jnp.float64(0), params, float(k), jnp)
            updates, state = tx.update(grads, state, params)
            params = optax.apply_updates(params, updates)
            path.append(params)
        return jnp.stack(path)

    alone = jax.vmap(lambda _: run(inner), axis_name="workers")(jnp.zeros(1))
    found = jax.vmap(lambda _: run(tx), axis_name="workers")(jnp.zeros(1))
    np.testing.assert_array_equal(found, alone)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["vmap", "shard_map", "folded_4"])
def test_masters_are_bitwise_equal(layout):
    trace = dj.traces.from_speeds([1, 1, 1, 2, 3, 3, 4, 9], 30, jitter=0.5)
    _, masters, _ = replay(dj.asynchronous(dj.amsgrad(0.1), trace), 8, 30, layout)
    assert (masters == masters[:1]).all()
    assert np.isfinite(masters).all()


def test_equal_times_arrive_in_the_order_of_workers():
    """Also if sums of the seconds are rounded."""
    scaled, whole = (dj.traces.from_speeds(x, 40) for x in ([0.1, 0.3], [1, 3]))
    np.testing.assert_array_equal(scaled.workers, whole.workers)


@pytest.mark.slow
def test_masters_read_the_loss_of_the_worker_that_arrives(standard_promotion):
    plateau = optax.contrib.reduce_on_plateau(factor=0.5, patience=3)
    trace = dj.traces.round_robin(4, 60)
    tx = dj.asynchronous(optax.chain(optax.sgd(0.02), plateau), trace)

    def worker(target):
        def step(carry, _):
            x, state = carry
            loss, grad = jax.value_and_grad(lambda x: (x - target) ** 2)(x)
            updates, state = tx.update(grad, state, x, value=loss)
            return (x + updates, state), None

        start = jnp.zeros([])
        return lax.scan(step, (start, tx.init(start)), length=60)[0][1].master

    masters = np.asarray(LAYOUTS["vmap"](worker, 4)(np.arange(4.0)))
    np.testing.assert_array_equal(masters, masters[0])


@pytest.mark.parametrize("name", ["speeds", "delayed, 3 workers", "waiting"])
def test_after_its_last_tick_a_trace_repeats(name, x64):
    trace = TRACES[name]
    workers, staleness = (np.tile(x, 3) for x in (trace.workers, trace.staleness))
    # A worker's first gradient of a repetition is from right after its last arrival.
    for k in range(len(trace), len(workers)):
        earlier = np.flatnonzero(workers[:k] == workers[k])[-1]
        if earlier // len(trace) < k // len(trace):
            staleness[k] = k - earlier - 1
    longer = dj.traces.Trace(workers, staleness, trace.num_workers)
    inner = optax.chain(optax.sgd(0.1), dj.scale_by_staleness())
    tx = dj.asynchronous(inner, trace)
    _, masters, _ = replay(tx, trace.num_workers, len(longer))
    iterates, _ = expected(longer, asynchronous.sgd(0.1), staleness_aware=True)
    np.testing.assert_allclose(masters[0], iterates[1:], rtol=0, atol=1e-10)


@pytest.mark.slow
def test_unused_gradients_do_not_matter():
    """Gradients that do not arrive may be infinite."""
    trace = dj.traces.round_robin(2, 10)
    tx = dj.asynchronous(optax.sgd(0.1), trace)

    def worker(_):
        params = jnp.zeros(3)
        state = tx.init(params)
        for k in range(3):
            mine = dj.worker_index() == k % 2
            grads = jnp.where(mine, jnp.ones(3), jnp.nan)
            updates, state = tx.update(grads, state, params)
            params = optax.apply_updates(params, updates)
        return state.master

    found = jax.vmap(worker, axis_name="workers")(jnp.zeros(2))
    np.testing.assert_allclose(found, -0.3, rtol=1e-6)


@pytest.mark.slow
def test_ringleader_over_many_rounds():
    rng = np.random.default_rng(0)
    workers, gradients = rng.integers(0, 3, 200), rng.normal(size=(200, 1))
    expected = asynchronous.ringleader(
        [0.0], lambda w, x, n: gradients[n], workers, 3, 1.0
    )
    tx = dj.ringleader(optax.sgd(1.0), num_workers=3)

    def step(state, given):
        worker, gradient = given
        return tx.update(gradient, state, worker=worker)[::-1]

    steps = lax.scan(step, tx.init(jnp.zeros(1)), (workers, np.float32(gradients)))[1]
    np.testing.assert_allclose(np.asarray(steps).cumsum(0), expected[1:], atol=1e-4)


@pytest.mark.slow
def test_many_delays_of_many_steps():
    """The least common multiple of both numbers exceeds int32."""
    tx = dj.delay_gradients(np.arange(99_999) % 50_000)
    state = tx.init(jnp.zeros(()))
    for step in range(3):
        found, state = tx.update(jnp.asarray(float(step)), state)
        assert found == 0


def test_a_tick_sends_one_gradient():
    trace = dj.traces.round_robin(8, 10)
    tx = dj.apam(0.1, trace)
    params = {"kernel": jnp.zeros((30, 20)), "bias": jnp.zeros(20)}
    cost = dj.communication_cost(
        tx.update, params, tx.init(params), params, axis_sizes={"workers": 8}
    )
    assert cost.bytes_sent == pytest.approx(2 * 4 * 620 * 7 / 8)
    assert tx.init(params).recent == ()
    delayed = dj.apam(0.1, dj.traces.uniform_delay(5, 200))
    rows = {x.shape[0] for x in jax.tree.leaves(delayed.init(params).recent)}
    assert rows == {5}


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 3, dj.traces.uniform_delay(7, 30).staleness])
def test_delayed_gradients(delay, x64):
    tx = optax.chain(dj.delay_gradients(delay), dj.amsgrad(0.1))
    params = jnp.asarray(START.tolist())

    def step(carry, k):
        params, state = carry
        updates, state = tx.update(gradient(0.0, params, k, jnp), state, params)
        params = optax.apply_updates(params, updates)
        return (params, state), params

    _, path = lax.scan(step, (params, tx.init(params)), jnp.arange(30.0))
    delays = np.broadcast_to(delay, 30)
    reference = asynchronous.delayed(START, gradient, delays, asynchronous.amsgrad(0.1))
    np.testing.assert_allclose(path, reference[1:], rtol=0, atol=1e-10)


@pytest.mark.slow
def test_amsgrad_is_adam_while_second_moments_grow(x64, standard_promotion):
    ours, adam = dj.amsgrad(0.1, eps=0.0), optax.adam(0.1, eps=0.0)
    params = jnp.asarray(START.tolist())
    ends = []
    for tx in (ours, adam):
        update = jax.jit(tx.update)
        end, state = params, tx.init(params)
        for k in range(1, 8):
            updates, state = update(np.full(D, 2.0**k), state, end)
            end = optax.apply_updates(end, updates)
        ends.append(end)
    np.testing.assert_allclose(ends[0], ends[1], rtol=1e-12)


@pytest.mark.slow
def test_amsgrad_without_eps_leaves_entries_without_gradients():
    tx = dj.amsgrad(0.1, eps=0.0)
    updates, _ = tx.update(jnp.array([1.0, 0.0]), tx.init(jnp.zeros(2)))
    np.testing.assert_allclose(updates, [-0.1, 0.0], rtol=1e-4)


@pytest.mark.slow
def test_amsgrad_divides_complex_gradients_by_their_magnitude():
    grads = np.complex64([1j, 3 + 4j, -2 + 1j])
    tx = dj.amsgrad(0.1)
    state = tx.init(grads)
    for _ in range(2):
        updates, state = jax.jit(tx.update)(grads, state)
        expected = -0.1 * grads / np.abs(grads)
        np.testing.assert_allclose(updates, expected, rtol=1e-4)


@pytest.mark.slow
def test_a_recorded_run_is_replayed(x64):
    """Replaying the trace of real threads gives their parameters, up to rounding."""
    n, ticks = 3, 60
    rng = np.random.default_rng(0)
    data = rng.normal(size=(n, ticks + n, D))

    def gradient(params, batch):
        return params - batch + jnp.sin(3 * params)

    def batches(worker):
        for row in data[worker]:
            time.sleep(0.001 * (1 + worker) * rng.uniform(0.5, 1.5))
            yield row

    inner = dj.amsgrad(0.1, b2=0.9)
    start = jnp.asarray(START.tolist())
    run = engine.run(gradient, start, batches, inner, ticks, num_workers=n)
    assert run.trace is not None
    assert run.staleness_counts[1:].sum() > 0
    tx = dj.asynchronous(inner, run.trace)
    # The batch of each tick's worker. The other workers' batches do not matter.
    given = np.zeros((n, ticks, D))
    every_tick = np.arange(ticks)
    given[run.trace.workers, every_tick] = data[run.trace.workers, run.batch_indices]

    def worker(rows):
        params = jnp.asarray(START.tolist())

        def tick(carry, row):
            params, state = carry
            updates, state = tx.update(gradient(params, row), state, params)
            return (optax.apply_updates(params, updates), state), None

        carry = batched((params, tx.init(params)), rows)
        (params, state), _ = lax.scan(tick, carry, rows)
        return dj.eval_params(state, params)

    found = jax.jit(jax.vmap(worker, axis_name="workers"))(jnp.asarray(given))
    np.testing.assert_allclose(found[0], run.params, rtol=0, atol=1e-10)


@pytest.mark.slow
def test_the_model_that_the_masters_optimizer_evaluates():
    inner = optax.chain(optax.sgd(0.5), dj.iterate_averaging(0.05, detach=0.5))

    def run(tx, x):
        def step(carry, _):
            x, state = carry
            updates, state = tx.update(x - 1, state, x)
            return (optax.apply_updates(x, updates), state), None

        x, state = lax.scan(step, batched((x, tx.init(x)), x), length=20)[0]
        return dj.eval_params(state, x)

    replay = dj.asynchronous(inner, dj.traces.uniform_delay(0, 20))
    found, expected = (
        LAYOUTS["vmap"](functools.partial(run, tx), 1)(np.zeros(1))
        for tx in (replay, inner)
    )
    np.testing.assert_allclose(found, expected, rtol=1e-6)
