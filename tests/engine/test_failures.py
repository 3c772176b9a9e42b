"""The engine survives failing workers, batches, and gradients, and never hangs."""

import functools
import itertools
import logging
import signal
import threading
import time

import jax
import numpy as np
import optax
import pytest

from decentral_jax import engine
from tests.support.batches import endless, target
from tests.support.engine.plain_runs import (
    ONE,
    RATE,
    Source,
    X,
    replayed,
    start,
    threads,
)

pytestmark = pytest.mark.usefixtures("no_thread_left")


def one_hot(worker, index):
    return np.eye(400, dtype=np.float32)[100 * worker + index]


@pytest.mark.parametrize("seed", range(20))
def test_a_killed_worker(seed, caplog):
    """Each gradient adds to one entry: all are applied once, and none is lost."""
    caplog.set_level(logging.INFO, "decentral_jax")
    rng = np.random.default_rng(seed)
    victim, draw = rng.integers(4), rng.integers(1, 10)
    pauses = rng.uniform(0, 0.002, 4)
    sources = [
        Source(i, one_hot, lambda d, i=i: (i, d) == (victim, draw), pauses[i])
        for i in range(4)
    ]
    result = engine.run(
        lambda x, batch: batch,
        np.zeros(400, np.float32),
        sources.__getitem__,
        optax.sgd(1.0),
        90,  # enough for the victim to reach its failing draw
        num_workers=4,
        max_staleness=6,
        devices=ONE,
    )
    assert [worker for worker, _ in result.replaced] == [victim]
    assert f"worker {victim} failed" in caplog.text
    assert "no disk" in caplog.text
    expected = np.zeros(400)
    expected[100 * result.trace.workers + result.batch_indices] = -1
    assert expected.sum() == -90
    np.testing.assert_array_equal(result.params, expected)
    assert result.trace.staleness.max() <= 6


def test_a_failing_gradient():
    """The new worker tries the same batch again."""
    broken = []

    def check(batch):
        if tuple(np.asarray(batch)[:2]) == (1 / 8, 2 / 8) and not broken:
            broken.append(batch)
            raise OSError("a bad cable")
        return batch

    def gradient(x, batch):
        shape = jax.ShapeDtypeStruct(batch.shape, batch.dtype)
        return x - jax.pure_callback(check, shape, batch)

    def batches(worker):  # so few that the run needs those of both workers
        return itertools.islice(endless(worker), 25)

    result = engine.run(
        gradient, X, batches, optax.sgd(RATE), 40, num_workers=2, max_staleness=2
    )
    assert [worker for worker, _ in result.replaced] == [1]
    used = result.batch_indices[result.trace.workers == 1]
    np.testing.assert_array_equal(used[:4], [0, 1, 2, 3])
    np.testing.assert_allclose(result.params, replayed(result), rtol=1e-5)


def test_a_worker_fails_too_often():
    sources = [Source(i, fails=lambda draw, i=i: i == 1 and draw % 2) for i in range(2)]
    message = "worker 1 failed with OSError after max_failures=3"
    with pytest.raises(RuntimeError, match=message) as caught:
        start(
            batches=sources.__getitem__,
            num_gradients=10**6,
            num_workers=2,
            max_failures=3,
        )
    assert str(caught.value.__cause__) == "no disk at draw 7"


def test_a_worker_fails_at_the_first_batch():
    sources = [Source(i, fails=lambda draw: draw == 1) for i in range(2)]
    result = start(batches=sources.__getitem__, num_gradients=9, num_workers=2)
    assert sorted(result.replaced) == [(0, 0), (1, 0)]
    np.testing.assert_allclose(result.params, replayed(result), rtol=1e-5)


@pytest.mark.parametrize("bad", [0, 4])
def test_an_unusable_batch_ends_the_run(bad):
    def batch(worker, index):
        is_bad = (worker, index) == (1, bad)
        return np.array([None, "a"]) if is_bad else target(worker, index)

    message = f"worker 1 failed with TypeError in 3 tries of its batch {bad}"
    with pytest.raises(RuntimeError, match=message):
        start(batches=lambda i: Source(i, batch), num_gradients=10**5, num_workers=2)


@pytest.mark.parametrize("failures", [1, 2, 3])
def test_an_iterator_that_passes_over_its_error_loses_no_batch(failures):
    """After an exception, `map` continues with the next item."""
    left = list(range(failures))

    def load(index):
        if index == 2 and left:
            raise OSError(f"no disk {left.pop()}")
        return target(0, index)

    run = functools.partial(start, num_gradients=5, num_workers=1)
    if failures == 3:
        with pytest.raises(RuntimeError, match="3 tries of its batch 2") as caught:
            run(batches=lambda _: map(load, range(9)))
        assert str(caught.value.__cause__) == "no disk 0"
    else:
        result = run(batches=lambda _: map(load, range(9)))
        np.testing.assert_array_equal(result.batch_indices, range(5))
        np.testing.assert_allclose(result.params, replayed(result), rtol=1e-5)


def test_the_bound_ignores_a_restarting_worker():
    """It holds no parameters that could become stale, so the others continue."""

    class Slow(Source):
        def __next__(self):
            if self.worker == 1 and self.draws == 3:
                time.sleep(0.5)
            return super().__next__()

    sources = [Slow(0, seconds=0.002), Slow(1, fails=lambda draw: draw == 3)]
    result = start(
        batches=sources.__getitem__, num_gradients=60, num_workers=2, max_staleness=1
    )
    assert (np.bincount(result.trace.workers) > [40, 0]).all()


def test_an_exiting_worker():
    """SystemExit in a worker's thread counts as a failure."""

    def batches(worker):
        yield target(worker, 0)
        raise SystemExit

    with pytest.raises(RuntimeError, match="failed with SystemExit in 3 tries"):
        start(batches=batches, num_gradients=9, num_workers=2)


@pytest.mark.parametrize("draw", [0, 3])
@pytest.mark.parametrize("wrap", [iter, functools.partial(map, np.copy)])
def test_a_generator_that_raises(draw, wrap):
    """The engine recreates it and retries the failed batch: none is lost."""
    raised = []

    def batches(worker):
        for index in range(20):
            if worker == 1 and index == draw and len(raised) < 2:
                raised.append(index)
                raise OSError("no disk")
            yield target(worker, index)

    result = start(
        batches=lambda worker: wrap(batches(worker)),
        num_gradients=40,
        num_workers=2,
    )
    assert [worker for worker, _ in result.replaced] == [1, 1]
    for worker in range(2):
        drawn = result.batch_indices[result.trace.workers == worker]
        np.testing.assert_array_equal(drawn, np.arange(20))
    np.testing.assert_allclose(result.params, replayed(result), rtol=1e-5)


def test_a_generator_that_cannot_be_recreated():
    """A generator that raised is an error, not the end of the data."""

    def batches(worker):
        yield target(worker, 0)
        raise OSError("no disk")

    generators = [batches(0), endless(1, 0.001)]
    with pytest.raises(RuntimeError, match="worker 0 failed") as caught:
        start(
            batches=generators.__getitem__,
            num_gradients=2000,
            num_workers=2,
            max_failures=2,
        )
    assert "return a new iterator" in str(caught.value.__cause__)


def test_recreated_batches_that_are_shorter():
    calls = []

    def batches(worker):
        calls.append(worker)
        if len(calls) > 1:
            return
        for index in range(3):
            yield target(worker, index)
        raise OSError("no disk")

    with pytest.raises(RuntimeError, match="worker 0 failed") as caught:
        start(batches=batches, num_gradients=10, num_workers=1)
    assert "but 3 had been drawn" in str(caught.value.__cause__)


def test_an_end_after_an_error_is_an_end():
    """An iterator that continued after an error may end without another failure."""
    ended = threading.Event()

    class Short(Source):
        def __next__(self):
            if self.index == 5:
                ended.set()
                raise StopIteration
            return super().__next__()

    def patient(worker, index):  # does not complete the run before worker 0 has ended
        if index == 1:
            ended.wait(60)
        return target(worker, index)

    sources = [Short(0, fails=lambda draw: draw == 2), Source(1, patient)]
    result = start(batches=sources.__getitem__, num_gradients=60, num_workers=2)
    assert [worker for worker, _ in result.replaced] == [0]
    assert np.bincount(result.trace.workers)[0] == 5


def test_gradients_that_are_not_finite(caplog):
    def batch(worker, index):
        bad = {0: np.nan, 1: np.inf}.get(index % 4, 0)
        return target(worker, index) + np.array([0, 0, bad], np.float32)

    result = start(batches=lambda i: Source(i, batch), num_gradients=40, num_workers=2)
    assert (result.batch_indices % 4 >= 2).all()
    assert result.refused >= 38
    assert "not finite" in caplog.text
    np.testing.assert_allclose(result.params, replayed(result, batch), rtol=1e-5)


def test_too_many_gradients_that_are_not_finite():
    # Without this, one worker could fail six times before the other one has begun.
    good_ones_sent = threading.Barrier(2, timeout=60)

    def batch(worker, index):
        if index == 3:
            good_ones_sent.wait()
        return target(worker, index) + np.float32(0 if index < 3 else np.nan)

    with pytest.raises(FloatingPointError, match=r"max_refused=5 .* 6 were applied"):
        start(
            batches=lambda i: Source(i, batch),
            num_gradients=40,
            num_workers=2,
            max_refused=5,
        )


@pytest.mark.parametrize("mode", [{}, {"synchronous": True}])
def test_good_gradients_of_others_do_not_excuse_a_worker(mode, caplog):
    def batch(worker, index):
        return target(worker, 0) + np.float32(np.nan if worker == 1 else 0)

    with pytest.raises(FloatingPointError, match="100 gradients of worker 1 in a row"):
        start(
            batches=lambda i: Source(i, batch),
            num_gradients=9000,
            num_workers=3,
            **mode,
        )
    assert len(caplog.records) == 1


def test_refused_gradients_are_counted_in_a_row():
    def batch(worker, index):
        return target(worker, index) + np.float32(0 if index % 2 else np.nan)

    result = start(
        batches=lambda i: Source(i, batch),
        num_gradients=20,
        num_workers=1,
        max_refused=1,
    )
    assert result.refused == 20


@pytest.mark.parametrize("draws", [0, 3])
@pytest.mark.parametrize("mode", [{"synchronous": True}, {"max_staleness": 3}])
def test_a_hanging_worker(draws, mode, caplog):
    """The error names it, and the engine joins the other threads."""
    caplog.set_level(logging.INFO, "decentral_jax")
    wake = threading.Event()

    def batches(worker):
        for index in itertools.count():
            if worker == 1 and index == draws:
                wake.wait()
            yield target(worker, index)

    begin = time.monotonic()
    with pytest.raises(TimeoutError, match=r"timeout=0.3 .* workers \[1\]"):
        start(batches=batches, num_gradients=10**6, num_workers=4, timeout=0.3, **mode)
    assert time.monotonic() - begin < 10
    assert [thread.name for thread in threads()] == ["decentral_jax worker 1"]
    assert "threads still running: decentral_jax worker 1" in caplog.text
    wake.set()
    for thread in threads():
        thread.join(5)


def test_interrupt():
    """Ctrl-C interrupts the waiting master."""
    main, wake = threading.main_thread().ident, threading.Event()
    timer = threading.Timer(0.5, signal.pthread_kill, (main, signal.SIGINT))

    def batches(worker):
        yield target(worker, 0)
        timer.start()
        wake.wait(30)
        yield target(worker, 1)

    begin = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        start(batches=batches, num_gradients=2, num_workers=1)
    assert time.monotonic() - begin < 10
    wake.set()
    for thread in threads():
        thread.join(5)


@pytest.mark.parametrize("error", [KeyboardInterrupt, ZeroDivisionError])
def test_an_error_does_not_wait_for_busy_workers(error):
    """The caller receives it within about a second, regardless of the timeout."""
    wake = threading.Event()

    def batches(worker):
        yield target(worker, 0)
        while worker == 0 or wake.wait(30):
            yield target(worker, 1)

    def on_progress(progress):
        if progress.applied == 5:
            began.append(time.monotonic())
            raise error

    began = []
    with pytest.raises(error):
        start(
            batches=batches, num_gradients=10**6, num_workers=2, on_progress=on_progress
        )
    assert time.monotonic() - began[0] < 3
    wake.set()
    for thread in threads():
        thread.join(5)


def test_busy_workers_are_joined():
    start(batches=lambda i: endless(i, 0.3 * i), num_gradients=5, num_workers=2)
    assert not threads()
