"""`Checkpoints` refuses bad arguments, and names a missing package."""

import sys
from pathlib import Path

import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from tests.support.checkpoint_states import ONES, names_in


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ((-1, ONES), ValueError, "step must be at least 0"),
        ((1.5, ONES), TypeError, "step must be an integer"),
        ((ONES, ONES), TypeError, "step must be an integer"),
        ((1,), TypeError, "save needs a state"),
        ((1, ONES[:1]), ValueError, r"state must have the leading axes \(2,\)"),
        ((1, {"a": "word"}), TypeError, "state must hold arrays, got 'word'"),
    ],
)
def test_bad_arguments_of_save(tmp_path, arguments, error, message):
    workers = dj.Workers(2)
    with (
        Checkpoints(tmp_path, workers) as checkpoints,
        pytest.raises(error, match=message),
    ):
        checkpoints.save(*arguments)
    assert names_in(tmp_path) == []


def test_bad_arguments(tmp_path):
    workers = dj.Workers(2)
    (tmp_path / "file").write_text("x")
    with pytest.raises(NotADirectoryError, match="is a file: pass another path"):
        Checkpoints(tmp_path / "file", workers)
    with pytest.raises(ValueError, match="got 's3://bucket/run': mount"):
        Checkpoints("s3://bucket/run", workers)
    with pytest.raises(ValueError, match="pass the string 'gs://bucket/run'"):
        Checkpoints(Path("gs://bucket/run"), workers)
    with pytest.raises(ValueError, match=r"without brackets, got .*lr\[0.1\]"):
        Checkpoints(tmp_path / "lr[0.1]", workers)
    for keep, error in ((0, ValueError), (2.5, TypeError)):
        with pytest.raises(error, match="keep must be"):
            Checkpoints(tmp_path, workers, keep=keep)  # pyright: ignore
    with Checkpoints(tmp_path / "run", workers) as checkpoints:
        with pytest.raises(TypeError, match="restore needs a state"):
            checkpoints.restore()
        with pytest.raises(TypeError, match="data must hold JSON values"):
            checkpoints.save(1, ONES, data={"rng": object()})
    assert names_in(tmp_path) == ["file"]


@pytest.mark.parametrize(
    "url", ["gs://key:hunter2@runs/a", "s3://runs/a?key=hunter2", "gs://a/[b?hunter2"]
)
def test_no_message_has_a_secret_of_the_url(url):
    with pytest.raises(ValueError, match=r"\*\*\*") as refusal:
        Checkpoints(url, dj.Workers(1))
    assert "hunter2" not in str(refusal.value)


def test_without_orbax(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "orbax.checkpoint", None)
    with pytest.raises(ImportError, match=r"pip install orbax-checkpoint"):
        Checkpoints(tmp_path, dj.Workers(1))
