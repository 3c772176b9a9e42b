"""The documentation's tables come from the commands that stand below them."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from PIL import Image

from experiments import commands as cli
from experiments import named_runs, pages
from experiments.errors import UsageError
from experiments.training import provenance
from tests.support.pages import manual

DOCS = provenance.ROOT / "docs"
RAW = DOCS / pages.RAW
TABLES = re.compile(r"<!-- table: (\S+)/(\S+) -->\n(.*?)<!-- end of table -->", re.S)


def test_the_pages_show_the_tables_of_all_runs():
    text = "".join(page.read_text("utf-8") for page in DOCS.rglob("*.md"))
    expected = {(name, t) for name, run in named_runs.RUNS.items() for t in run.tables}
    # Benchmarks write these:
    expected |= {("race", "headline")}
    expected |= {("flat-fine-tuning", x) for x in ("all_reduces", "worth")}
    expected |= {("flat-fragments", "losses")}
    # `docs/reproductions.py` writes these:
    expected |= {("short-cifar", x.stem) for x in RAW.glob("short-cifar/*.csv")}
    found = [(name, table) for name, table, _ in TABLES.findall(text)]
    raw = [(x.parent.name, x.stem) for x in RAW.glob("*/*.csv")]
    assert sorted(found + raw) == sorted(expected)
    assert len(found) == text.count("<!-- table: ")
    for name, run in named_runs.RUNS.items():
        assert named_runs.shown(name, DOCS), name
        for picture, _ in run.pictures:
            assert f"images/{picture}" in text
            assert (DOCS / "images" / picture).exists()


def test_every_raw_table_is_linked():
    text = manual()
    tables = (x.relative_to(RAW).as_posix() for x in RAW.glob("*/*.csv"))
    # The page of the suite shows its tables in summaries.
    assert [x for x in tables if x not in text and not x.startswith("suite")] == []


def test_every_picture_is_shown_and_records_no_absolute_path():
    text = manual()
    for file in (DOCS / "images").glob("*.png"):
        assert f"images/{file.name}" in text
        with Image.open(file) as picture:
            assert not re.search(r"""[ ='"]/""", picture.info.get("Description", ""))


COMMAND = "d-grab --parts herding --vectors 24 --shared-by 2 --rounds 1"
QUICK = named_runs.Run(COMMAND, ("herding",))
EMPTY = "Before.\n\n<!-- table: quick/herding -->\n<!-- end of table -->\n\nAfter.\n"


@pytest.fixture
def quick(monkeypatch, tmp_path):
    """Returns a function that calls `tables` on a page with one short run."""
    monkeypatch.setattr(named_runs, "RUNS", {"quick": QUICK})
    docs = tmp_path / "docs"
    docs.mkdir()
    (docs / "results.md").write_text(EMPTY)

    def run(*arguments):
        words = ["tables", "--write", str(docs), "--out", str(tmp_path / "out")]
        monkeypatch.setattr(sys, "argv", ["experiments", *words, *arguments])
        cli.main()
        return (docs / "results.md").read_text()

    return run


def test_writes_missing_tables_and_those_of_other_commands(quick, monkeypatch, capsys):
    text = quick()
    assert re.fullmatch(
        r"Before\.\n\n<!-- table: quick/herding -->\n.*\| D-GraB \| .*"
        rf"\n`python -m experiments {COMMAND}`\n"
        r"\n<small>Hardware: \d+ cores? of [^\n]+\. JAX devices: \d+ x cpu\. "
        r"Software: Python [^\n]+ Commit: [^\n]+</small>\n"
        r"<!-- end of table -->\n\nAfter\.\n",
        text,
        re.S,
    )
    capsys.readouterr()
    assert quick() == text
    quick("--list")
    assert re.match(r"quick +up to date +python", capsys.readouterr().out)
    other = QUICK._replace(command=f"{COMMAND} --draws 2")
    monkeypatch.setitem(named_runs.RUNS, "quick", other)
    quick("--list")
    assert re.match(r"quick +stale +python", capsys.readouterr().out)


def test_skips_and_failures(quick, monkeypatch, capsys):
    with_data = QUICK._replace(command=f"def --data-dir {named_runs.FOLDER}")
    monkeypatch.setitem(named_runs.RUNS, "quick", with_data)
    assert quick() == EMPTY
    assert "skipped, needs --data-dir" in capsys.readouterr().out
    commands = []

    def run(command, cwd):
        commands.append(command)
        return subprocess.CompletedProcess(command, 1)

    monkeypatch.setattr(named_runs.subprocess, "run", run)
    with pytest.raises(SystemExit, match="error: failed: quick"):
        quick("--data-dir", "data")
    assert "quick: failed with exit status 1" in capsys.readouterr().out
    assert commands[0][4:6] == ["--data-dir", str(Path("data").resolve())]
    assert "--resume" in commands[0]
    with pytest.raises(SystemExit) as stop:
        quick("slow")
    assert stop.value.code == 2
    assert "error: NAMES='slow' is unknown" in capsys.readouterr().err


def test_a_table_is_written_on_the_one_page_that_has_its_place(tmp_path):
    result = tmp_path / "result.txt"
    result.write_text(
        "| a |\n\n<!--\ncommand: c\ncommit: 1a2b3c4\npackages: jax 1\n"
        "device: 2 x A100, 1 x T4, 4 cores, Linux\n-->\n"
    )
    (tmp_path / "first.md").write_text("No table.\n")
    with pytest.raises(UsageError, match="have 0 places"):
        pages.write_table(tmp_path, "quick/herding", result, "run it")
    (tmp_path / "second.md").write_text(EMPTY)
    pages.write_table(tmp_path, "quick/herding", result, "run it")
    assert pages.shown_table(tmp_path, "quick/herding") == (
        "| a |\n\n`run it`\n\n<small>Hardware: 4 cores, Linux. "
        "JAX devices: 2 x A100, 1 x T4. Software: jax 1. Commit: 1a2b3c4.</small>\n"
    )
    assert (tmp_path / "second.md").read_text().endswith("After.\n")
    (tmp_path / "first.md").write_text(EMPTY)
    with pytest.raises(UsageError, match="have 2 places"):
        pages.write_table(tmp_path, "quick/herding", result, "run it")


@pytest.mark.parametrize("missing", ["device", "packages", "commit"])
def test_a_table_without_its_origin_is_refused(tmp_path, missing):
    recorded = {"device", "packages", "commit"} - {missing}
    origin = "".join(f"{entry}: something\n" for entry in recorded)
    result = tmp_path / "result.txt"
    result.write_text(f"| a |\n\n<!--\n{origin}-->\n")
    (tmp_path / "page.md").write_text(EMPTY)
    with pytest.raises(UsageError, match=rf"result\.txt does not record the {missing}"):
        pages.write_table(tmp_path, "quick/herding", result, "run it")
    assert (tmp_path / "page.md").read_text() == EMPTY


def test_each_stamp_in_the_manual_names_a_commit():
    text = manual() + "".join(x.read_text("utf-8") for x in RAW.glob("*/*.csv"))
    stamps = re.findall(r"Hardware: .*", text)
    assert len(stamps) > 20
    assert [x for x in stamps if not re.search(r"ommit:? [0-9a-f]{7}", x)] == []


def test_a_raw_table_is_written_to_its_file(tmp_path):
    (docs := tmp_path / "docs").mkdir()
    (docs / pages.RAW / "run").mkdir(parents=True)
    (docs / pages.RAW / "run/losses.csv").touch()
    (result := tmp_path / "result.md").write_text(
        "Losses:\n\n| a | b |\n| --- | --- |\n| x, y | +1 ± 2% |\n\n"
        "<!--\ncommit: 1a2b3c4\npackages: jax 1\ndevice: 1 x cpu, 4 cores\n-->\n",
        "utf-8",
    )
    pages.write_table(docs, "run/losses", result, "run it")
    assert pages.rows_of(docs, "run/losses") == [["x, y", "+1 ± 2%"]]
    assert "\n# `run it`\n# Hardware: 4 cores." in pages.shown_table(docs, "run/losses")
