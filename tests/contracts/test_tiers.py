"""The default run has each case that is not slow, and a selection loses none."""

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
