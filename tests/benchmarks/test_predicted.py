"""The check of predicted times, on two hosts."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import LONGEST_WAIT


@pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc"))),
    reason="needs root, ip and tc",
)
def test_hosts_reach_the_loss_with_each_printed_call():
    command = [sys.executable, "-m", "benchmarks.race.predicted", "--hosts", "2"]
    options = ["--links", "narrow", "--steps", "30", "--wait", "0.01"]
    ended = subprocess.run(
        command + options,
        env=os.environ | {"JAX_NUMPY_DTYPE_PROMOTION": "standard"},
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=LONGEST_WAIT,
    )
    assert ended.returncode == 0, ended.stderr[-3000:]
    lines = [x for x in ended.stdout.splitlines() if x.startswith("| narrow | ")]
    assert sum("(named)" in line for line in lines) == 1
    cells = [line.replace(" (named)", "").split(" | ") for line in lines]
    steps = {row[1]: float(row[2]) for row in cells}
    # One machine computes the all-reduce's whole batch, and one worker half of it.
    assert steps["one machine"] == steps["all-reduce"] < steps["one worker"]
    # An all-reduce sends 131 kB per step, which take 52 ms at 20 Mbit/s.
    (seconds,) = (float(row[3]) for row in cells if row[1] == "all-reduce")
    assert seconds > 0.04 * steps["all-reduce"]
