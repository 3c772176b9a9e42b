"""Finds the manual's advice, so that a test fails if the page no longer gives it."""

import re

from tests.support.paths import ROOT

DOCS = ROOT / "docs"


def line_of(page, words):
    """Returns the only line of a page that has these words."""
    lines = (DOCS / page).read_text("utf-8").splitlines()
    found = [line for line in lines if words in line]
    assert len(found) == 1, f"{page} has {len(found)} lines with {words!r}"
    return found[0]


def code_in(line, beginning):
    """Returns the only code in a line that has this beginning."""
    (code,) = (x for x in re.findall("`(.*?)`", line) if x.startswith(beginning))
    return code
