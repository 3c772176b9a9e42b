"""Buckets with real folders, and missing buckets. A local folder stands for them."""

import os
from pathlib import Path

import pytest
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.implementations.local import LocalFileSystem

from decentral_jax.checkpoints import _bucket
from decentral_jax.checkpoints._files import encode_notes
from decentral_jax.checkpoints._folder import Folder


class Buckets(DirFileSystem):
    def _join(self, path):
        return super()._join(path.removeprefix("gs://"))

    def ls(self, path, detail=False, **options):
        return super().ls(path, detail=detail, **options)


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    files = Buckets(tmp_path, LocalFileSystem(auto_mkdir=True))
    monkeypatch.setattr(_bucket, "_file_system", lambda: files)
    (tmp_path / "runs").mkdir()
    return tmp_path / "runs"


def test_deleted_checkpoints_leave_no_folders(bucket):
    folder = Folder("gs://runs/a", keep=2)
    for step in range(5):
        notes = {"run": folder.run, "format": 3, "keep": 2}
        name, _ = folder.claim(step, encode_notes(notes))
        (folder.path / name / "state/process/array").write_text("numbers")
        folder.complete(folder.path / name)
    folder.close()
    assert sorted(os.listdir(bucket / "a")) == ["3", "4"]
    assert folder.latest()[0] == "4"


def test_a_misspelled_bucket_is_no_new_run(bucket):
    assert Folder("gs://runs/a", keep=2).latest() is None
    misspelled = Folder("gs://rnus/a", keep=2)
    for call in misspelled.latest, lambda: misspelled.claim(0, "{}"):
        with pytest.raises(RuntimeError, match="gs://rnus does not exist"):
            call()


@pytest.mark.parametrize("url", ["gs://runs/a", "s3://runs/a", "az://runs/a"])
def test_a_url_that_has_become_a_path_is_refused(url):
    for path in Path(url), Path(url).absolute():
        with pytest.raises(ValueError, match="has lost a slash"):
            Folder(path, keep=2)


@pytest.mark.parametrize("name", ["try#1", "try?1"])
def test_a_url_that_orbax_would_cut_is_refused(name, bucket):
    """The arrays there may be those of any run and step."""
    for _ in range(2):
        with pytest.raises(ValueError, match="to 'gs://runs/try', over each other"):
            Folder(f"gs://runs/{name}", keep=2)
        (bucket / name / "3").mkdir(parents=True, exist_ok=True)
