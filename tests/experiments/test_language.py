"""`python -m experiments language`, with a tiny model."""

import gzip
import pydoc_data.topics

import jax
import numpy as np
import pytest

from experiments import commands, pages
from experiments.errors import UsageError
from experiments.language import command, runs, task
from experiments.language.options import ADVICE, Language
from experiments.suite.calls import CALLS
from experiments.suite.program import Program

TEXT = "".join(pydoc_data.topics.topics.values())[:60_000]


@pytest.fixture(autouse=True)
def standard_promotion_in_all_threads():
    jax.config.update("jax_numpy_dtype_promotion", "standard")
    yield
    jax.config.update("jax_numpy_dtype_promotion", "strict")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "text" / "more").mkdir(parents=True)
    (tmp_path / "text" / "a.txt").write_text(TEXT[:30_000], "utf-8")
    (tmp_path / "text" / "more" / "b.txt").write_text(TEXT[30_000:], "utf-8")
    return tmp_path / "text"


def tiny(folder, **options):
    sizes = {"width": 64, "layers": 1, "vocabulary": 300, "context": 8, "steps": 20}
    usual = {"workers": 4, "batch_size": 2, "seeds": 1, "rates": (0.01,), "calls": ()}
    return Language(data_dir=folder, **sizes | usual | options)


def rows_of(options):
    commands.run(options)
    text = pages.as_csv((options.out / "language.md").read_text("utf-8"))
    return [x.split(",") for x in text.splitlines() if not x.startswith("#")][1:]


def test_each_call_takes_the_best_rate_and_has_its_gap(folder, tmp_path):
    calls = "all-reduce-int4", "different-data"  # The second suits other data.
    options = tiny(
        folder, rates=(1e-5, 0.01), calls=calls, at_once=2, out=tmp_path / "o"
    )
    exact, shorter, rounded, untuned = rows_of(options)
    assert [x[:3] for x in (exact, shorter, rounded, untuned)] == [
        ["all-reduce", "20", "0.01*"],
        ["all-reduce", "15", "0.01*"],
        ["all-reduce-int4", "20", "0.01*"],
        ["all-reduce", "20", "1e-05"],
    ]
    assert float(exact[3]) < float(shorter[3]) < float(untuned[3])
    gap = float(rounded[3]) - float(exact[3])
    assert float(rounded[4]) == pytest.approx(gap, abs=2e-4)
    assert shorter[5] == "33.3"
    assert float(rounded[6]) / float(exact[6]) == pytest.approx(0.14, abs=0.01)


def test_an_interrupted_run_continues_from_its_checkpoint(
    folder, tmp_path, monkeypatch
):
    expected = rows_of(tiny(folder, out=tmp_path / "whole"))
    usual_batches, usual_start = Program.batches, Program.start

    def interrupted(self, seed):
        yield from list(usual_batches(self, seed))[:3]
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(runs, "SECONDS_BETWEEN_SAVES", 0)
        patch.setattr(Program, "batches", interrupted)
        with pytest.raises(KeyboardInterrupt):
            commands.run(tiny(folder, out=tmp_path / "parts"))
    # A run that began again would now end elsewhere.
    monkeypatch.setattr(Program, "start", lambda x, rate, seed: usual_start(x, rate, 9))
    found = rows_of(tiny(folder, out=tmp_path / "parts", resume=True, at_once=2))
    assert found[0] == expected[0]
    assert not list((tmp_path / "parts").rglob("*.checkpoints"))


def test_files_as_people_save_them_give_the_same_task(folder):
    expected = task.task_of(tiny(folder))
    text = (folder / "a.txt").read_text("utf-8").replace("\n", "\r\n")
    (folder / "a.txt").write_bytes(gzip.compress(text.encode("utf-8-sig")))
    (folder / "a2.txt").write_bytes((folder / "a.txt").read_bytes())
    (folder / ".DS_Store").write_bytes(b"\xff\x00")
    found = task.task_of(tiny(folder))
    np.testing.assert_array_equal(found.train, expected.train)
    np.testing.assert_array_equal(found.test, expected.test)


def test_different_data_are_consecutive_parts(folder):
    found = task.task_of(tiny(folder, different_data=True))
    shards = found.shards(4, np.random.default_rng(0))
    np.testing.assert_array_equal(np.concatenate(shards), range(len(found.train)))
    assert np.ptp([*map(len, shards)]) <= 1


def test_the_extra_steps_invert_the_logarithm():
    assert command.extra_steps(0.1 * np.log(1.5), slope=0.1) == "50.0"
    assert command.extra_steps(0.01, slope=-0.1) == "unknown"
    assert command.extra_steps(np.nan, slope=0.1) == "unknown"


def test_the_default_calls_are_those_of_the_suite():
    assert {*ADVICE} <= {*CALLS}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"width": 100}, "multiple of 64"),
        ({"seeds_of_calls": 2}, "--seeds must be at least 2"),
        ({"pattern": "*.md"}, "holds no file"),
        ({"context": 10_000}, "add text"),
        ({"calls": ("D-GraB",)}, "D-GraB"),
    ],
)
def test_bad_options_have_a_remedy(folder, tmp_path, options, message):
    with pytest.raises(UsageError, match=message):
        commands.run(tiny(folder, out=tmp_path / "out", **options))
