"""Which tests a command runs, and that CI's turns lose none."""

import collections
import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

PROJECT = """
import pytest

@pytest.mark.parametrize("k", range(3))
def test_fast(k):
    pass

@pytest.mark.slow
def test_waiting():
    pass

@pytest.mark.slow
@pytest.mark.parametrize("k", range(5))
def test_cases(k):
    pass

@pytest.mark.long
def test_training():
    pass

@pytest.mark.each_commit
def test_left_to_ci():
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "passed"),
    [
        ([], 6),
        (["-m", "slow"], 17),
        (["-m", "medium"], 2),
        (["-m", "long"], 2),
        (["tests"], 23),
        (["-k", "waiting"], 2),
    ],
    ids=["default", "slow", "medium", "long", "folder", "keyword"],
)
def test_the_tests_of_a_command(words, passed, tmp_path, repository_on_path):
    (tmp_path / "tests/engine").mkdir(parents=True)
    (tmp_path / "tests/laws").mkdir()
    (tmp_path / "tests/test_project.py").write_text(PROJECT)
    (tmp_path / "tests/laws/test_other.py").write_text(PROJECT)
    (tmp_path / "tests/engine/test_threads.py").write_text("def test_one(): pass")
    shutil.copy(ROOT / "conftest.py", tmp_path)
    command = sys.executable, "-m", "pytest", "-q", *words
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert f"\n{passed} passed" in done.stdout, done.stdout


PROMISE = "tests/sites/test_protocol.py::test_one_history_in_a_hundred_schedules"
TAKING_TURNS = f"""
import pytest

def test_fast():
    pass

@pytest.mark.slow
@pytest.mark.parametrize("k", range(200))
def test_slow(k):
    pass

@pytest.mark.long
def test_long():
    pass

@pytest.mark.each_commit
@pytest.mark.parametrize("k", ["fast", pytest.param("rare", marks=pytest.mark.slow)])
def test_left_to_ci(k):
    pass

@pytest.mark.long
@pytest.mark.parametrize("k", range(3))
def {PROMISE.partition("::")[2]}(k):
    pass
"""


@pytest.mark.slow
def test_four_turns_in_a_row_run_each_case(tmp_path, repository_on_path):
    (tmp_path / "tests/sites").mkdir(parents=True)
    (tmp_path / "tests/benchmarks").mkdir()
    (tmp_path / "tests/sites/test_protocol.py").write_text(TAKING_TURNS)
    (tmp_path / "tests/benchmarks/test_speed.py").write_text("def test_one(): pass")
    shutil.copy(ROOT / "conftest.py", tmp_path)
    runs = collections.Counter()
    for turn in range(2, 6):
        command = sys.executable, "-m", "pytest", "-q", "--co", "--turn", str(turn)
        output = subprocess.check_output(command, cwd=tmp_path, text=True)
        cases = re.findall(r"^tests/\S+::\S+$", output, re.M)
        assert 35 < len(cases) < 75
        runs.update(cases)
    assert len(runs) == 208
    for case, count in runs.items():
        assert count == (4 if case.startswith(PROMISE) or "fast" in case else 1), case


def test_the_tests_of_every_turn_exist(pytestconfig):
    """After a change of its name, one would run only in every fourth turn."""
    conftest = pytestconfig.pluginmanager.get_plugin(str(ROOT / "conftest.py"))
    assert len(conftest.IN_EVERY_TURN) >= 4
    for test in conftest.IN_EVERY_TURN:
        file, _, name = test.partition("::")
        assert f"\ndef {name}(" in (ROOT / file).read_text(), test


def turn_in(folder, chosen=""):
    """Runs a copy of `.ci/turn`, and returns what it prints, or None if it fails."""
    (folder / ".ci").mkdir(exist_ok=True)
    script = shutil.copy(ROOT / ".ci/turn", folder / ".ci")
    variables = os.environ | {"CI_TURN": chosen}
    done = subprocess.run(["bash", script], env=variables, capture_output=True)
    return None if done.returncode else int(done.stdout)


def git(folder, *words):
    author = "-c", "user.name=Test", "-c", "user.email=test@example.com"
    command = "git", *author, "-c", "commit.gpgsign=false", *words
    subprocess.run(command, cwd=folder, check=True, capture_output=True)


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_each_commit_has_the_next_turn(tmp_path):
    git(tmp_path, "init")
    turns = []
    for _ in range(5):
        git(tmp_path, "commit", "--allow-empty", "-m", "Change nothing")
        turns.append(turn_in(tmp_path))
    assert turns == [1, 2, 3, 0, 1]


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_without_its_history_the_day_gives_the_turn(tmp_path, monkeypatch):
    """The source archive is inside another repository, whose commits do not count."""
    whole, archive = tmp_path / "whole", tmp_path / "whole/archive"
    archive.mkdir(parents=True)
    git(whole, "init")
    for _ in range(2):
        git(whole, "commit", "--allow-empty", "-m", "Change nothing")
    git(tmp_path, "clone", "--depth", "1", whole.as_uri(), "shallow")
    date = tmp_path / "date"
    date.write_text(f"#!/bin/sh\necho {7 * 86_400}\n")
    date.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    assert [turn_in(x) for x in (whole, archive, tmp_path / "shallow")] == [2, 3, 3]


@pytest.mark.parametrize(("chosen", "turn"), [("0", 0), ("3", 3), ("last", None)])
def test_a_variable_repeats_a_turn(chosen, turn, tmp_path):
    assert turn_in(tmp_path, chosen) == turn


def output_of_pytest(*words):
    """Runs pytest in the repository, without the settings that this run has made."""
    names = [x for x in os.environ if not x.startswith(("XLA", "JAX", "PYTEST"))]
    variables = {name: os.environ[name] for name in names} | {"JAX_PLATFORMS": "cpu"}
    command = sys.executable, "-m", "pytest", *words
    done = subprocess.run(
        command, cwd=ROOT, env=variables, capture_output=True, text=True
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.slow
def test_the_run_for_accelerators_fails_without_one():
    code, output = output_of_pytest("--accelerator")
    assert code == pytest.ExitCode.USAGE_ERROR
    assert "JAX has only CPUs" in output


@pytest.mark.slow
def test_the_run_for_accelerators_skips_what_needs_fake_devices():
    """In a process of pytest-xdist, and from all files, which must still exist."""
    passes = "float32 and all_reduce_sgd"
    is_skipped = "(masters_are_bitwise_equal and shard_map) or balances_gathered"
    chosen = f"({passes}) or {is_skipped}"
    code, output = output_of_pytest("--one-cpu", "-n", "1", "-k", chosen)
    assert code == 0, output
    assert "1 passed, 2 skipped" in output
