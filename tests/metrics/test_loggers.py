"""TensorBoard, the progress bar, and several loggers together."""

import struct
import sys
import time

import jax
import numpy as np
import pytest

from decentral_jax.metrics import (
    CSV,
    JSONLines,
    Logger,
    Loggers,
    ProgressBar,
    TensorBoard,
)
from tests.support.logged_metrics import rows_of


def events(folder):
    """The scalars in files of events, read as the format defines them."""
    from tensorboardX.proto.event_pb2 import Event

    found, sessions = [], []
    for path in sorted(folder.iterdir()):
        content = path.read_bytes()
        while len(content) >= 8:
            # Length, checksum, event, checksum.
            (size,) = struct.unpack("<Q", content[:8])
            if len(content) < 16 + size:
                break  # still being written
            event = Event.FromString(content[12 : 12 + size])
            content = content[16 + size :]
            found += [(event.step, v.tag, v.simple_value) for v in event.summary.value]
            if event.HasField("session_log"):
                sessions.append((event.step, event.session_log.status))
    return found, sessions


@pytest.mark.slow
def test_tensorboard(tmp_path):
    pytest.importorskip("tensorboardX", reason="needs tensorboardX")
    logger = TensorBoard(tmp_path)
    logger.log(10, {"loss": 0.5, "train/accuracy": np.float32(0.25)})
    # Before it is closed.
    deadline = time.monotonic() + 30
    while len(events(tmp_path)[0]) < 2 and time.monotonic() < deadline:
        time.sleep(0.1)
    rows, sessions = events(tmp_path)
    assert rows == [(10, "loss", 0.5), (10, "train/accuracy", 0.25)]
    assert sessions == []
    logger.close()
    with pytest.raises(TypeError, match="got 'low' at 'loss'"):
        logger.log(11, {"loss": "low"})


@pytest.mark.parametrize(("start", "hidden"), [(10, 11), (0, 0)])
def test_tensorboard_resumes(tmp_path, start, hidden):
    """TensorBoard hides earlier events from the second start of a session on."""
    pytest.importorskip("tensorboardX", reason="needs tensorboardX")
    with TensorBoard(tmp_path, start=start) as logger:
        logger.log(20, {"loss": 0.25})
    rows, sessions = events(tmp_path)
    assert rows == [(20, "loss", 0.25)]
    assert sessions == [(hidden, 1), (hidden, 1)]


@pytest.mark.slow
def test_tensorboard_keeps_a_file_of_the_same_second(tmp_path, monkeypatch):
    pytest.importorskip("tensorboardX", reason="needs tensorboardX")
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    for step in (1, 2):
        with TensorBoard(tmp_path) as logger:
            logger.log(step, {"loss": 0.5})
    assert events(tmp_path)[0] == [(1, "loss", 0.5), (2, "loss", 0.5)]


def test_progress_bar(capsys):
    with ProgressBar(200, start=50) as logger:
        logger.log(60, {"loss": 0.123456, "[b]x": 2})
    out = capsys.readouterr().out
    assert "60/200" in out
    assert "loss 0.1235  [b]x 2" in " ".join(out.split("\n"))


def test_several_loggers(tmp_path):
    class Failing(Logger):
        closed = False

        def log(self, step, metrics):
            self.last = step, metrics

        def close(self):
            self.closed = True
            raise OSError("disk full")

    failing = Failing()
    files = [JSONLines(tmp_path / "a.jsonl"), JSONLines(tmp_path / "b.jsonl")]
    logger = Loggers(files[0], failing, files[1])
    with pytest.raises(OSError, match="disk full"), logger:
        logger.log(3, {"loss": 1.0})
    assert failing.last == (3, {"loss": 1.0})
    assert failing.closed
    for path, file in zip(sorted(tmp_path.iterdir()), files, strict=True):
        assert rows_of(path) == [{"step": 3, "loss": 1}]
        with pytest.raises(ValueError, match="closed file"):
            file.log(4, {})


@pytest.mark.parametrize(
    ("package", "make", "match"),
    [
        ("tensorboardX", lambda: TensorBoard("runs"), "pip install tensorboardX"),
        ("rich", lambda: ProgressBar(10), "pip install rich"),
    ],
)
def test_missing_packages_are_named(monkeypatch, package, make, match):
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ImportError, match=match):
        make()


def test_only_the_first_process_writes(tmp_path, monkeypatch, capsys):
    pytest.importorskip("tensorboardX", reason="needs tensorboardX")
    monkeypatch.setattr(jax, "process_index", lambda: 1)
    with Loggers(
        JSONLines(tmp_path / "a.jsonl"),
        CSV(tmp_path / "b.csv"),
        TensorBoard(tmp_path / "c"),
        ProgressBar(10),
    ) as logger:
        logger.log(1, {"loss": 1.0})
    assert list(tmp_path.iterdir()) == []
    assert capsys.readouterr().out == ""
