"""The files of checkpoints have limits, which `save` and `restore` share."""

import json
import os
import time

import jax
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._core.bounded_json import MAX_DEPTH
from decentral_jax.checkpoints import Checkpoints, _files
from decentral_jax.checkpoints._files import DIGESTS, NOTES
from decentral_jax.checkpoints._migration import EARLY_NOTES
from tests.support.checkpoint_states import names_in

ONES = np.ones((1, 3), np.float32)


def checkpoints_in(folder, keep=2):
    return Checkpoints(folder, dj.Workers(1, jax.devices()[:1]), keep)


def nested(levels):
    value = []
    for _ in range(levels - 1):
        value = [value]
    return value


def too_deep(file):
    file.write_text("[" * 100_000 + "]" * 100_000)


def too_large(file):
    """A sparse file, which would take a minute to hash."""
    file.touch()
    os.truncate(file, 64 << 30)


@pytest.mark.each_commit
@pytest.mark.parametrize("exceed", [too_deep, too_large])
@pytest.mark.parametrize("name", [DIGESTS, NOTES, EARLY_NOTES])
def test_files_beyond_the_limits_are_refused_and_kept(tmp_path, caplog, name, exceed):
    with checkpoints_in(tmp_path) as checkpoints:
        for step in (1, 2):
            checkpoints.save(step, ONES)
    file = tmp_path / "2" / name
    file.parent.mkdir(exist_ok=True)
    exceed(file)
    if name != DIGESTS:
        digest = _files.digest_of(file) if exceed is too_deep else ""
        (tmp_path / "2" / DIGESTS).write_text(json.dumps({name: digest}))
    with checkpoints_in(tmp_path) as checkpoints:
        began = time.process_time()
        if name == DIGESTS:
            assert checkpoints.restore(ONES).step == 1
            assert "than the limit of" in caplog.text
        else:
            with pytest.raises(
                ValueError, match=r"is refused, as it is .* the limit of"
            ):
                checkpoints.restore(ONES)
        assert time.process_time() - began < 5
        for step in (3, 4):
            checkpoints.save(step, ONES)
    assert file.exists()
    file.unlink()


@pytest.mark.each_commit
@pytest.mark.parametrize("exceed", [too_deep, too_large])
def test_digests_beyond_the_limits_are_kept_without_a_restore(tmp_path, exceed):
    """Such a checkpoint also takes the place of none that can be restored."""
    with checkpoints_in(tmp_path, keep=2) as checkpoints:
        for step in (1, 2):
            checkpoints.save(step, ONES)
        checkpoints.wait()
        exceed(tmp_path / "2" / DIGESTS)
        for step, kept in (3, ["1", "2", "3"]), (4, ["2", "3", "4"]):
            checkpoints.save(step, ONES)
            checkpoints.wait()
            assert names_in(tmp_path) == kept
    (tmp_path / "2" / DIGESTS).unlink()


def test_a_checkpoint_stays_while_its_digests_cannot_be_read(tmp_path, monkeypatch):
    load = _files.load

    def failing(file, max_bytes):
        if file.name == DIGESTS:
            raise OSError("the bucket does not answer")
        return load(file, max_bytes)

    with checkpoints_in(tmp_path, keep=1) as checkpoints:
        checkpoints.save(1, ONES)
        checkpoints.wait()
        with monkeypatch.context() as patch:
            patch.setattr(_files, "load", failing)
            checkpoints.save(2, ONES)
            checkpoints.wait()
        assert names_in(tmp_path) == ["1", "2"]
        checkpoints.save(3, ONES)
    assert os.listdir(tmp_path) == ["3"]


@pytest.mark.parametrize("text", ["[]", "null", "{", "[" * 100_000], ids=len)
def test_notes_of_another_program_are_skipped_and_kept(tmp_path, text):
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / NOTES).write_text(text)
    if len(text) < MAX_DEPTH:
        digests = {NOTES: _files.digest_of(tmp_path / "1" / NOTES)}
        (tmp_path / "1" / DIGESTS).write_text(json.dumps(digests))
    with checkpoints_in(tmp_path, keep=1) as checkpoints:
        if len(text) < MAX_DEPTH:
            with pytest.raises(ValueError, match="this library did not write it"):
                checkpoints.restore(ONES)
        else:
            assert checkpoints.restore(ONES) is None  # It is unfinished.
        checkpoints.save(2, ONES)
    assert sorted(os.listdir(tmp_path)) == ["1", "2"]


@pytest.mark.slow
def test_save_accepts_exactly_what_restore_reads(tmp_path, monkeypatch):
    with checkpoints_in(tmp_path, keep=1) as checkpoints:
        for step in (0, 1):  # The notes of the first have another length.
            checkpoints.save(step, ONES, data="x" * 1000)
        size = (tmp_path / "1" / NOTES).stat().st_size
        monkeypatch.setattr(_files, "MAX_NOTES_BYTES", size)
        for step, data in enumerate(["x" * 1000, nested(MAX_DEPTH - 1)], start=2):
            checkpoints.save(step, ONES, data=data)
            assert checkpoints.restore(ONES).data == data
        for data in "x" * 1001, nested(MAX_DEPTH), nested(100_000):
            with pytest.raises(ValueError, match="data does not fit"):
                checkpoints.save(4, ONES, data=data)
    assert os.listdir(tmp_path) == ["3"]


def test_too_many_digests_complete_no_checkpoint(tmp_path, monkeypatch):
    with checkpoints_in(tmp_path, keep=1) as checkpoints:
        checkpoints.save(1, ONES)
        checkpoints.wait()
        with monkeypatch.context() as patch:
            patch.setattr(_files, "MAX_DIGESTS_BYTES", 10)
            checkpoints.save(2, ONES)
            with pytest.raises(RuntimeError, match="larger than the limit"):
                checkpoints.wait()
        assert checkpoints.restore(ONES).step == 1


@pytest.mark.slow
def test_a_run_of_the_engine_outgrows_its_checkpoints(tmp_path, monkeypatch):
    """The error says how to go on from the last checkpoint."""

    def run(folder, num_gradients, params=ONES, size=100, **options):
        def gradient(params, batch):
            return (0.0, {"large": np.zeros(size, np.float32)}), params

        return dj.engine.run(
            *(gradient, params, lambda worker: iter(int, 1), dj.amsgrad(0.01)),
            num_gradients,
            num_workers=1,
            has_aux=True,
            checkpoints=tmp_path / folder,
            checkpoint_every=10,
            **options,
        )

    monkeypatch.setattr(_files, "MAX_NOTES_BYTES", 15_000)
    with pytest.raises(ValueError, match="call run with num_gradients=20 to get"):
        run("first", 40)
    last = run("first", 20)
    assert (run("next", 20, last.params, opt_state=last.opt_state).params < 0.7).all()
    with pytest.raises(ValueError, match="return smaller metrics"):
        run("wide", 10, size=1000)
    run("wide", 10, size=1)
