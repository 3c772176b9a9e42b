"""No command complains if the reader of its output leaves, as `head` does."""

import os
import subprocess
import sys

import numpy as np
import pytest

import decentral_jax as dj
from tests.support.waiting import LONGEST_WAIT


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "unbuffered"),
    [("", ""), (".sites run", "1"), (".peers key", ""), (".planning --help", "1")],
)
def test_a_closed_output_gives_no_message(
    command, unbuffered, tmp_path, repository_on_path
):
    if "sites" in command:
        with dj.sites.Site(
            np.zeros(4, "f4"), tmp_path / "run", poll=0.01, outer="average"
        ) as site:
            site.finish(site.sync(site.params + 1))
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer) as output:
        result = subprocess.run(
            [sys.executable, "-m", *f"decentral_jax{command}".split()],
            stdout=output,
            stderr=subprocess.PIPE,
            text=True,
            cwd=tmp_path,
            env=os.environ | {"PYTHONUNBUFFERED": unbuffered},
            timeout=LONGEST_WAIT,
        )
    assert "pipe" not in result.stderr.lower()
    assert "error:" not in result.stderr
    assert result.returncode == 1 or "--help" in command
