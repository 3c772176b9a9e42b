"""Each break of a documented call has its upgrade step, and the user's gain."""

import tomllib

import pytest

from tests.support.paths import ROOT

UPGRADES = tomllib.loads((ROOT / "tests/upgrades.toml").read_text("utf-8"))["upgrade"]


@pytest.mark.quick
@pytest.mark.parametrize("phrase", [upgrade["changelog"] for upgrade in UPGRADES])
def test_the_changelog_has_the_step_and_the_gain(phrase):
    lines = (ROOT / "CHANGELOG.md").read_text("utf-8").splitlines()
    (row,) = [line for line in lines if phrase in line]
    _, step, gain = row.strip("| ").split(" | ")
    assert phrase in step
    assert gain
