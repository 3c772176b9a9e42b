"""Samples and parts of the tests lose nothing that they promise."""

import itertools
import os
import subprocess
import sys
import types

import pytest

from tests.support import selection
from tests.support.paths import ROOT
from tests.support.subjects import SUBJECTS


class Case:
    def __init__(self, marker, **params):
        name = "-".join(map(str, params.values()))
        self.callspec = types.SimpleNamespace(id=name, params=params)
        self.nodeid = f"test[{name}]"
        self.get_closest_marker = {marker.name: marker}.get


def values(cases, name):
    return [case.callspec.params[name] for case in cases]


def test_a_sample_has_the_central_algorithms_and_every_layout():
    product = itertools.product(SUBJECTS, range(6))
    chosen = selection.sample(
        [Case(pytest.mark.sample(10), name=x, layout=k) for x, k in product]
    )
    names = set(values(chosen, "name"))
    assert len(names) == len(chosen) == 10
    assert names > selection.CENTRAL
    assert set(values(chosen, "layout")) == set(range(6))


def test_successive_commits_have_all_seeds(monkeypatch):
    cases = [Case(pytest.mark.sample(2, rotates=True), seed=k) for k in range(6)]
    seeds = []
    for commits in 7, 8, 9:
        monkeypatch.setattr(selection, "num_commits", lambda commits=commits: commits)
        seeds += values(selection.sample(cases), "seed")
    assert sorted(seeds) == [*range(6)]


def test_parts_have_each_file_once_and_similar_durations():
    durations = {"a": 30, "b": 100, "c": 40}
    groups = selection.divided({*durations, "new"}, durations, 2)
    assert groups == [["b"], ["c", "a", "new"]]


PROJECT = """
import pytest

@pytest.mark.parametrize("k", range(5))
def test_fast(k):
    print("printed", k)

@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("k", range(3))
def test_slow(k):
    assert k == 0
"""


@pytest.mark.slow
def test_a_sample_says_so_and_selected_cases_all_run(tmp_path):
    (tmp_path / "test_project.py").write_text(PROJECT)

    def run(*words):
        plugins = "-p", "xdist.plugin", "-p", selection.__name__
        variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        return subprocess.run(
            [sys.executable, "-m", "pytest", *plugins, "-n=auto", *words],
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            text=True,
        ).stdout

    for words in [], ["-n0"], ["--lf"]:
        assert "left out 7 of 8 cases" in run(*words).splitlines()[-3]
    assert "left out 2 of 8 cases" in run("--all")
    assert "2 failed, 1 passed" in run("-m", "slow")
    assert "= 2 failed" in (repeated := run("--lf"))
    assert "left out" not in repeated
    assert "5 passed" in (named := run("test_project.py::test_fast"))
    assert "workers" not in named
    assert "printed 4" in run("-s", "-k", "fast")
