"""A resumed experiment does not repeat the parts that it has finished."""

import dataclasses
import functools
import shlex

import chex
import jax
import matplotlib.pyplot as plt
import numpy as np
import pytest
from PIL import Image

import decentral_jax as dj
from experiments import report
from experiments.data import files
from experiments.papers.apam import delays
from experiments.relatives import compare
from experiments.training import loop, provenance, results, resuming

COMPARE = "compare --iterations 24 --evaluations 2 --rates 0.1 --model logistic"
COMPARE += " --algorithms all-reduce_SGD D-PSGD DSGT"
DELAYS = "apam --models logistic --parts delay --delays 0 1 2 --iterations 4"

# command -> (owner and name of the computation, interrupted call, file written)
CASES = {
    COMPARE + " --seeds 1": (results, "train_alike", 2, "compare.csv"),
    DELAYS + " --evaluations 2 --seeds 1": (
        *(delays, "accuracies", 2),
        "delay_logistic_digits.csv",
    ),
}


@pytest.mark.parametrize("command", CASES)
def test_resumes_after_an_interrupt(run, monkeypatch, capsys, command):
    owner, name, interrupted, file = CASES[command]
    arguments = [word.replace("_SGD", " SGD") for word in command.split()]
    real, known, stop, calls = getattr(owner, name), [], None, 0

    def compute(*args, **kwargs):
        """Computes each result once and replays it afterwards, to save time."""
        nonlocal calls
        calls += 1
        if calls == stop:
            raise KeyboardInterrupt
        if calls > len(known):
            known.append(real(*args, **kwargs))
        return known[calls - 1]

    monkeypatch.setattr(owner, name, compute)
    monkeypatch.setattr(
        report.Output, "figure", lambda self, name, figure: plt.close(figure)
    )
    whole = run(*arguments, "--out", "whole")
    total = calls
    assert total > interrupted

    calls, stop = 0, interrupted
    with pytest.raises(SystemExit) as stopped:
        run(*arguments)
    assert stopped.value.code == 130
    line = capsys.readouterr().err.splitlines()[-1]
    again = f"{shlex.join(arguments)} --out results/{arguments[0]}/1 --resume"
    assert line == f"python -m experiments {again}"
    calls, stop = interrupted - 1, 0
    written = run(*shlex.split(line)[3:])
    assert calls == total
    assert report.read_csv(written / file) == report.read_csv(whole / file)
    calls = 0
    assert run(*arguments, "--resume") == written
    assert calls == 0


def test_memory(tmp_path, monkeypatch):
    options = compare.Compare(out=tmp_path, resume=True)
    computed = []

    def recall(options, name):
        def compute():
            computed.append(name)
            return {"x": np.arange(3), "seconds": 1.5}

        recalled = resuming.memory(options).recall(name, compute)
        np.testing.assert_array_equal(recalled["x"], [0, 1, 2])
        assert recalled["seconds"] == 1.5

    for _ in range(2):
        recall(options, "a")
    recall(options, "b")
    assert computed == ["a", "b"]
    # Other options, or `resume=False`, compute again.
    recall(dataclasses.replace(options, batch_size=2), "a")
    recall(dataclasses.replace(options, resume=False), "a")
    assert computed == ["a", "b", "a", "a"]
    recall(options, "a")
    assert computed == ["a", "b", "a", "a"]
    # Results of other code are not reused.
    monkeypatch.setattr(resuming, "code", lambda: "other")
    recall(options, "a")
    assert computed == ["a", "b", "a", "a", "a"]
    # Nor are those of other data.
    (tmp_path / "data").write_text("new")
    monkeypatch.setattr(files, "digests", set())
    files.read_file(tmp_path, "", "data")
    recall(options, "a")
    assert computed == ["a", "b", "a", "a", "a", "a"]
    # The output folder may move.
    moved = dataclasses.replace(options, out=tmp_path / "elsewhere")
    assert resuming.memory(moved).folder.name == resuming.memory(options).folder.name


def test_long_training_continues_where_it_was_interrupted(tmp_path, monkeypatch):
    monkeypatch.setattr(loop, "SAVE_AFTER", 0)
    options = compare.Compare(seeds=2, iterations=12, evaluations=4, rates=(0.1, 0.2))
    setting = options.setting(0)
    make = functools.partial(
        dj.choco_sgd,
        topology=dj.topology.ring(8),
        compressor=dj.compression.random_k(2),
        consensus_rate=0.5,
    )
    progress, path = [], tmp_path / "unfinished"

    def train(last=4):
        def on_progress(share):
            progress.append(share)
            if sum(progress) * 4 == last:
                raise KeyboardInterrupt

        return loop.train(make, setting, on_progress, unfinished=path)

    whole = loop.train(make, setting)
    # The interrupt comes before the state of the second evaluation is saved.
    with pytest.raises(KeyboardInterrupt):
        train(last=2)
    with np.load(path, allow_pickle=False) as file:
        assert all(file[name].size for name in file)
    progress.clear()
    continued = train(last=None)
    assert progress == [0.25] * 4
    chex.assert_trees_all_equal(
        whole._replace(seconds=0), continued._replace(seconds=0)
    )


def test_memory_adds_up_the_seconds_of_its_parts(tmp_path, monkeypatch):
    options = compare.Compare(out=tmp_path, resume=True)
    clock = iter([1.0, 3.5, 10.0, 11.0])
    monkeypatch.setattr(resuming.time, "perf_counter", lambda: next(clock))
    for name in ("a", "b", "a"):
        resuming.memory(options).recall(name, lambda: {"x": 1})
    assert resuming.memory(options).seconds() == 3.5
    assert resuming.memory(compare.Compare(out=tmp_path, seeds=9)).seconds() == 0


def test_results_record_their_provenance(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.argv", ["experiments", "compare", "--out", "my results"])
    output = report.Output(compare.Compare(out=tmp_path, kappa=0.3))
    output.csv("x", [{"a": 1, "b": 2.5}])
    assert report.read_csv(tmp_path / "x.csv") == [{"a": "1", "b": "2.5"}]
    output.figure("x", plt.figure())
    output.table("x", report.Table("A title", ("a", "b"), [("1", "2*")]))
    texts = [
        (tmp_path / "x.csv").read_text(),
        Image.open(tmp_path / "x.png").text["Description"],
        (tmp_path / "x.md").read_text(),
    ]
    for text in texts:
        assert "command: python -m experiments compare --out 'my results'" in text
        # All options, not only those on the command line.
        assert "options: Compare(seeds=5, " in text
        assert "kappa=0.3, rounds=4," in text
        assert f"version: decentral_jax {dj.__version__}" in text
        assert f"jax {jax.__version__}" in text
        assert "device: 8 x cpu, " in text
        assert f"code: {provenance.code()}" in text
    assert texts[2].startswith("A title:\n\n| a | b |\n| --- | --- |\n| 1 | 2\\* |\n")
    assert "\nA star (\\*) marks a best rate" in texts[2]


def test_pictures_record_no_absolute_paths(tmp_path, monkeypatch):
    data_dir = tmp_path / "someone's data"
    words = ["compare", "--data-dir", str(data_dir), f"--out={tmp_path}"]
    monkeypatch.setattr("sys.argv", ["experiments", *words, "--kappa", "0.3"])
    output = report.Output(compare.Compare(out=tmp_path, data_dir=data_dir, kappa=0.3))
    output.figure("x", plt.figure())
    with Image.open(tmp_path / "x.png") as picture:
        text = picture.text["Description"]
    assert str(tmp_path) not in text
    assert "compare --data-dir PATH --out=PATH --kappa 0.3\n" in text
    assert "data_dir=PosixPath('PATH'), examples=None" in text


def test_only_instructions_count_as_code():
    """Prose may change without making results stale; numbers may not."""
    code = provenance._instructions
    plain = code("def f(x):\n    return x + 1\n")
    assert (
        code('"""A module."""\ndef f(x):\n    """Adds."""\n    return (x+1)  # !')
        == plain
    )
    assert code("def f(x):\n    return x + 2\n") != plain
    assert code('def f(x):\n    """Only prose."""\n') == code("def f(x):\n    pass\n")


def test_an_interruption_while_writing_leaves_no_finished_part(tmp_path, monkeypatch):
    memory = resuming.Memory(tmp_path, resume=True)

    def interrupted(file, **arrays):
        if hasattr(file, "write"):
            file.write(b"PK")
        else:
            file.write_bytes(b"PK")
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(np, "savez", interrupted)
        with pytest.raises(KeyboardInterrupt):
            memory.recall("part", lambda: {"x": np.ones(2)})
    assert memory.seconds() == 0
    np.testing.assert_array_equal(
        memory.recall("part", lambda: {"x": np.zeros(2)})["x"], 0
    )
