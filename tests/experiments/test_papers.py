"""The README's first command."""

import os
import re
import subprocess
import sys

import numpy as np

from experiments.runs import papers
from tests.support.paths import ROOT


def test_the_five_train_on_eight_devices_beside_their_baselines(tmp_path):
    words = [sys.executable, "-m", "experiments", "papers", "--out", tmp_path / "out"]
    variables = os.environ | {"XLA_FLAGS": ""}
    printed = subprocess.check_output(words, cwd=ROOT, env=variables, text=True)
    assert "8 on 8 devices" in printed
    assert printed.endswith("python -m experiments quick\n")
    losses = re.findall(r" (\d\.\d{3}) ±", printed)
    assert len(losses) == 10
    assert max(map(float, losses)) < 0.7 * np.log(10)
    assert (tmp_path / "out/papers.png").exists()


def test_apam_and_its_baseline_get_the_same_time():
    [(apam, waiting)] = (x.methods for x in papers.PAIRS if x.methods[0].name == "APAM")
    seconds = waiting.steps * max(papers.SPEEDS)
    assert apam.steps == sum(seconds // each for each in papers.SPEEDS)
