"""Format numbers of traces and records, and pickles of what they hold."""

import copy
import dataclasses
import json
import pickle

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.peers import Heard
from decentral_jax.peers._records import Record, read


def test_a_trace_states_its_format(tmp_path):
    path = tmp_path / "trace.npz"
    dj.traces.round_robin(3, 5).save(path)
    with np.load(path) as file:
        arrays = dict(file)
    assert arrays.pop("format") == 1
    np.savez(path, **arrays)  # as the releases without a number did
    assert len(dj.traces.load(path)) == 5
    np.savez(path, format=2, ticks=np.arange(5))
    with pytest.raises(ValueError, match=r"trace\.npz has format 2, .* later version"):
        dj.traces.load(path)


@pytest.mark.parametrize(
    "before",
    [
        "[0, {}, 1.0, false, false]\n",
        "[0, {}, 1.0, false, false, {}]\n",
        '{"format": 2}\n[0, {}, 1.0, false, false, {}]\n',
    ],
)
def test_a_record_of_any_format_continues_with_a_number(tmp_path, before):
    (tmp_path / "0.jsonl").write_text(before)
    record = Record(tmp_path, 0)
    record.add(Heard(1, {}, 2.0))
    record.close(begins=False)
    first, *entries = (tmp_path / "0.jsonl").read_text().splitlines()
    assert (first, len(entries)) == ('{"format": 2}', 2)
    assert read(tmp_path / "0.jsonl") == [Heard(0, {}, 1.0), Heard(1, {}, 2.0)]


def test_a_record_of_a_later_format_is_refused_and_stays(tmp_path, caplog):
    later = '{"format": 3, "more": 1}\nanything\n'
    (tmp_path / "0.jsonl").write_text(later)
    with pytest.raises(ValueError, match=r"0\.jsonl has format 3, .* later version"):
        dj.peers.load_trace(tmp_path)
    record = Record(tmp_path, 0)
    record.add(Heard(1, {}, 2.0))
    record.close(begins=False)
    assert "has format 3" in caplog.text
    assert (tmp_path / "0.jsonl").read_text() == later


@pytest.mark.parametrize("text", ["Not Found", '{"error": 404}', "<html></html>"])
def test_another_file_of_one_line_is_not_an_empty_record(tmp_path, text):
    (tmp_path / "0.jsonl").write_text(text)
    with pytest.raises(ValueError, match=r"0\.jsonl must have one entry per line"):
        dj.peers.load_trace(tmp_path)


def test_a_record_that_is_cut_anywhere_keeps_its_whole_entries(tmp_path):
    entry = "[0, {}, 1.0, false, false, {}]"
    for whole in (f"{entry}\n", f'{{"format": 2}}\n{entry}\n'):
        for length in range(len(whole)):
            (tmp_path / "0.jsonl").write_text(whole[:length])
            expected = [Heard(0, {}, 1.0)] if entry in whole[:length] else []
            assert read(tmp_path / "0.jsonl") == expected


def test_entries_can_be_pickled_copied_and_written_as_json():
    heard = Heard(0, {1: 0}, 1.0)
    assert pickle.loads(pickle.dumps(heard)) == copy.deepcopy(heard) == heard
    assert json.loads(json.dumps(heard))[:3] == [0, {"1": 0}, 1.0]


@pytest.mark.parametrize(("module", "more"), [("_traces", ""), ("_records", "(d")])
def test_entries_in_pickles_of_the_releases_open(module, more):
    """Each release had the class in another module, and the second one more field."""
    fields = f"I3\n(dF1.0\nI00\nI00\n{more}"
    stored = f"cdecentral_jax.peers.{module}\nHeard\n({fields}t".encode() + b"\x81."
    assert pickle.loads(stored) == Heard(3, {}, 1.0)


def test_traces_can_be_pickled_and_replaced():
    def simulate():
        return dj.peers.simulate(dj.topology.ring(3), [1.0, 2.0, 3.0], 4)

    stored = pickle.dumps(simulate())
    assert b"_dense" not in stored  # Pickles name only the class.
    for trace in pickle.loads(stored), dataclasses.replace(simulate()):
        np.testing.assert_array_equal(trace.used, simulate().used)


def test_the_fields_of_a_trace_can_be_saved_with_numpy(tmp_path):
    trace = dj.peers.simulate(dj.topology.ring(3), [1.0, 2.0, 3.0], 4)
    np.savez(tmp_path / "trace.npz", **vars(trace))
    with np.load(tmp_path / "trace.npz") as file:
        np.testing.assert_array_equal(file["used"], trace.used, strict=True)


@pytest.mark.slow
def test_the_folder_of_records_may_begin_with_a_tilde(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "HOME", "USERPROFILE":
        monkeypatch.setenv(name, str(tmp_path / "home"))
    options = {"index": 0, "addresses": ["127.0.0.1:0"], "record": "~/run"}
    alone = dj.topology.complete(1)
    with dj.peers.Peer(np.ones(2, np.float32), alone, **options) as peer:
        peer.start(peer.params).mixed()
    assert (tmp_path / "home/run/0.jsonl").is_file()
    assert len(dj.peers.load_trace("~/run")) == 1
