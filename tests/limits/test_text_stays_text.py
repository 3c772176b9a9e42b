"""Text of users and of other machines acts neither as a formula nor as an escape."""

import csv
import dataclasses
import io
import itertools
import json
import types
from xml.etree import ElementTree

import pytest
from matplotlib.figure import Figure
from rich.console import Console

import decentral_jax as dj
from decentral_jax._processes import _agreement
from decentral_jax.peers.__main__ import table
from experiments import report

FORMULAS = ["=1+1", "+A1", "-elbo", "@SUM(A1)", "\t=1", " =1", "\r=1", "-1+1"]
ODD_NAMES = [
    "loss",
    "loss ",
    " loss",
    "Loss",
    "a\nb",
    "a\r=1",
    "'",
    '"',
    "1,5",
    "",
    "-1",
]
ESCAPES = ["\x1b[2J", "\x9b2J", "\x1b]0;title\x07", "\r", "\b", "\u202e"]


def cells_of(path):
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.reader(file))


def test_names_of_metrics_are_not_formulas(tmp_path):
    with dj.metrics.CSV(tmp_path / "a.csv") as logger:
        logger.log(1, dict.fromkeys(FORMULAS, -0.5))
    header, row = cells_of(tmp_path / "a.csv")
    assert header == ["step", *(f"'{name}" for name in FORMULAS)]
    assert row == ["1", *["-0.5"] * len(FORMULAS)]


@pytest.mark.parametrize("is_old", [False, True])
def test_every_name_continues_in_its_own_column(tmp_path, is_old):
    """A stored header may have the names as they are, and stays so."""
    path, names = tmp_path / "a.csv", [*FORMULAS, *ODD_NAMES]
    metrics = {name: -1.0 - i for i, name in enumerate(names)}
    if is_old:
        with path.open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows([["step", *names], [1, *metrics.values()]])
    else:
        with dj.metrics.CSV(path) as logger:
            logger.log(1, metrics)
    for step in 2, 3:
        with dj.metrics.CSV(path, step - 1) as logger:
            logger.log(step, dict(reversed(metrics.items())))
    header, *rows = cells_of(path)
    written = [*(f"'{name}" for name in FORMULAS), *ODD_NAMES]
    assert header[1:] == (names if is_old else written)
    assert rows == [[str(step), *map(str, metrics.values())] for step in (1, 2, 3)]


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("names", [*itertools.permutations(["=a", "'=a", "''=a"])])
def test_names_that_differ_by_an_apostrophe(tmp_path, names, is_old):
    path, metrics = tmp_path / "a.csv", dict(zip(names, [1.0, 2.0, 3.0], strict=True))

    def log_each(logger, step):
        for name, value in metrics.items():
            logger.log(step, {name: value})

    if is_old:
        path.write_text(f"step,{','.join(names)}\n1,1.0,2.0,3.0\n")
    else:
        with dj.metrics.CSV(path) as logger:
            logger.log(1, metrics)
            log_each(logger, 1)
    for step in 2, 3:
        with dj.metrics.CSV(path, step - 1) as logger:
            logger.log(step, metrics)
            log_each(logger, step)
    header, *rows = cells_of(path)
    written = ["'=a (apostrophe added)" if x == "=a" else x for x in names]
    assert header[1:] == ([*names] if is_old else written)
    for place, value in enumerate(metrics.values(), start=1):
        assert {row[place] for row in rows} == {str(value), ""}


@pytest.mark.parametrize("names", [(1, "1"), ("=a", "'=a", "=a (apostrophe added)")])
def test_names_with_the_same_header_are_refused(tmp_path, names):
    with dj.metrics.CSV(tmp_path / "a.csv") as logger:
        with pytest.raises(ValueError, match=r"column of its own.*rename"):
            logger.log(1, dict.fromkeys(names, 0.5))
        logger.log(1, {"loss": 0.5})
    assert cells_of(tmp_path / "a.csv") == [["step", "loss"], ["1", "0.5"]]


def test_two_metrics_never_share_a_column(tmp_path):
    (tmp_path / "a.csv").write_text("STEP,LOSS\n1,0.5\n")
    with (
        dj.metrics.CSV(tmp_path / "a.csv", 1) as logger,
        pytest.raises(ValueError, match="'Loss' would share one"),
    ):
        logger.log(2, {"loss": 1, "Loss": 2})


def test_notes_in_a_file_that_continues_stay_as_they_are(tmp_path):
    (tmp_path / "a.csv").write_text("step;loss;note\n1;-inf;=1+1\n")
    dj.metrics.CSV(tmp_path / "a.csv", 1).close()
    assert (tmp_path / "a.csv").read_text() == "step;loss;note\n1;-inf;=1+1\n"


def test_results_of_experiments_are_not_formulas(tmp_path, monkeypatch):
    origin = {"command": 'compare --out a,=1+1;@A1,"=2"'}
    monkeypatch.setattr(report, "provenance", lambda _: origin)
    rows = [{"=name": text, "loss": "-0.5"} for text in FORMULAS if "\r" not in text]
    report.Output(types.SimpleNamespace(out=tmp_path)).csv("a", rows)
    comment, *lines = cells_of(tmp_path / "a.csv")
    assert comment[1:] == ["'=1+1;'@A1", '\'"=2"']
    assert lines == [["'=name", "loss"], *([f"'{x['=name']}", "-0.5"] for x in rows)]
    assert report.read_csv(tmp_path / "a.csv") == rows


def test_the_table_of_peers_spells_out_escapes():
    metrics = {f"loss{escape}": 0.5 for escape in ESCAPES}
    state = {"step": 1, "received": 0, "neighbors": {}, "metrics": metrics}
    console = Console(file=io.StringIO(), width=300)
    console.print(table({0: state}, {}, 1.0))
    shown = console.file.getvalue()
    assert r"loss\x1b[2J" in shown
    assert shown.replace("\n", "").isprintable()


def test_the_progress_bar_spells_out_escapes(capsys, monkeypatch):
    monkeypatch.setattr("rich._console", Console(width=300))
    with dj.metrics.ProgressBar(2) as bar:
        bar.log(1, {f"[red]{escape}": 0.5 for escape in ESCAPES})
    shown = capsys.readouterr().out
    assert r"[red]\x1b[2J" in shown
    assert shown.replace("\n", "").isprintable()


def test_the_plot_of_a_topology_spells_out_escapes(tmp_path):
    figure = Figure()
    dataclasses.replace(dj.topology.ring(3), name="".join(ESCAPES)).plot(figure.gca())
    figure.savefig(tmp_path / "a.svg")
    ElementTree.parse(tmp_path / "a.svg")
    assert r"\x1b[2J" in (tmp_path / "a.svg").read_text()


def test_errors_from_process_0_spell_out_escapes(monkeypatch):
    monkeypatch.setattr("jax.process_count", lambda: 2)
    monkeypatch.setattr("jax.process_index", lambda: 1)
    monkeypatch.setattr(_agreement, "_set", lambda name, text: None)
    monkeypatch.setattr(_agreement._reach, "unreached", lambda *_: {})
    text = "".join(ESCAPES)
    calls = {
        json.dumps([None, "OSError", text]): lambda: _agreement.tell_all("a", print),
        text: lambda: _agreement.agree("a", 1),
        json.dumps([[0, 1, text, True], None, None]): (
            lambda: _agreement._check_reach("127.0.0.1")
        ),
    }
    for answer, call in calls.items():
        monkeypatch.setattr(_agreement, "_get", lambda *_, answer=answer: answer)
        with pytest.raises((OSError, ValueError), match=r"\\x1b\[2J") as caught:
            call()
        assert str(caught.value).isprintable()
