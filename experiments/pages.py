"""Places for generated tables on the pages of the documentation.

Each table is between two comments, on exactly one page:

    <!-- table: race/headline -->
    <!-- end of table -->

Or else it is a raw table, which the pages only link: the CSV file with its name in the
folder `RAW`, such as "flat/worth.csv". Its other lines begin with "#".
"""

import itertools
import re
from pathlib import Path

from decentral_jax._core.text_files import csv_line, csv_rows, without_apostrophe
from experiments.errors import UsageError
from experiments.limits import read_result
from experiments.text_table import Table, escaped

RAW = "../experiments/tables"  # from the folder of the documentation


def shown_table(docs: Path, name: str) -> str:
    """Returns what the pages show as a table, or "" if they have no place for it."""
    if (raw := _raw_file(docs, name)).exists():
        return read_result(raw)
    places = [_place(name).search(text) for text in _texts(docs).values()]
    return "".join(place[2] for place in places if place)


def rows_of(docs: Path, name: str) -> list[list[str]]:
    """Returns the cells of a table, without its head."""
    text = shown_table(docs, name)
    if not _raw_file(docs, name).exists():
        text = as_csv(text)
    _, *rows = csv_rows(x for x in text.splitlines() if not _is_comment(x))
    return [[*map(without_apostrophe, row)] for row in rows]


def as_csv(markdown: str) -> str:
    """Converts a table, and makes comments of the lines around it."""
    lines = []
    for line in re.sub(r"</?small>|\\", "", markdown).splitlines():
        if line.startswith("|") and not line.startswith("| ---"):
            lines.append(csv_line(cell.strip() for cell in line.split("|")[1:-1]))
        elif line and not line.startswith("|"):
            lines.append(f"# {line}")
    return "".join(f"{line.rstrip()}\n" for line in lines)


def as_markdown(text: str) -> str:
    """Converts a raw table, with its comments as the paragraphs around it."""
    paragraphs = []
    for is_comment, lines in itertools.groupby(text.splitlines(), _is_comment):
        if is_comment:
            paragraphs += [escaped(line.removeprefix("# ")) for line in lines]
        else:
            head, *rows = ([*map(without_apostrophe, x)] for x in csv_rows(lines))
            paragraphs.append(Table("", head, rows).grid())
    return "\n\n".join(paragraphs) + "\n"


def _is_comment(line: str) -> bool:
    return line.startswith("#")


def write_table(docs: Path, name: str, file: Path, command: str) -> None:
    """Writes a table on its page, with its command, hardware, versions, and commit.

    Args:
      docs: Folder of the documentation.
      name: Name in the comment above the table, such as "race/headline".
      file: The file that `report.Output.table` has written.
      command: The command to show, which has placeholders for paths.

    Raises:
      UsageError: If the pages do not have exactly one place for the table, or the file
        does not record the device, the packages, and the commit.
    """
    table, _, comment = read_result(file).partition("<!--")
    origin = dict(re.findall(r"^(\w+): (.*?)\r?$", comment, re.MULTILINE))
    for entry in "device", "packages", "commit":
        if entry not in origin:
            raise UsageError(
                f"{file} does not record the {entry} of its run: run the experiment "
                "again."
            )
    # The entry names each kind of JAX device, such as "2 x cpu", and then the machine.
    parts = origin["device"].split(", ")
    devices = ", ".join(part for part in parts if re.match(r"\d+ x ", part))
    hardware = origin["device"].removeprefix(f"{devices}, ")
    machine = (
        f"<small>Hardware: {hardware}. JAX devices: {devices}. "
        f"Software: {origin['packages']}. Commit: {origin['commit']}.</small>"
    )
    shown = f"{table}`{command}`\n\n{machine}\n"
    if (raw := _raw_file(docs, name)).exists():
        raw.write_text(as_csv(shown), encoding="utf-8")
        return
    texts = _texts(docs)
    pages = [page for page, text in texts.items() for _ in _place(name).finditer(text)]
    if len(pages) != 1:
        raise UsageError(
            f"the pages in {docs} have {len(pages)} places for the table {name}: keep "
            "exactly one."
        )
    text = _place(name).sub(lambda place: place[1] + shown + place[3], texts[pages[0]])
    pages[0].write_text(text, encoding="utf-8")


def _raw_file(docs: Path, name: str) -> Path:
    return docs / RAW / f"{name}.csv"


def _texts(docs: Path) -> dict[Path, str]:
    return {page: page.read_text("utf-8") for page in sorted(docs.rglob("*.md"))}


def _place(name: str) -> re.Pattern[str]:
    """Returns a pattern for a table on its page; group 2 is the generated text."""
    marker = re.escape(f"<!-- table: {name} -->")
    return re.compile(rf"({marker}\n)(.*?)(<!-- end of table -->)", re.DOTALL)
