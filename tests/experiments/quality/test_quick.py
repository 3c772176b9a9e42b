"""The first command of a new user: what it computes, says, and refuses."""

import contextlib
import re
import types

import numpy as np
import pytest

from experiments import commands, progress, report
from experiments.quality import quick
from experiments.training import loop, results, resuming
from tests.support.experiment_files import read_charts

OURS = "send_less (ratio 200)"


def small(monkeypatch):
    """Trains only a few steps."""
    monkeypatch.setattr(quick, "STEPS", 160)
    monkeypatch.setattr(quick, "EVALUATIONS", 2)


@pytest.mark.slow
def test_gives_all_the_same_seconds_and_resumes(run, monkeypatch, capsys):
    small(monkeypatch)
    arguments = ["quick", "--workers", "4", "--mbit", "80", "--seeds", "1"]
    arguments += ["--latency-ms", "2"]
    out = run(*arguments)
    printed = capsys.readouterr().out
    assert (out / "quick.png").stat().st_size > 10_000
    end = {row["algorithm"]: row for row in report.read_csv(out / "quick.csv")}
    alone, usual, ours = (end[name] for name in (quick.ALONE, quick.ALL_REDUCE, OURS))
    # An all-reduce sends 2 * 3 parts of a quarter of the weights, at 10 MB/s.
    sent = 6 / 4 * 4 * 8 * 64 * 64
    step = 0.001 + 6 * 0.002 + sent / 1e7
    steps = int(usual["iteration"])
    assert float(usual["megabytes_sent"]) == pytest.approx(steps * sent / 1e6, rel=1e-3)
    assert float(usual["simulated_seconds"]) == pytest.approx(steps * step, rel=1e-3)
    seconds = float(ours["simulated_seconds"])
    assert steps * step == pytest.approx(seconds, abs=1.5 * step)
    assert float(alone["simulated_seconds"]) == pytest.approx(seconds, rel=0.1)
    assert float(alone["simulated_seconds"]) == int(alone["iteration"]) / 1000
    assert (alone["megabytes_sent"], alone["rate"]) == ("0.0", "0.1")
    # The chart begins with the loss.
    (chart,) = read_charts(out / "quick.html")
    assert chart[OURS][-1] == pytest.approx(float(ours["test_loss"]), rel=1e-5)
    assert "s at 80 Mbit/s, " in printed

    def train(*args):
        raise AssertionError("trained again")

    monkeypatch.setattr(results, "train_alike", train)
    assert run(*arguments, "--resume") == out


@pytest.mark.slow
def test_with_the_defaults_more_machines_help_only_if_they_send_less(run):
    rows = report.read_csv(run("quick", "--seeds", "1") / "quick.csv")
    losses = {row["algorithm"]: float(row["test_loss"]) for row in rows}
    assert losses[OURS] + 0.05 < losses[quick.ALONE] < losses[quick.ALL_REDUCE] - 0.05


@pytest.mark.slow
def test_methods_train_at_once_as_they_do_alone(tmp_path, monkeypatch):
    small(monkeypatch)
    options = quick.Quick(workers=2, seeds=1)
    setting = options.setting()
    entries = quick.entries(options, setting)
    del entries[[*entries][-1]]
    shown = []

    @contextlib.contextmanager
    def bar(text, total):
        yield progress.Bar(text, lambda text, done: shown.append(done / total))

    def train(at_once):
        memory = resuming.Memory(tmp_path, resume=False)
        display = types.SimpleNamespace(bar=bar)
        return results.run_all(entries, setting, display, "", memory, at_once=at_once)

    together = train(at_once=2)
    assert (shown[0], max(shown), shown[-1]) == (0, 1, 1)
    assert len(set(shown)) > 4
    alone = train(at_once=1)
    assert [result.name for result in together] == [quick.ALONE, quick.ALL_REDUCE]
    for found, expected in zip(together, alone, strict=True):
        np.testing.assert_array_equal(found.curves.test_loss, expected.curves.test_loss)


def result(name, loss, seconds=10.0):
    """A result with one rate, one seed, and one evaluation."""
    losses, one = np.full((1, 1, 1), loss), np.ones(1, int)
    curves = loop.Curves(one, losses, losses, losses, losses, 0.0)
    return results.Result(name, curves, one, seconds * one, (0.1,))


@pytest.mark.parametrize(
    ("losses", "seconds_of_b", "sentence"),
    [
        ((2.0, 3.0, 1.5), 10, "C reaches the lowest loss: 1.50, against 2.00 for A."),
        ((1.0, 1.2, 1.5), 10, "A reaches the lowest loss: 1.00, against 1.20 for B."),
        ((2.0, 1.0, 1.5), 12, "C reaches the lowest loss: 1.50, against 2.00 for A."),
        ((2.0, 1.5, 1.505), 10, "B and C reach about the same loss."),
        ((np.nan, np.inf, 1.5), 10, "only C trains the model."),
        ((np.nan, np.nan, 1e9), 10, "All runs have diverged: pass lower --rates."),
    ],
)
def test_the_sentence_is_true(losses, seconds_of_b, sentence):
    a, b, c = losses
    found = [result("A", a), result("B", b, seconds_of_b), result("C (rare)", c)]
    assert quick.verdict(found, 5.0).removeprefix("In 10 s at 5 Mbit/s, ") == sentence
    assert "nan" not in quick.table(found, "").markdown()


@pytest.mark.slow
@pytest.mark.parametrize(("step_ms", "ratio"), [(100, 30), (1, 200), (0.01, 1000)])
def test_the_ratio_suits_the_network(step_ms, ratio):
    options = quick.Quick(step_ms=step_ms)
    entries = quick.entries(options, options.setting())
    assert [*entries][-1] == f"send_less (ratio {ratio})"
    assert entries[quick.ALONE].own_setting["iterations"] <= quick.MOST_STEPS


def test_new_users_see_it_first(capsys):
    with pytest.raises(SystemExit) as stop:
        commands.parse([])
    assert not stop.value.code
    _, _, listed = capsys.readouterr().out.partition("subcommands")
    names = re.findall(r"^\W{1,8}([a-z-]+)  ", listed, re.MULTILINE)
    assert names[:3] == ["papers", "quick", "algorithms"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--mbit", "0"], "--mbit must be at least 0.008, got 0"),
        (["--workers", "1"], "--workers must be at least 2, got 1"),
        (["--workers", "200000"], "--workers 200000 for "),
        (["--step-ms", "0"], "--step-ms must be positive"),
        (["--latency-ms", "-1"], "--latency-ms must be at least 0"),
    ],
)
def test_bad_options(fails, arguments, message):
    fails(message, "quick", *arguments)
