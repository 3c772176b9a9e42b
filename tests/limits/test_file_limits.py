"""Readers of files refuse what exceeds their limits, and writers never produce it."""

import gzip
import io
import os
import re
import time
import tracemalloc
import zipfile

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._core.bounded_json import GIB, KIB
from decentral_jax.metrics import _files
from decentral_jax.peers import Heard, _records
from experiments import folders, report
from experiments.data import files, images, tabular
from experiments.errors import UsageError
from experiments.training import resuming

DEEP = "[" * 100_000
READERS = {
    "JSONLines": lambda path: dj.metrics.JSONLines(path, 5),
    "CSV": lambda path: dj.metrics.CSV(path, 5),
    "record": lambda path: dj.peers.load_trace(path.parent),
    "text": dj.data.read_text,
    "data set": files.content_of,
    "results": report.read_csv,
}


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_huge_files_are_refused_unread(tmp_path, read):
    path = tmp_path / "0.jsonl"
    path.touch()
    os.truncate(path, 1024 * GIB)  # takes no space on the disk
    with pytest.raises(
        ValueError, match=r"0\.jsonl .* larger than the limit of \d+ GiB"
    ):
        read(path)
    assert path.stat().st_size == 1024 * GIB
    path.unlink()


@pytest.mark.parametrize("name", ["JSONLines", "record"])
def test_deep_lines_are_refused_by_number(tmp_path, name):
    """Even a last one that might pass for the incomplete line of a crash."""
    for text in f"\n{DEEP}\n", f'\n{{"step": {DEEP}':
        (tmp_path / "0.jsonl").write_text(text)
        with pytest.raises(ValueError, match=r"line 2 .* limit of 200 levels"):
            READERS[name](tmp_path / "0.jsonl")
        assert (tmp_path / "0.jsonl").read_text() == text


def test_a_deep_record_of_an_experiment_is_refused(tmp_path):
    (tmp_path / folders.RECORD).write_text(DEEP)
    with pytest.raises(UsageError, match=r"run\.json .* deeper than the limit"):
        folders._check_given(tmp_path, "run", resume=True)
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / folders.RECORD).write_text(DEEP)
    assert folders._latest(tmp_path, "run") is None


def test_compressed_files_are_limited_by_their_content(tmp_path, monkeypatch):
    for module in files, images:
        monkeypatch.setattr(module, "MAX_DATA_BYTES", 64 * KIB)
    monkeypatch.setattr(resuming, "MAX_RESULT_BYTES", 64 * KIB)
    monkeypatch.setattr(dj.traces, "_MAX_BYTES", 64 * KIB)
    archive, zeros = tmp_path / "cifar10.npz", np.zeros(10**5, np.int32)
    np.savez_compressed(archive, workers=zeros, staleness=zeros, num_workers=1)
    (tmp_path / "a9a.gz").write_bytes(gzip.compress(zeros.tobytes()))
    for read in (
        lambda: dj.traces.load(archive),
        lambda: images.load("cifar10", tmp_path),
        lambda: files.read_text(tmp_path, "libsvm", "a9a"),
        resuming.Memory(tmp_path, True).seconds,
    ):
        with pytest.raises(ValueError, match="larger than the limit of 64 KiB"):
            read()


def test_an_array_that_is_shorter_than_it_says_is_refused(tmp_path):
    header = io.BytesIO()
    about = {"descr": "<i4", "fortran_order": False, "shape": (10**15,)}
    np.lib.format.write_array_header_1_0(header, about)
    with zipfile.ZipFile(tmp_path / "trace.npz", "w") as archive:
        archive.writestr("num_workers.npy", header.getvalue())
    with pytest.raises(ValueError, match="is not a trace"):
        dj.traces.load(tmp_path / "trace.npz")


def test_the_longest_trace_that_is_saved_loads(tmp_path, monkeypatch):
    monkeypatch.setattr(dj.traces, "_MAX_BYTES", 9 * KIB)
    dj.traces.round_robin(4, 1024).save(tmp_path / "trace")
    with pytest.raises(ValueError, match=r"1,025 ticks .* limit of 9 KiB"):
        dj.traces.round_robin(4, 1025).save(tmp_path / "trace")
    assert len(dj.traces.load(tmp_path / "trace")) == 1024


@pytest.mark.parametrize("kind", [dj.metrics.JSONLines, dj.metrics.CSV])
def test_a_full_file_of_metrics_still_continues(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(_files, "MAX_FILE_BYTES", KIB)

    def fill(start):
        with kind(tmp_path / "a", start) as logger:
            for step in range(start + 1, 1000):
                logger.log(step, {"损失": 0.5})

    for start in 0, 5:
        with pytest.raises(ValueError, match="1 KiB: log fewer metrics, or to another"):
            fill(start)
        assert KIB - 40 < (tmp_path / "a").stat().st_size <= KIB


@pytest.mark.parametrize("kind", [dj.metrics.JSONLines, dj.metrics.CSV])
def test_a_row_that_could_not_be_read_is_not_written(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(_files, "MAX_ROW_BYTES", 128 * KIB + 32)
    longest = "x" * 128 * KIB
    with kind(tmp_path / "a") as logger:
        with pytest.raises(ValueError, match="than the limit"):
            logger.log(1, {longest + "x" * 32: 0.5})
        logger.log(1, {longest: 0.5})
    kind(tmp_path / "a", 1).close()
    assert (tmp_path / "a").read_text().count(longest) == 1


def test_a_full_record_ends_and_still_loads(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(_records, "MAX_FILE_BYTES", KIB)
    record = _records.Record(tmp_path, 0)
    for step in range(100):
        record.add(Heard(step, {}, 0.0))
    record.close(begins=False)
    (warning,) = caplog.messages
    end = re.search(r"ends before step (\d+): .* limit of 1 KiB", warning)[1]
    assert len(dj.peers.load_trace(tmp_path)) == int(end)


def wide_rows(folder, size):
    with dj.metrics.CSV(folder / "a.csv", 0) as logger:
        for step in range(3):
            logger.log(step, {f"loss/worker_{i}": 0.5 for i in range(size)})


def long_cell(folder, size):
    (folder / "b.csv").write_text(f"step,loss\n1,1 1\n2,{'1' * size}?\n")
    dj.metrics.CSV(folder / "b.csv", 2).close()


def wide_series(folder, size):
    header = ",".join(f"V{i + 1}" for i in range(size))
    rows = "".join(f"W{i},1\n" for i in range(size))
    (folder / "c.csv").write_text(f"{header}\n{rows}")
    tabular._read_m4(folder, "c.csv", at_least=1)


@pytest.mark.slow
@pytest.mark.parametrize("task", [wide_rows, long_cell, wide_series])
def test_time_grows_linearly(tmp_path, task):
    """Twenty times the input would otherwise take 400 times as long."""
    seconds = []
    for size in 500, 500, 10_000:
        start = time.thread_time()
        task(tmp_path, size)
        seconds.append(time.thread_time() - start)
    assert seconds[2] < 80 * seconds[1] + 0.2


@pytest.mark.slow
def test_a_trace_needs_memory_in_proportion_to_its_peers():
    n, steps = 1000, 5
    records = [
        [Heard(step, {(i + 1) % n: step}, 0.0) for step in range(steps)]
        for i in range(n)
    ]
    tracemalloc.start()
    trace = dj.peers.arrange(records)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < trace.used.nbytes / 4
    expected = np.full((steps, n, n), -1, np.int32)
    expected[:, np.arange(n), (np.arange(n) + 1) % n] = np.arange(steps)[:, None]
    np.testing.assert_array_equal(trace.used, expected, strict=True)


def test_a_long_cell_in_results_is_refused(tmp_path):
    (tmp_path / "a.csv").write_text(f"note\n{'x' * (2**17 + 1)}\n")
    with pytest.raises(UsageError, match=r"a\.csv .* limit of 131,072 characters"):
        report.read_csv(tmp_path / "a.csv")
