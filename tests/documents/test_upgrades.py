"""Each break of a documented call has its upgrade step, and the user's gain."""

import tomllib

from tests.support.paths import ROOT


def test_the_changelog_and_the_list_of_breaks_agree():
    upgrades = tomllib.loads((ROOT / "tests/upgrades.toml").read_text("utf-8"))
    phrases = [upgrade["changelog"] for upgrade in upgrades["upgrade"]]
    lines = (ROOT / "CHANGELOG.md").read_text("utf-8").splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")]
    # The rows of breaks have three cells: the program, the step, and the gain.
    breaks = [row[0] for row in rows if len(row) == 3 and row[0] != "if your program"]
    assert len(breaks) == len(phrases)
    for program, phrase in zip(breaks, phrases, strict=True):
        assert program.startswith(phrase)
