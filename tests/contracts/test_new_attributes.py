"""A subclass of a released class may use any name that its release left free."""

import inspect
import json
import pkgutil

import pytest

from decentral_jax._core.properties import assignable_property
from tests.support.paths import ROOT


def released_classes():
    """Yields each public class of each release, with the members that it had then."""
    for file in sorted(ROOT.glob("tests/released/*/api.json")):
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
        if not isinstance(member, assignable_property)
        if name not in old_members and not name.startswith("_")
    }
    assert not refusing, "use decentral_jax._core.properties.assignable_property"


def test_computed_attributes_are_properties():
    """A descriptor of our own would lack `getter`, `setter`, and `deleter`."""
    own_descriptors = [
        member
        for kind, _ in released_classes()
        for _, member in inspect.getmembers_static(kind)
        if type(member).__module__.startswith("decentral_jax")
        if hasattr(member, "__get__")
    ]
    assert own_descriptors
    assert all(isinstance(member, property) for member in own_descriptors)


def test_a_later_property_can_be_assigned_and_extended():
    class Base:
        @assignable_property
        def status(self):
            return 1

    class WithGetter(Base):
        @Base.status.getter
        def status(self):
            return super().status + 1

    class WithSetter(Base):
        @Base.status.setter
        def status(self, value):
            self.assigned = value

    for instance, computed in (Base(), 1), (WithGetter(), 2):
        instance.status = 7
        assert instance.status == 7
        del instance.status
        assert instance.status == computed
        with pytest.raises(AttributeError):
            del instance.status
    instance = WithSetter()
    instance.status = 7
    assert (instance.status, instance.assigned) == (1, 7)
