"""One job at a time saves into a folder, and a killed job blocks no restart."""

import gc
import os
import shutil
import subprocess
import sys
import threading
import time

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _lease
from decentral_jax.checkpoints._lease import PREFIX, Lease
from tests.support.checkpoint_states import ONES, another_job, names_in
from tests.support.paths import SUPPORT

WORKERS = dj.Workers(2)


def leases_in(folder):
    return list(folder.glob(f"{PREFIX}*"))


def test_a_second_job_may_restore_but_not_save(tmp_path, monkeypatch):
    Checkpoints(tmp_path, WORKERS, keep=1).save(1, ONES)
    with Checkpoints(tmp_path, WORKERS, keep=1) as second:
        with another_job(tmp_path, monkeypatch):
            np.testing.assert_array_equal(second.restore(0 * ONES).state, ONES)
            with pytest.raises(RuntimeError, match="another job is saving"):
                second.save(2, ONES)
            assert (names_in(tmp_path), len(leases_in(tmp_path))) == (["1"], 1)
        second.save(2, ONES)
    assert (names_in(tmp_path), leases_in(tmp_path)) == (["2"], [])


SECOND_JOB = """
import sys, numpy as np, optax, decentral_jax as dj
dj.engine.run(
    *(lambda params, batch: params, np.ones(3), lambda worker: iter(int, 1)),
    *(optax.sgd(0.1), 5), num_workers=1, checkpoints=sys.argv[1], checkpoint_every=1,
)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("repository_on_path")
def test_the_engine_of_another_process_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(_lease, "RENEW_EVERY", 0.1)
    lease = Lease(tmp_path)
    lease.acquire()
    command = [sys.executable, "-c", SECOND_JOB, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    lease.release()
    assert "RuntimeError: another job is saving" in done.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_objects_of_one_process_do_not_block_each_other(tmp_path):
    """In a notebook, the object of an earlier cell is still there."""
    first, second = (Checkpoints(tmp_path, WORKERS) for _ in range(2))
    first.save(1, ONES)
    second.save(2, ONES)
    del first, second
    gc.collect()
    assert leases_in(tmp_path) == []


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("age", "waits"), [(0, True), (-3600, True), (None, True), (3600, False)]
)
def test_the_lease_of_another_machine_expires(
    tmp_path, monkeypatch, caplog, age, waits
):
    """Its clock may be ahead, or it may have been killed while it wrote the time."""
    monkeypatch.setattr(_lease, "RENEW_EVERY", 0.1)
    monkeypatch.setattr(_lease, "EXPIRES_AFTER", 0.5 if waits else 600)
    stale = tmp_path / f"{PREFIX}-elsewhere-1-0"
    began = time.monotonic()
    stale.write_text("" if age is None else str(time.time() - age))
    Lease(tmp_path).acquire()
    assert 0.49 * waits < time.monotonic() - began < 60
    assert not stale.exists()
    assert ("this save waits" in caplog.text) == waits


def test_a_lease_holds_under_any_path_but_not_in_a_copy(tmp_path, monkeypatch):
    monkeypatch.setattr(_lease, "RENEW_EVERY", 0.1)
    monkeypatch.setattr(_lease, "EXPIRES_AFTER", 20)
    run, copy, link = (tmp_path / name for name in ("run", "copy", "link"))
    run.mkdir()
    link.symlink_to(run)
    holder = Lease(run)
    with monkeypatch.context() as patch:
        prefix = f"{PREFIX}-{_lease._machine()}-{os.getppid()}-"  # of a live process
        patch.setattr(_lease, "_own_prefix", lambda: prefix)
        holder.acquire()
    shutil.copytree(run, copy)
    began = time.monotonic()
    Lease(copy).acquire()
    assert time.monotonic() - began < 10
    with pytest.raises(RuntimeError, match="another job is saving"):
        Lease(link).acquire()
    holder.release()


def test_a_job_that_was_replaced_while_suspended_is_refused(tmp_path, monkeypatch):
    lease = Lease(tmp_path)
    lease.acquire()
    leases_in(tmp_path)[0].unlink()
    with another_job(tmp_path, monkeypatch), pytest.raises(RuntimeError):
        lease.acquire()


@pytest.mark.each_commit
def test_of_jobs_that_begin_together_one_saves(tmp_path, monkeypatch):
    monkeypatch.setattr(_lease, "RENEW_EVERY", 0.1)
    monkeypatch.setattr(_lease, "_machine", lambda: str(threading.get_ident()))
    together, winners = threading.Barrier(3, timeout=60), []
    try_acquire, tried = Lease._try_acquire, set()

    def after_all_have_looked(lease):
        if lease not in tried:
            tried.add(lease)
            together.wait()
        return try_acquire(lease)

    def job():
        lease = Lease(tmp_path)
        try:
            lease.acquire()
        except RuntimeError:
            return
        winners.append(lease)

    monkeypatch.setattr(Lease, "_try_acquire", after_all_have_looked)
    threads = [threading.Thread(target=job) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    (winner,) = winners
    winner.release()


@pytest.mark.long
@pytest.mark.usefixtures("repository_on_path")
def test_each_of_40_kills_during_a_save_resumes_bit_for_bit(tmp_path):
    """Each restart also takes over the lease of the killed job without waiting."""
    command = [sys.executable, SUPPORT / "killed_saves.py", tmp_path, "40"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1500)
    assert done.returncode == 0, done.stderr[-3000:]
    print(done.stdout)
    assert "40 kills during a save" in done.stdout
