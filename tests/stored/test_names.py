"""The names and keywords that the released manual shows still exist."""

import inspect
import json
import pkgutil
import re

from tests.support.pages import declared_breaks
from tests.support.stored.archives import DATA

KEYWORDS = json.loads((DATA / "names.json").read_text("utf-8"))


def is_field(owner, name):
    """Returns whether a class declares or sets an attribute of its instances."""
    return inspect.isclass(owner) and any(
        name in inspect.get_annotations(base)
        or re.search(rf"self\.{name}\b.* = ", inspect.getsource(base))
        for base in owner.__mro__
        if base.__module__.startswith("decentral_jax")
    )


def missing_parts(name, keywords):
    """Returns the name if it is gone, or else the keywords that its signature lacks."""
    path = name.replace("dj", "decentral_jax", 1)
    try:
        found = pkgutil.resolve_name(path)
    except AttributeError:
        owner, _, attribute = path.rpartition(".")
        return [] if is_field(pkgutil.resolve_name(owner), attribute) else [name]
    parameters = inspect.signature(found).parameters if keywords else {}
    return [f"{name}({keyword}=)" for keyword in keywords if keyword not in parameters]


def test_each_name_exists_or_has_an_upgrade_step():
    missing = {
        f"names/{part}"
        for name, keywords in KEYWORDS.items()
        for part in missing_parts(name, keywords)
    }
    assert missing - declared_breaks() == set()
