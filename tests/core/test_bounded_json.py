"""The shared reader of JSON accepts all that is within its limits, and nothing else."""

import json
import os

import pytest

from decentral_jax._core import bounded_json
from decentral_jax._core.bounded_json import KIB, MAX_DEPTH, MIB, LimitError


def nested(depth, inside):
    for level in range(depth):
        inside = [inside] if level % 2 else {'"[\\': inside}
    return inside


def test_nesting_up_to_the_limit_is_read_and_written_whatever_strings_hold():
    for text in "", "[" * 999, "]" * 999, '\\"[{' * 999, "\\":
        value = nested(MAX_DEPTH, text)
        assert bounded_json.loads(bounded_json.dumps(value, MIB), MIB) == value
        for depth in MAX_DEPTH + 1, 2 * MAX_DEPTH:
            deeper = [text, nested(depth - 1, text)]
            with pytest.raises(LimitError, match="200 levels"):
                bounded_json.loads(json.dumps(deeper), MIB)
            with pytest.raises(LimitError, match="200 levels"):
                bounded_json.dumps(deeper, MIB)


def test_nesting_beyond_the_stack_of_python_is_refused():
    with pytest.raises(LimitError, match="200 levels"):
        bounded_json.loads(b"[" * 100_000, MIB)
    with pytest.raises(LimitError, match="200 levels"):
        bounded_json.dumps(nested(50_000, 0), MIB)


def test_many_shallow_values_are_not_deep():
    value = [[index, {"shape": [1]}] for index in range(1000)]
    assert bounded_json.loads(json.dumps(value), MIB) == value


def test_the_limit_of_size_is_the_same_for_reading_and_writing(tmp_path):
    path, value = tmp_path / "file.json", "x" * (KIB - 2)
    path.write_text(bounded_json.dumps(value, KIB))
    assert bounded_json.load(path, KIB) == value
    with pytest.raises(LimitError, match="limit of 1 KiB"):
        bounded_json.dumps(value + "x", KIB)
    path.write_text(json.dumps(value + "x"))
    with pytest.raises(LimitError, match="limit of 1 KiB"):
        bounded_json.load(path, KIB)


def test_a_file_that_reports_no_size_is_bounded_too():
    reader, writer = os.pipe()
    os.write(writer, b" " * 2 * KIB)
    os.close(writer)
    with pytest.raises(LimitError, match="limit of 1 KiB"):
        bounded_json.read_bytes(reader, KIB)
