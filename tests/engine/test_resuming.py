"""The engine continues from a warm start or a checkpoint, also after `kill -9`."""

import functools
import itertools
import os
import signal
import subprocess
import sys
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from tests.support.batches import endless, target
from tests.support.engine.stateful_runs import (
    ONE,
    RATE,
    X,
    as_numbers,
    assert_replays,
    aux,
    fresh,
    interrupted,
    start,
    start_with_state,
)
from tests.support.paths import ROOT


@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_a_warm_start_continues(momentum):
    optimizer = optax.sgd(RATE, momentum=momentum)
    run = functools.partial(
        start_with_state, optimizer=optimizer, num_workers=1, max_staleness=0
    )
    whole = run(model_state=fresh(), num_gradients=20)
    half = run(model_state=fresh(), num_gradients=10)
    rest = run(
        params=half.params,
        opt_state=half.opt_state,
        model_state=half.model_state,
        batches=lambda i: itertools.islice(endless(i), 10, None),
        num_gradients=10,
    )
    np.testing.assert_array_equal(rest.params, whole.params)
    np.testing.assert_array_equal(rest.model_state["mean"], whole.model_state["mean"])
    # The caller's state survives the master's donation.
    for leaf in jax.tree.leaves((half.opt_state, half.model_state, half.params)):
        assert not leaf.is_deleted()


BAD = {
    "opt_state of another optimizer": (
        {"opt_state": optax.adam(0.1).init(X)},
        ValueError,
        "opt_state must have the structure of optimizer.init",
    ),
    "opt_state of another model": (
        {"opt_state": optax.sgd(0.1, momentum=0.5).init(np.zeros(4, np.float32))},
        ValueError,
        r"opt_state must have the shapes .*float32\[3\].*float32\[4\]",
    ),
    "opt_state that is a function": (
        {"opt_state": optax.sgd},
        TypeError,
        "opt_state must hold arrays",
    ),
    "model_state": ({"model_state": {"a": "b"}}, TypeError, "model_state must hold"),
    "no aux": (
        {"model_state": fresh(), "has_aux": False},
        ValueError,
        "model_state needs has_aux=True",
    ),
    "period": ({"checkpoint_every": 0}, ValueError, "checkpoint_every must be at"),
    "a file": (
        {"checkpoints": __file__},
        NotADirectoryError,
        "checkpoints must be a folder: .*must be a directory",
    ),
    "a URL": (
        {"checkpoints": "s3://bucket"},
        ValueError,
        "checkpoints must be a folder: .*mount any other store",
    ),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_arguments(name):
    change, error, message = BAD[name]
    arguments = {"optimizer": optax.sgd(0.1, momentum=0.5), "num_gradients": 5}
    with pytest.raises(error, match=message):
        start(num_workers=1, **(arguments | change))


@pytest.mark.parametrize("mode", [{"num_workers": 1}, {"num_workers": 3}])
def test_a_resumed_run_is_the_same_bit_for_bit(tmp_path, mode):
    """With one worker, or with synchronous workers."""
    run = functools.partial(
        start_with_state,
        optimizer=optax.sgd(RATE, momentum=0.5),
        model_state=fresh(),
        num_gradients=60,
        synchronous=mode["num_workers"] > 1,
        **mode,
    )
    whole = run()
    run = functools.partial(run, checkpoints=tmp_path, checkpoint_every=12)
    interrupted(run, 30)
    interrupted(run, 45)
    result = run(params=X + 7, on_progress=(seen := []).append)
    assert seen[0].applied == 36 + mode["num_workers"]
    np.testing.assert_array_equal(result.params, whole.params)
    for got, expected in zip(
        jax.tree.leaves((result.opt_state, result.model_state, result.metrics)),
        jax.tree.leaves((whole.opt_state, whole.model_state, whole.metrics)),
        strict=True,
    ):
        assert got.dtype == expected.dtype
        np.testing.assert_array_equal(*map(as_numbers, (got, expected)))
    np.testing.assert_array_equal(result.batch_indices, whole.batch_indices)
    np.testing.assert_array_equal(result.staleness_counts, whole.staleness_counts)
    assert result.seconds > seen[0].seconds


@pytest.mark.slow
def test_a_resumed_asynchronous_run_replays(tmp_path):
    """The trace and the batches' indices are those of the whole run."""
    run = functools.partial(
        start_with_state,
        batches=lambda i: endless(i, [0.001, 0.002, 0.005][i]),
        model_state=fresh(),
        num_gradients=60,
        num_workers=3,
        checkpoints=tmp_path,
        checkpoint_every=10,
        devices=jax.devices()[2:4],
    )
    for applied in (17, 38):
        interrupted(run, applied)
    result = run()
    assert result.params.devices() == {jax.devices()[2]}
    assert len(result.trace) == 60
    assert_replays(result, 3)
    # All workers start from the same parameters again.
    assert result.trace.staleness[[0, 10, 30]].tolist() == [0, 0, 0]
    # `dj.asynchronous` repeats the run.
    tx = dj.asynchronous(optax.sgd(RATE), result.trace)
    drawn = zip(result.trace.workers, result.batch_indices, strict=True)
    given = np.zeros((3, 60, 3), np.float32)
    for k, (worker, index) in enumerate(drawn):
        given[worker, k] = target(worker, index)

    def worker(rows):
        def tick(carry, row):
            params, state = carry
            updates, state = tx.update(params - row, state, params)
            return (optax.apply_updates(params, updates), state), None

        params = jnp.asarray(X)
        (params, state), _ = jax.lax.scan(tick, (params, tx.init(params)), rows)
        return dj.eval_params(state, params)

    found = jax.jit(jax.vmap(worker, axis_name="workers"))(given)
    np.testing.assert_allclose(found[0], result.params, rtol=1e-5)


def test_refused_batches_are_not_drawn_again(tmp_path):
    """Also if their worker has had no gradient applied before the checkpoint."""
    refused = threading.Event()

    def batches(worker):
        if worker == 0:
            yield X + np.float32(np.nan)
            refused.set()
            time.sleep(0.5)
        else:
            yield X
            refused.wait(60)
        yield from endless(worker, 0.02)

    run = functools.partial(
        start, batches=batches, num_gradients=8, num_workers=2, checkpoints=tmp_path
    )
    interrupted(run, 5, checkpoint_every=4)
    assert run().refused == 1


def test_counts_and_ended_workers_survive(tmp_path):
    def batches(worker):
        for index in range(3 if worker == 1 else 100):
            if worker == 0 and index == 4 and not failed:
                failed.append(index)
                raise OSError("no disk")
            bad = np.float32(np.nan if (worker, index) == (0, 6) else 0)
            # Worker 1 uses all its batches before the first checkpoint.
            time.sleep(0 if worker == 1 else 0.02)
            yield target(worker, index) + bad

    failed = []
    run = functools.partial(
        start,
        batches=batches,
        num_gradients=30,
        num_workers=2,
        checkpoints=tmp_path,
        checkpoint_every=15,
    )
    interrupted(run, 17)
    result = run()
    assert failed == [4]
    assert result.refused == 1
    assert [worker for worker, _ in result.replaced] == [0]
    used = result.batch_indices[result.trace.workers == 0]
    np.testing.assert_array_equal(used, [*range(6), *range(7, 28)])
    assert result.batch_indices[result.trace.workers == 1].tolist() == [0, 1, 2]


def test_a_finished_run(tmp_path):
    run = functools.partial(start, num_workers=2, checkpoints=tmp_path)
    first = run(num_gradients=10)

    def batches(worker):
        raise AssertionError("nothing is left to do")

    again = run(num_gradients=10, batches=batches)
    np.testing.assert_array_equal(again.params, first.params)
    np.testing.assert_array_equal(again.metrics["loss"], first.metrics["loss"])
    np.testing.assert_array_equal(again.trace.workers, first.trace.workers)
    assert again.seconds == first.seconds
    longer = run(num_gradients=15)
    np.testing.assert_array_equal(longer.trace.workers[:10], first.trace.workers)
    with pytest.raises(
        ValueError, match=r"num_gradients must be at least 15, .*got 10"
    ):
        run(num_gradients=10)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"num_workers": 3}, "num_workers must be 2, .* got 3"),
        ({"synchronous": True}, "synchronous must be False, .* got True"),
        ({"optimizer": optax.adam(0.1)}, "has a different model or optimizer"),
        ({"params": np.zeros(4, np.float32)}, "has a different model or optimizer"),
    ],
)
def test_checkpoints_of_another_run(tmp_path, change, message):
    options = {"num_workers": 2, "checkpoints": tmp_path, "num_gradients": 10}
    start(**options)
    before = {path: path.stat() for path in sorted(tmp_path.rglob("*"))}
    with pytest.raises(ValueError, match=message):
        start(**(options | change))
    assert before.keys() == set(tmp_path.rglob("*"))


def test_other_metrics_than_in_the_checkpoint(tmp_path):
    run = functools.partial(start, num_workers=1, checkpoints=tmp_path)
    run(num_gradients=5)
    with pytest.raises(ValueError, match="metrics of the same names and types"):
        run(gradient=aux({}), num_gradients=10)


@pytest.mark.parametrize("data", [None, {"epoch": 1}])
def test_checkpoints_of_lock_step_training(tmp_path, data):
    workers = dj.Workers(1, devices=ONE)
    params = workers.replicate(jnp.zeros(3))
    with Checkpoints(tmp_path, workers) as checkpoints:
        opt_state = workers.replicate(optax.sgd(RATE).init(X))
        checkpoints.save(3, params, opt_state, (), data=data)
    with pytest.raises(ValueError, match=r"that engine\.run did not write"):
        start(num_workers=1, num_gradients=5, checkpoints=tmp_path)


@pytest.mark.parametrize("fails", [False, True])
def test_skipped_batches_are_signs_of_life(tmp_path, fails):
    """In a resumed run, and after a failure, a worker reads longer than the timeout."""
    calls = itertools.count()

    def batches(worker):
        # Only the second iterator is slow. The first one may raise an error.
        again = next(calls) > 0
        for index, batch in enumerate(endless(worker)):
            if fails and not again and index == 100:
                raise OSError
            time.sleep(0.02 * again)
            yield batch

    run = functools.partial(
        start, batches=batches, num_workers=1, checkpoints=tmp_path, timeout=1.0
    )
    if not fails:
        run(num_gradients=100)
    result = run(num_gradients=105)
    assert result.batch_indices.tolist() == list(range(105))
    assert len(result.replaced) == fails


def test_batches_that_are_not_returned_again(tmp_path):
    """A resumed run does not train on other data silently."""
    run = functools.partial(start, num_workers=1, checkpoints=tmp_path, max_failures=0)
    run(num_gradients=5)
    with pytest.raises(RuntimeError, match="worker 0 failed") as caught:
        run(batches=lambda i: itertools.islice(endless(i), 3), num_gradients=9)
    assert "but 5 had been drawn" in str(caught.value.__cause__)
    with pytest.raises(ValueError, match=r"num_gradients=9 .* after 5 were"):
        run(batches=lambda i: itertools.islice(endless(i), 5), num_gradients=9)


PROGRAM = """
import sys, time
from tests.support.batches import endless
from tests.support.engine.stateful_runs import fresh, start_with_state

def on_progress(progress):
    print(progress.applied, flush=True)

start_with_state(
    batches=lambda worker: endless(worker, 0.02),
    model_state=fresh(), num_gradients=int(sys.argv[2]), num_workers=2,
    checkpoints=sys.argv[1], checkpoint_every=10, on_progress=on_progress,
)
"""


@pytest.mark.slow
def test_killed_and_resumed(tmp_path):
    """`kill -9` between checkpoints, or while one is written."""
    command = [sys.executable, "-c", PROGRAM, str(tmp_path), "1000000"]
    with subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    ) as process:
        for line in process.stdout:
            applied = int(line)
            if applied == 37:
                process.send_signal(signal.SIGKILL)
                break
    assert process.returncode == -signal.SIGKILL
    seen = []
    result = start_with_state(
        model_state=fresh(),
        num_gradients=applied + 20,
        num_workers=2,
        checkpoints=tmp_path,
        on_progress=seen.append,
    )
    assert (seen[0].applied - 1) in (10, 20, 30)
    assert_replays(result, 2)


def test_without_orbax(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "orbax.checkpoint", None)
    with pytest.raises(ImportError, match=r"pip install orbax-checkpoint"):
        start(num_workers=1, num_gradients=5, checkpoints=tmp_path)
