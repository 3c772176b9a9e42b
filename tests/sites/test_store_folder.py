"""A folder as a store: power cuts, file systems, rights, and empty subfolders."""

import contextlib
import errno
import os
from pathlib import Path

import numpy as np
import pytest

from decentral_jax.sites import Site, _files
from decentral_jax.sites._periodic import _pacing
from decentral_jax.sites._protocol._probe import ask, check_store
from decentral_jax.sites._protocol._requests import Create, Delete, List, Together
from decentral_jax.sites._runtime import _errors, _store


@contextlib.contextmanager
def driving(folder):
    store = _store.open_store(folder, create=True)
    with contextlib.closing(_store.Driver(store)) as driver:
        yield lambda steps, patience=3600: driver.start(steps, patience).result(20)


def raising(number):
    def call(*_):
        raise OSError(number, os.strerror(number))

    return call


@pytest.fixture
def events(monkeypatch):
    """Lists flushes, by the inode and its size, and links."""
    happened, link = [], os.link

    def flush(descriptor):
        status = os.fstat(descriptor)
        happened.append((status.st_ino, status.st_size))

    def linking(*paths):
        happened.append("link")
        link(*paths)

    monkeypatch.setattr(os, "fsync", flush)
    monkeypatch.setattr(os, "link", linking)
    return happened


@pytest.mark.slow
@pytest.mark.parametrize(
    "key",
    [
        _files.MANIFEST,
        _files.record_key(0),
        _files.site_key(0, "a", "change"),
        _files.part_key(0, "a", 0),
        _files.merged_key(0, 0),
        _files.snapshot_key(1),
    ],
)
def test_a_file_is_on_the_disk_before_its_name(key, tmp_path, events):
    with driving(tmp_path) as run:
        assert run(ask(Create(key, b"content")))
    file, *folders = [(tmp_path / x).stat() for x in (key, *Path(key).parents)]
    flushed = [(x.st_ino, x.st_size) for x in folders]
    assert events == [(file.st_ino, len(b"content")), "link", *flushed]


@pytest.mark.slow
def test_hints_are_not_flushed(tmp_path, events):
    keys = [_files.site_key(0, "a", kind) for kind in ("joins", "leaves", "ready")]
    with driving(tmp_path) as run:
        for key in *keys, "paces/a.0.own.5", "heard/a.0", "wanted/0":
            run(ask(Create(key, b"")))
    assert events == ["link"] * 6


@pytest.mark.slow
def test_a_file_that_fails_to_reach_the_disk_gets_no_name(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", raising(errno.ENOSPC))
    with driving(tmp_path) as run, pytest.raises(OSError, match="the store is full"):
        run(ask(Create("record", b"x")), 0)
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_a_file_system_without_flushes_works(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", raising(errno.EINVAL))
    with driving(tmp_path) as run:
        assert run(ask(Create("record", b"x")), 0)


@pytest.mark.slow
@pytest.mark.parametrize("number", [errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP])
def test_a_mount_without_hard_links_is_named(number, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", raising(number))
    message = "lacks conditional writes.*has no hard links"
    with driving(tmp_path) as run, pytest.raises(OSError, match=message):
        run(check_store("site"))


@pytest.mark.slow
def test_a_subfolder_of_another_user_is_named_at_once(tmp_path, monkeypatch):
    with driving(tmp_path) as run:
        run(check_store("site"))
        monkeypatch.setattr(os, "mkdir", raising(errno.EACCES))
        with pytest.raises(OSError, match="refuses to let this user write"):
            run(ask(Create(_files.site_key(0, "site", "joins"), b"")))


@pytest.mark.slow
def test_a_folder_may_be_read_only_before_a_sites_first_record(tmp_path, monkeypatch):
    with driving(tmp_path) as run:
        monkeypatch.setattr(os, "mkdir", raising(errno.EROFS))
        monkeypatch.setattr(_store.Driver, "_warn", lambda *_: monkeypatch.undo())
        run(ask(Create(_files.record_key(0), b"record")))
    assert (tmp_path / _files.record_key(0)).read_bytes() == b"record"


def test_obstores_words_for_a_closed_folder_are_known():
    said = "Generic LocalFileSystem error: Unable to open file a: Denied (os error 13)"
    assert _errors.cause_of(Exception(said), "read").name == "no rights in a folder"


@pytest.mark.slow
def test_a_run_leaves_no_empty_subfolders(tmp_path):
    with Site(np.zeros(1, "f"), tmp_path, period=1, overlap=False, poll=0.01) as site:
        params = site.params
        for _ in range(2 * _pacing.SNAPSHOT_ROUNDS):
            params = site.sync(params + 1)
    folders = [x for x in tmp_path.rglob("*") if x.is_dir()]
    assert tmp_path / _files.of_round("parts", 0) not in folders
    assert not [x for x in folders if not any(x.iterdir())]


@pytest.mark.slow
def test_subfolders_vanish_without_harm_to_others(tmp_path, caplog):
    def come_and_go(site):
        for k in range(20):
            assert (yield Create(f"paces/0/{site}.{k}", b""))
            assert f"0/{site}.{k}" in (yield List("paces"))
            yield Delete(f"paces/0/{site}.{k}")
            yield List("paces")

    with driving(tmp_path) as run:
        run(ask(Together([come_and_go(site) for site in "abc"])))
    assert not caplog.text
    assert not [*tmp_path.iterdir()]
