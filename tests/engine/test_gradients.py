"""The engine applies each gradient once, within the bound, as a replay does."""

import functools
import itertools
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax import engine
from decentral_jax.engine._programs import _mean
from tests.support.batches import endless, target
from tests.support.engine.plain_runs import ONE, RATE, Source, X, replayed, start

pytestmark = pytest.mark.usefixtures("no_thread_left")


@pytest.mark.parametrize("bound", [None, 3, 5])
def test_replay(bound):
    pauses = [0.001, 0.001, 0.003, 0.01]
    seen = []
    result = start(
        batches=lambda i: endless(i, pauses[i]),
        num_gradients=60,
        num_workers=4,
        max_staleness=bound,
        devices=None,
        on_progress=seen.append,
    )
    np.testing.assert_allclose(result.params, replayed(result), rtol=1e-5)
    assert [progress[:2] for progress in seen] == [(k, 60) for k in range(1, 61)]
    staleness = [progress.staleness for progress in seen]
    np.testing.assert_array_equal(staleness, result.trace.staleness)
    assert 0 < seen[0].seconds < seen[-1].seconds <= result.seconds
    first = -RATE * (X - target(result.trace.workers[0], 0))
    np.testing.assert_allclose(seen[0].params, first, rtol=1e-5)
    np.testing.assert_array_equal(seen[-1].params, result.params)
    largest = result.trace.staleness.max()
    assert largest >= 3
    if bound is not None:
        assert largest <= bound
    counts = np.bincount(result.trace.staleness)
    np.testing.assert_array_equal(result.staleness_counts, counts)
    for i in range(4):
        drawn = result.batch_indices[result.trace.workers == i]
        np.testing.assert_array_equal(drawn, np.arange(len(drawn)))
    assert result.params.devices() == {jax.devices()[0]}
    assert result.gradients_per_second == pytest.approx(60 / result.seconds)
    assert 0 < result.master_seconds < result.seconds


def test_the_bound_holds_fast_workers_back():
    """With a bound, workers take turns; without one, slow workers fall far behind."""
    run = functools.partial(
        start,
        batches=lambda i: endless(i, 0.04 * (i >= 2)),
        num_gradients=60,
        num_workers=4,
        timeout=5,
    )
    free = np.bincount(run().trace.workers, minlength=4)
    bounded = run(max_staleness=3)
    assert free[2:].max() < 10
    np.testing.assert_array_equal(np.bincount(bounded.trace.workers), [15] * 4)
    assert bounded.trace.staleness.max() == 3


def test_the_bound_with_equally_old_parameters():
    """Two slow workers hold the same parameters: the bound reserves a step for each."""

    def slowly(batch):
        time.sleep(0.1 if np.asarray(batch)[0] >= 2 / 8 else 0)
        return batch

    def gradient(x, batch):
        shape = jax.ShapeDtypeStruct(batch.shape, batch.dtype)
        return x - jax.pure_callback(slowly, shape, batch)

    result = engine.run(
        gradient,
        X,
        endless,
        optax.sgd(RATE),
        12,
        num_workers=4,
        max_staleness=3,
        timeout=5,
    )
    assert result.trace.staleness.max() == 3
    np.testing.assert_allclose(result.params, replayed(result), rtol=1e-5)


def test_fast_workers_do_not_wait():
    """Worker 3 gets a batch only after each of the others has sent three gradients."""
    order = ([0, 1, 2] * 3 + [3]) * 5
    turns = [threading.Semaphore(0) for _ in range(4)]

    def batches(worker):
        for batch in endless(worker):
            yield batch
            turns[worker].acquire()

    def give_turn(progress):
        # The first gradient of each worker needs no turn.
        if 4 <= progress.applied < progress.num_gradients:
            turns[order[progress.applied - 4]].release()
        elif progress.applied == progress.num_gradients:
            for turn in turns:
                turn.release()

    result = start(
        batches=batches,
        num_gradients=4 + len(order),
        num_workers=4,
        on_progress=give_turn,
    )
    np.testing.assert_array_equal(result.trace.workers[4:], order)


def test_synchronous_is_the_mean():
    result = start(batches=endless, num_gradients=14, num_workers=4, synchronous=True)
    x = X
    for k in range(4):
        arrived = 2 if k == 3 else 4
        chosen = 4 * k + np.arange(arrived)
        indices = result.batch_indices[chosen]
        np.testing.assert_array_equal(indices, k)
        if k == 3:  # the last round takes the two gradients that arrive first
            break
        x = x - RATE * (x - np.mean([target(i, k) for i in range(4)], 0))
    ends = [
        x - RATE * (x - np.mean([target(i, 3), target(j, 3)], 0))
        for i, j in itertools.combinations(range(4), 2)
    ]
    assert any(np.allclose(result.params, end, rtol=1e-5) for end in ends)
    assert result.trace is None
    np.testing.assert_array_equal(result.staleness_counts, [14])


def test_synchronous_with_refused_and_failed_gradients():
    """Another gradient replaces a refused or failed one within its round."""

    def batch(worker, index):
        # The second draw of worker 1 fails, so its index is one behind its draws.
        return target(worker, index) if (worker, index) != (0, 1) else X + np.nan

    sources = [
        Source(i, batch, fails=lambda draw, i=i: (i, draw) == (1, 2)) for i in range(3)
    ]
    result = start(
        batches=sources.__getitem__, num_gradients=12, num_workers=3, synchronous=True
    )
    indices = np.array([[0, 0, 0], [2, 1, 1], [3, 2, 2], [4, 3, 3]])
    np.testing.assert_array_equal(result.batch_indices.reshape(4, 3), indices)
    x = X
    for row in indices:
        x = x - RATE * (x - np.mean([target(i, row[i]) for i in range(3)], 0))
    np.testing.assert_allclose(result.params, x, rtol=1e-5)
    assert (result.refused, result.replaced) == (1, [(1, 3)])


def test_the_mean_of_half_precision_is_accurate():
    """Sums of 512 ones would stop at 256, and those of large numbers overflow."""
    ones = [jnp.ones((), jnp.bfloat16)] * 512
    assert _mean(*ones) == 1
    assert _mean(*[jnp.full((), 40000, jnp.float16)] * 2) == 40000


def test_batches_end():
    def batches(lengths, worker):
        return itertools.islice(endless(worker, 0.002), lengths[worker])

    for mode in ({}, {"synchronous": True}, {"max_staleness": 2}):
        run = functools.partial(start, num_workers=3, **mode)
        result = run(batches=functools.partial(batches, [5, 2, 90]), num_gradients=50)
        assert len(result.batch_indices) == 50
        assert result.batch_indices.max() >= 42
        with pytest.raises(ValueError, match=r"num_gradients=50 .* after 14 were"):
            run(batches=functools.partial(batches, [5, 2, 7]), num_gradients=50)
        with pytest.raises(ValueError, match=r"batches\(1\) must .* worker 1, got no"):
            run(batches=functools.partial(batches, [5, 0, 7]), num_gradients=50)


def halved(updates, state, params=None, *, staleness, value):
    """Accepts only what masters have always passed."""
    del params, staleness, value
    return jax.tree.map(lambda u: u / 2, updates), state


OPTIMIZERS = {
    "sgd": optax.sgd(RATE),
    "amsgrad": optax.amsgrad(0.01),
    "staleness": optax.chain(optax.sgd(RATE), dj.scale_by_staleness()),
    "ringmaster": dj.ringmaster(optax.sgd(RATE, momentum=0.5), threshold=2),
    "ringleader": dj.ringleader(optax.sgd(RATE), num_workers=3),
    "strict": optax.chain(
        optax.sgd(RATE),
        optax.GradientTransformationExtraArgs(lambda _: optax.EmptyState(), halved),
    ),
    # It reads the loss.
    "plateau": optax.chain(
        optax.sgd(RATE), optax.contrib.reduce_on_plateau(patience=2)
    ),
    # Without a remedy, its state changes dtypes in the first step.
    "injected": optax.inject_hyperparams(optax.adam)(0.01),
}


@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize(
    ("name", "dtype"), [*zip(OPTIMIZERS, [np.float32, jnp.bfloat16] * 4, strict=True)]
)
def test_a_replay_is_the_same(name, dtype):
    """Any optimizer computes the same in the engine as in `dj.asynchronous`."""
    params = {"x": np.ones(3, np.float32), "y": np.ones(3, dtype)}

    @functools.partial(jax.value_and_grad, has_aux=True)
    def gradient(params, batch):
        # Steps in half precision must add up although each is below the precision.
        return jnp.sum((params["x"] + params["y"] - batch) ** 2) / 64, {}

    run = engine.run(
        gradient,
        params,
        lambda worker: endless(worker, 0.001),
        OPTIMIZERS[name],
        60,
        num_workers=3,
        has_aux=True,
        devices=ONE,
    )
    order = zip(run.trace.workers, run.batch_indices, strict=True)
    batches = np.stack([target(worker, index) for worker, index in order])
    tx = dj.asynchronous(OPTIMIZERS[name], run.trace)

    def replay(_):
        def tick(carry, batch):
            params, state = carry
            (value, _), grads = gradient(params, batch)
            updates, state = tx.update(grads, state, params, value=value)
            return (optax.apply_updates(params, updates), state), None

        init = jax.tree.map(jnp.asarray, params)
        (last, state), _ = jax.lax.scan(tick, (init, tx.init(init)), batches)
        return dj.eval_params(state, last)

    expected = jax.vmap(replay, axis_name="workers")(np.arange(3))
    # A worker of a replay receives a difference to its old parameters. In half
    # precision, their sum is sometimes the number next to what the engine sends.
    tolerances = {"x": 1e-5, "y": 1e-5}
    if dtype == jnp.bfloat16:
        tolerances = {"x": 1e-4, "y": 2**-7}
    for leaf, rtol in tolerances.items():
        assert run.params[leaf].dtype == expected[leaf].dtype
        np.testing.assert_allclose(
            run.params[leaf].astype(float), expected[leaf][0].astype(float), rtol=rtol
        )


def test_the_model_to_evaluate_may_be_hidden():
    tx = optax.contrib.schedule_free_sgd(RATE)
    result = start(endless, optimizer=tx, num_gradients=9, num_workers=1)
    shown = optax.contrib.schedule_free_eval_params(result.opt_state, result.params)
    np.testing.assert_array_equal(result.eval_params, shown)
    assert np.abs(result.eval_params - result.params).max() > 1e-3


def test_trace_can_be_saved(tmp_path):
    result = start(batches=endless, num_gradients=12, num_workers=3)
    result.trace.save(tmp_path / "trace.npz")
    loaded = dj.traces.load(tmp_path / "trace.npz")
    np.testing.assert_array_equal(loaded.workers, result.trace.workers)
    assert loaded.num_workers == 3
