"""The programs of the released manual still run, and their results are no worse."""

import decimal
import os
import re
import shlex
import subprocess
import sys

import pytest

from tests.support.pages import declared_breaks
from tests.support.stored.archives import cases
from tests.support.waiting import LONGEST_WAIT

NUMBER = re.compile(r"-?\d[\d,]*(?:\.\d*)?(?:e[-+]?\d+)?|\b(?:nan|inf)\b")


def is_as_good(kind, text, text_then):
    """Compares two printed numbers. Integers other than bytes must be equal."""
    now, then = (decimal.Decimal(x.replace(",", "")) for x in (text, text_then))
    last_digit = 10.0 ** then.as_tuple().exponent
    now, then = float(now), float(then)
    if kind == "bytes":
        return 0 < now <= then
    if "." not in text_then:
        return now == then
    margins = {
        "loss": (0, 1.1 * then),
        "score": (0.97 * then, float("inf")),
        "result": (then - 0.02 * abs(then), then + 0.02 * abs(then)),
    }
    least, most = margins[kind]
    return least - 1.001 * last_digit <= now <= most + 1.001 * last_digit


def wording(line):
    return NUMBER.sub("#", line).replace(" ", "")


def printed_by(command, folder):
    """Returns the lines, with those of each launched process together."""
    variables = os.environ.copy()
    del variables["JAX_NUMPY_DTYPE_PROMOTION"]
    done = subprocess.run(
        [sys.executable, *shlex.split(command)[1:]],
        cwd=folder,
        env=variables,
        capture_output=True,
        text=True,
        timeout=LONGEST_WAIT,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    lines = done.stdout.splitlines()
    if "decentral_jax.launch" in command:
        lines.sort(key=lambda line: line.split("]")[0])
    return lines


@pytest.mark.long
@pytest.mark.usefixtures("repository_on_path")
@pytest.mark.parametrize("stored", cases("programs"))
def test_a_released_program_prints_what_it_did(stored, path, expected):
    """It may print further lines in between."""
    if f"programs/{stored.name}" in declared_breaks():
        pytest.skip("the changelog has its upgrade step")
    for command, lines_then in expected.items():
        lines = iter(printed_by(command, path))
        for kind, then in lines_then:
            now = next((x for x in lines if wording(x) == wording(then)), None)
            assert now, f"`{command}` prints no line like {then!r}"
            pairs = zip(NUMBER.findall(now), NUMBER.findall(then), strict=True)
            assert all(is_as_good(kind, *pair) for pair in pairs), f"{now!r}, {then!r}"
