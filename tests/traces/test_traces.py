"""Traces: in which order the gradients of workers arrive, and how stale they are."""

import functools

import numpy as np
import pytest

import decentral_jax as dj
from tests.reference import asynchronous
from tests.support.traces import TRACES


class TestTraces:
    """Traces: arrivals, and saving to a file."""

    @pytest.mark.parametrize("seconds", [[1, 1, 1], [1, 3], [2, 3, 5, 7], [4]])
    def test_speeds(self, seconds):
        trace = dj.traces.from_speeds(seconds, 60)
        found = list(zip(trace.workers, trace.staleness, strict=True))
        times = np.array(seconds, float)[:, None]
        assert found == asynchronous.arrivals_from_speeds(times, 60)

    def test_jitter(self):
        make = functools.partial(dj.traces.from_speeds, [1, 2], 4000, jitter=0.5)
        one, same, other = make(seed=1), make(seed=1), make(seed=2)
        np.testing.assert_array_equal(one.workers, same.workers)
        assert (one.workers != other.workers).any()
        # Jitter does not change mean durations.
        assert np.mean(one.workers == 0) == pytest.approx(2 / 3, abs=0.03)

    def test_round_robin(self):
        trace = dj.traces.round_robin(3, 7)
        assert trace.workers.tolist() == [0, 1, 2, 0, 1, 2, 0]
        assert trace.staleness.tolist() == [0, 1, 2, 2, 2, 2, 2]

    def test_uniform_delay(self):
        trace = dj.traces.uniform_delay(3, 5000)
        share = np.bincount(trace.staleness) / 5000
        np.testing.assert_allclose(share, 0.25, atol=0.03)
        assert (trace.staleness <= np.arange(5000)).all()

    def test_round_trip(self, tmp_path):
        trace = TRACES["speeds"]
        trace.save(tmp_path / "run.trace")
        loaded = dj.traces.load(tmp_path / "run.trace")
        np.testing.assert_array_equal(loaded.workers, trace.workers)
        np.testing.assert_array_equal(loaded.staleness, trace.staleness)
        assert loaded.num_workers == 4
        assert (tmp_path / "run.trace").stat().st_size < 2000

    def test_broken_files(self, tmp_path):
        (tmp_path / "x").write_bytes(b"nothing")
        with pytest.raises(ValueError, match="is not a trace"):
            dj.traces.load(tmp_path / "x")
        with pytest.raises(FileNotFoundError):
            dj.traces.load(tmp_path / "y")


@pytest.mark.parametrize("kind", [str, bytes])
def test_fields_that_numpy_has_saved_load(tmp_path, kind):
    trace, path = dj.traces.round_robin(3, 5), tmp_path / "trace.npz"
    np.savez(path, **vars(trace))
    np.testing.assert_equal(vars(dj.traces.load(kind(path))), vars(trace))


def test_a_failed_save_leaves_the_earlier_file(tmp_path, monkeypatch):
    path = tmp_path / "trace.npz"
    dj.traces.round_robin(3, 5).save(path)

    def fill_the_disk(file, **arrays):
        file.write(b"PK")
        raise OSError("No space left on device")

    monkeypatch.setattr(np, "savez_compressed", fill_the_disk)
    with pytest.raises(OSError, match="No space"):
        dj.traces.round_robin(4, 9).save(path)
    assert len(dj.traces.load(path)) == 5
    assert [*tmp_path.iterdir()] == [path]
