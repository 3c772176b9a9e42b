"""Finds and unpacks what earlier commits have stored.

`KIND/COMMIT.tar.xz` holds the data, and `KIND/COMMIT.json` has an entry with the
expected values for each file or folder in it.
"""

import json
import tarfile
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.paths import ROOT

DATA = ROOT / "tests" / "stored" / "data"


class Stored(NamedTuple):
    """One file or folder in an archive."""

    kind: str
    commit: str
    name: str

    def unpack(self, folder: Path) -> Path:
        with tarfile.open(DATA / self.kind / f"{self.commit}.tar.xz") as archive:
            members = [x for x in archive if Path(x.name).parts[:1] == (self.name,)]
            archive.extractall(folder, members, filter="data")
        return folder / self.name

    def expected(self) -> dict[str, Any]:
        listing = DATA / self.kind / f"{self.commit}.json"
        return json.loads(listing.read_text("utf-8"))[self.name]


def cases(kinds: str, default: Collection[str] | None = None) -> list[Any]:
    """Returns a case of a test for each entry of the kinds that match a pattern.

    Args:
      kinds: A pattern for the folders of `DATA`.
      default: If given, only these entries, as `COMMIT-NAME`, are not slow.
    """
    entries = [
        Stored(listing.parent.name, listing.stem, name)
        for listing in sorted(DATA.glob(f"{kinds}/*.json"))
        for name in json.loads(listing.read_text("utf-8"))
    ]
    assert entries, f"no stored data match {kinds}"
    names = [f"{entry.commit}-{entry.name}" for entry in entries]
    slow = set() if default is None else set(names) - set(default)
    assert set(default or ()) <= set(names), f"{kinds} lacks some of {default}"
    return [
        pytest.param(
            entry, id="-".join(entry), marks=[pytest.mark.slow] * (name in slow)
        )
        for entry, name in zip(entries, names, strict=True)
    ]
