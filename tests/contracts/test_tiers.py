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
def test_long():
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "passed"),
    [([], 3), (["-m", "slow"], 2), (["tests"], 5), (["-k", "long"], 1)],
    ids=["default", "slow", "folder", "keyword"],
)
def test_the_tests_of_a_command(words, passed, tmp_path, repository_on_path):
    (tmp_path / "tests/engine").mkdir(parents=True)
    (tmp_path / "tests/test_project.py").write_text(PROJECT)
    (tmp_path / "tests/engine/test_threads.py").write_text("def test_one(): pass")
    shutil.copy(ROOT / "conftest.py", tmp_path)
    command = sys.executable, "-m", "pytest", "-q", *words
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert f"\n{passed} passed" in done.stdout, done.stdout
