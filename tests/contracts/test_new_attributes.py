"""A subclass of a released class may use any name that its release left free."""

import inspect
import json
import pkgutil

from tests.support.paths import ROOT


def released_classes():
    """Yields each public class of each release, with the members that it had then."""
    for file in sorted(ROOT.glob("tests/released_*/api.json")):
        for name, entry in json.loads(file.read_text("utf-8"))["names"].items():
            if isinstance(entry, dict) and entry["kind"] == "class":
                path = name.replace("dj.", "decentral_jax.", 1)
                yield pkgutil.resolve_name(path), entry["members"]


def test_no_later_property_refuses_an_assignment():
    refusing = {
        f"{kind.__name__}.{name}"
        for kind, old_members in released_classes()
        if not issubclass(kind, tuple)  # States are immutable.
        for name, member in inspect.getmembers_static(kind)
        if isinstance(member, property) and member.fset is None
        if name not in old_members and not name.startswith("_")
    }
    assert not refusing, "use decentral_jax._core.properties.assignable_property"
