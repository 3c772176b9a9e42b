"""The reference describes the fields of named tuples by their comments."""

import runpy
from pathlib import Path
from typing import NamedTuple

FIELDS = runpy.run_path(str(Path(__file__).parents[2] / "docs/fields.py"))


class State(NamedTuple):
    count: int  # beside it
    # Above it,
    # on two lines.
    mean: float
    without_comment: float

    def total(self):
        product: float = self.count * self.mean  # not a field
        return product


def test_comments_above_and_beside_a_field_describe_it():
    lines = ["A state."]
    FIELDS["list_fields"](None, "class", "State", State, None, lines)
    assert lines[2:] == [
        ":ivar count: beside it",
        ":ivar mean: Above it, on two lines.",
    ]


def test_a_docstring_that_lists_the_fields_stays():
    lines = ["A state.", "Attributes:"]
    FIELDS["list_fields"](None, "class", "State", State, None, lines)
    assert lines == ["A state.", "Attributes:"]


def test_only_the_entries_that_python_makes_for_fields_are_hidden():
    skip = FIELDS["skip_field"]
    assert skip(None, "class", "mean", State.mean, False, None)
    assert skip(None, "class", "_asdict", State._asdict, False, None) is None
