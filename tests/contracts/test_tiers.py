"""The default run has each case that is not slow, and a selection loses none."""

import os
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
@pytest.mark.parametrize("k", [0, 1, "apam", "mll_sgd", 4])
def test_cases(k):
    pass

@pytest.mark.long
def test_training():
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "passed"),
    [
        ([], 6),
        (["-m", "slow"], 15),
        (["-m", "slow and not long"], 10),
        (["-m", "long"], 5),
        (["-m", "not long", "-k", "apam or mll_sgd"], 4),
        (["tests"], 21),
        (["-k", "waiting"], 2),
    ],
    ids=["default", "slow", "usual", "long", "main calls", "folder", "keyword"],
)
def test_the_tests_of_a_command(words, passed, tmp_path, repository_on_path):
    (tmp_path / "tests/engine").mkdir(parents=True)
    (tmp_path / "tests/laws").mkdir()
    (tmp_path / "tests/test_project.py").write_text(PROJECT)
    (tmp_path / "tests/laws/test_with_all_cases.py").write_text(PROJECT)
    (tmp_path / "tests/engine/test_threads.py").write_text("def test_one(): pass")
    shutil.copy(ROOT / "conftest.py", tmp_path)
    command = sys.executable, "-m", "pytest", "-q", *words
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert f"\n{passed} passed" in done.stdout, done.stdout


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
