"""Finds passages of the manual by their markers, whatever their page and wording."""

import functools
import re

from experiments.pages import rows_of
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
# The README, the manual, and the notes beside code and data.
PAGES = ["README.md"] + [
    str(page.relative_to(ROOT))
    for page in sorted(DOCS.rglob("*.md"))
    if not page.relative_to(DOCS).parts[0].startswith("_")
]
PAGES += [
    str(page.relative_to(ROOT))
    for folder in ("benchmarks", "decentral_jax", "experiments", "tests/sites")
    for page in sorted((ROOT / folder).rglob("README.md"))
]
# With the pages that tell the past, and those for contributors.
ALL_PAGES = sorted(
    {*PAGES}
    | {
        str(x.relative_to(ROOT))
        for x in (*ROOT.glob("*.md"), *ROOT.glob(".github/**/*.md"))
    }
)


@functools.cache
def own_text(page):
    """Returns the text of a page without its copies of files, which have own tests."""
    text = (ROOT / page).read_text("utf-8")
    return re.sub(r"<!-- copy: .*?<!-- end of copy -->", "", text, flags=re.S)


def programs(page):
    """Returns the blocks of Python on a page."""
    return re.findall(r"^```python\n(.*?)^```", own_text(page), re.S | re.M)


def manual():
    """Returns the text of all pages."""
    return "\n".join(map(own_text, PAGES))


def measured_rows(name):
    """Returns the cells of a generated table, without its head."""
    return [[cell.strip(" †") for cell in row] for row in rows_of(DOCS, name)]


def marked(name):
    """Returns the passage that has the marker `<!-- tested: name -->`.

    That is the marker's line, such as a row of a table. If the marker has a line of its
    own, it is the code of the next block, or else the next paragraph or table.
    """
    marker = f"<!-- tested: {name} -->"
    before, *after = manual().split(marker)
    assert len(after) == 1, f"the pages have {len(after)} times {marker}"
    rest_of_line, _, following = after[0].partition("\n")
    if line := (before.rpartition("\n")[2] + rest_of_line).strip():
        return line
    following = following.lstrip("\n")
    if block := re.match(r"```\w*\n(.*?)^```", following, re.S | re.M):
        return block[1]
    return following.partition("\n\n")[0]


def code_in(line, beginning):
    """Returns the only code in a line that has this beginning."""
    (code,) = (x for x in re.findall("`(.*?)`", line) if x.startswith(beginning))
    return code


def declared_breaks():
    """Returns what the comments `<!-- breaks: A, B -->` of the changelog list."""
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    comments = re.findall(r"<!-- breaks: (.*?) -->", changelog)
    return {name.strip() for comment in comments for name in comment.split(",")}
