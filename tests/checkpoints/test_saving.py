"""Saving never loses a complete checkpoint: which are kept, and failed saves."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _files, _folder
from decentral_jax.checkpoints._files import DIGESTS
from tests.support.checkpoint_states import (
    example_state,
    file_contents,
    names_in,
    restored_step,
    save,
)
from tests.support.paths import ROOT


def test_the_latest_are_kept(tmp_path):
    workers = dj.Workers(4)
    save(tmp_path, workers, range(8, 12), keep=2)  # As text, "9" would be the last.
    assert sorted(p.name for p in tmp_path.iterdir() if p.is_dir()) == ["10", "11"]


@pytest.mark.slow
@pytest.mark.parametrize("who", ["same run", "resumed", "another run"])
def test_saving_a_step_again_loses_nothing(tmp_path, who):
    """Saves a step again, as after a resume, or in a final save after the loop."""
    workers = dj.Workers(2)
    if who == "same run":
        save(tmp_path, workers, [20, 40, 40, 40])
        assert names_in(tmp_path) == ["20", "40.2"]
    elif who == "another run":
        save(tmp_path, workers, [20, 40])
        save(tmp_path, workers, [40])
        # A run does not own a checkpoint that it has not restored.
        assert names_in(tmp_path) == ["20", "40", "40.1"]
    else:
        save(tmp_path, workers, [20, 40])
        for attempt in (1, 2):
            params, opt_state = example_state(workers)
            with Checkpoints(tmp_path, workers) as checkpoints:
                found = checkpoints.restore(params, opt_state)
                checkpoints.save(40, found.params, found.opt_state)
            assert names_in(tmp_path) == ["20", f"40.{attempt}"]
    assert restored_step(tmp_path, workers) == 40


@pytest.mark.slow
def test_a_step_below_a_complete_checkpoint_is_refused(tmp_path):
    """`restore` would never return it, although the run would consider it saved."""
    workers = dj.Workers(2)
    save(tmp_path, workers, [100])
    before = file_contents(tmp_path)
    for other in (Checkpoints(tmp_path, workers) for _ in range(2)):
        with other, pytest.raises(ValueError, match="step 100, which restore prefers"):
            other.save(20, *example_state(workers))
    assert file_contents(tmp_path) == before
    # A step below a damaged checkpoint is accepted.
    (tmp_path / "100" / DIGESTS).write_text("{}")
    save(tmp_path, workers, [20])
    assert restored_step(tmp_path, workers) == 20
    assert names_in(tmp_path) == ["100", "20"]


@pytest.mark.slow
def test_only_checkpoints_that_this_run_superseded_are_deleted(tmp_path):
    workers = dj.Workers(2)
    with ocp.CheckpointManager(tmp_path) as manager:
        for step in (1, 2, 9):
            manager.save(step, args=ocp.args.StandardSave({"x": np.ones(3)}))
    save(tmp_path, workers, [3])
    foreign = file_contents(tmp_path)
    save(tmp_path, workers, [4, 5, 6], keep=1)
    assert names_in(tmp_path) == ["1", "2", "3", "6", "9"]
    assert restored_step(tmp_path, workers) == 6
    assert foreign.items() <= file_contents(tmp_path).items()


def test_unfinished_and_damaged_checkpoints_do_not_count_as_kept(tmp_path, caplog):
    workers = dj.Workers(2)
    save(tmp_path, workers, [1, 2, 3])
    (tmp_path / "2" / DIGESTS).unlink()
    next((tmp_path / "3" / "state").rglob("d/*")).write_bytes(b"x")
    with Checkpoints(tmp_path, workers) as checkpoints:
        found = checkpoints.restore(*example_state(workers))
        assert found is not None
        assert found.step == 1
        assert names_in(tmp_path) == ["1", "2", "3"]
        moved = jax.tree.map(lambda x: x + 3, found.params)
        checkpoints.save(4, moved, found.opt_state)
    assert "3 is skipped" in caplog.text
    assert "2 is skipped: it is unfinished" in caplog.text
    assert names_in(tmp_path) == ["1", "4"]
    assert restored_step(tmp_path, workers) == 4


@pytest.mark.slow
def test_interrupted_first_saves_are_deleted(tmp_path, monkeypatch):
    """Each restart without a complete checkpoint begins another run."""

    def interrupted(*args, **options):
        raise OSError("killed")

    workers = dj.Workers(2)
    with monkeypatch.context() as patch:
        patch.setattr(_files, "digest_of", interrupted)
        for _ in range(3):
            checkpoints = Checkpoints(tmp_path, workers)
            assert checkpoints.restore(*example_state(workers)) is None
            with pytest.raises(RuntimeError, match="killed"):
                checkpoints.save(1, *example_state(workers))
    assert names_in(tmp_path) == ["1", "1.1", "1.2"]
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.restore(*example_state(workers))
        checkpoints.save(1, *example_state(workers))
    assert names_in(tmp_path) == ["1.3"]


@pytest.mark.slow
def test_the_previous_checkpoint_stays_until_the_next_is_complete(
    tmp_path, monkeypatch
):
    """A process that reads at the same time changes nothing."""
    workers = dj.Workers(2)
    params, opt_state = example_state(workers)
    gate, hashing = threading.Event(), threading.Event()
    digest = _files.digest_of

    def slow(file, sync=False):
        if sync:
            hashing.set()
            assert gate.wait(60)
        return digest(file, sync)

    with Checkpoints(tmp_path, workers, keep=1) as checkpoints:
        checkpoints.save(1, *jax.tree.map(lambda x: x, (params, opt_state)))
        checkpoints.wait()
        monkeypatch.setattr(_files, "digest_of", slow)
        moved = jax.tree.map(lambda x: x + 2, params)
        checkpoints.save(2, moved, opt_state)
        assert hashing.wait(60)
        before = file_contents(tmp_path)
        with Checkpoints(tmp_path, workers, keep=1) as reader:
            found = reader.restore(params, opt_state)
        assert found is not None
        assert found.step == 1
        assert file_contents(tmp_path) == before
        gate.set()
    assert names_in(tmp_path) == ["2"]
    assert restored_step(tmp_path, workers) == 2


@pytest.mark.each_commit
def test_the_block_completes_a_save_after_ctrl_c_in_wait(tmp_path, monkeypatch):
    workers, seal, waiting = dj.Workers(2), _files.seal, threading.Event()
    state = example_state(workers)  # first, because Ctrl-C waits after a step

    def interrupting(folder):
        assert waiting.wait(60)
        time.sleep(0.2)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        time.sleep(0.5)
        seal(folder)

    def program():
        with Checkpoints(tmp_path, workers) as checkpoints:
            checkpoints.save(1, *state)
            waiting.set()
            checkpoints.wait()

    monkeypatch.setattr(_files, "seal", interrupting)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            program()
    finally:
        signal.signal(signal.SIGINT, handler)
    assert (tmp_path / "1" / DIGESTS).exists()


KILLED_WHILE_HASHING = """
import os, signal, sys
import jax.numpy as jnp, optax
import decentral_jax as dj
from decentral_jax import checkpoints
from decentral_jax.checkpoints import _files
workers = dj.Workers(2)
digest, count = _files.digest_of, 0
def kill(file, sync=False):
    global count
    count += 1
    if count > 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return digest(file, sync)
with checkpoints.Checkpoints(sys.argv[1], workers, keep=1) as saved:
    saved.save(1, workers.replicate(jnp.ones(3)))
    saved.wait()
    _files.digest_of = kill
    saved.save(2, workers.replicate(jnp.zeros(3)))
    saved.wait()
"""


@pytest.mark.slow
def test_killed_while_hashing(tmp_path, monkeypatch):
    """With `keep=1`, the next complete checkpoint replaces the unfinished one."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    command = [sys.executable, "-c", KILLED_WHILE_HASHING, str(tmp_path)]
    assert subprocess.run(command).returncode == -signal.SIGKILL
    assert names_in(tmp_path) == ["1", "2"]
    workers = dj.Workers(2)
    with Checkpoints(tmp_path, workers, keep=1) as checkpoints:
        found = checkpoints.restore(workers.replicate(jnp.zeros(3)))
        assert found is not None
        assert found.step == 1
        np.testing.assert_array_equal(found.state, np.ones((2, 3)))
        checkpoints.save(2, found.state)
    assert names_in(tmp_path) == ["2.1"]


@pytest.mark.slow
@pytest.mark.parametrize("where", ["orbax", "digests"])
@pytest.mark.parametrize("when", ["save", "restore", "wait", "close", "exit"])
def test_background_errors_are_raised(tmp_path, monkeypatch, where, when):
    workers = dj.Workers(2)
    params, opt_state = example_state(workers)

    def full(*_, **__):
        raise OSError("disk full")

    saved = Checkpoints(tmp_path, workers, keep=2).__enter__()
    saved.save(1, params, opt_state)
    saved.wait()
    with monkeypatch.context() as patched:
        if where == "orbax":
            patched.setattr(
                saved._orbax,
                "save",
                lambda *_: patched.setattr(saved._orbax, "wait_until_finished", full),
            )
        else:
            patched.setattr(_files, "digest_of", full)
        saved.save(2, params, opt_state)
        saved._sealed.wait()
    call = {
        "save": lambda: saved.save(2, params, opt_state),
        "restore": lambda: saved.restore(params, opt_state),
        "wait": saved.wait,
        "close": saved.close,
        "exit": lambda: saved.__exit__(None, None, None),
    }[when]
    with pytest.raises(RuntimeError, match=r"not saved.*disk full"):
        call()
    if when in ("save", "restore", "wait"):
        # The error is raised once, and the run may continue without the failed step.
        saved.save(3, params, opt_state)
        saved.close()
        assert names_in(tmp_path) == ["1", "3"]


def test_an_error_inside_the_block_takes_precedence(tmp_path, monkeypatch):
    workers = dj.Workers(2)

    def full(*_, **__):
        raise OSError("disk full")

    monkeypatch.setattr(_files, "digest_of", full)

    def block(error):
        with Checkpoints(tmp_path, workers) as checkpoints:
            checkpoints.save(2, *example_state(workers))
            raise error

    with pytest.raises(KeyError, match=r"(?s)mine.*was not saved.*disk full"):
        block(KeyError("mine"))
    # An exit would otherwise report success.
    with pytest.raises(RuntimeError, match="disk full"):
        block(SystemExit(0))


@pytest.mark.slow
def test_an_interrupted_deletion_is_finished_by_the_next(tmp_path, monkeypatch):
    """Whatever a killed process has deleted last, no arrays stay behind."""
    workers = dj.Workers(2)
    save(tmp_path, workers, [1, 2])

    def killed(path):
        next(p for p in sorted(path.rglob("*")) if p.is_file()).unlink()
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", killed)
        with pytest.raises(KeyboardInterrupt):
            _folder.delete(tmp_path / "1")
    assert restored_step(tmp_path, workers) == 2
    (tmp_path / "mine.deleted").mkdir()
    save(tmp_path, workers, [3, 4], keep=1)
    assert names_in(tmp_path) == ["2", "4", "mine.deleted"]


@pytest.mark.slow
def test_no_folder_is_renamed(tmp_path, monkeypatch):
    """Mounted buckets refuse that."""

    def only_files(source, target, rename=os.rename, **options):
        assert not os.path.isdir(source)
        return rename(source, target, **options)

    monkeypatch.setattr(os, "rename", only_files)
    monkeypatch.setattr(os, "replace", only_files)
    workers = dj.Workers(2)
    save(tmp_path, workers, [1, 2], keep=1)
    assert (names_in(tmp_path), restored_step(tmp_path, workers)) == (["2"], 2)
