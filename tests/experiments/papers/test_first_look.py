"""The README's first command."""

import itertools
import os
import re
import subprocess
import sys

import matplotlib.pyplot as plt
import numpy as np
import pytest

from experiments.papers import first_look
from tests.support.paths import ROOT

METHODS = {
    method.name: (x, method)
    for x in first_look.CONTESTS
    for method in x.shown(is_tuning=True)
}


def test_the_five_train_on_eight_devices_beside_their_baselines(tmp_path):
    words = [sys.executable, "-m", "experiments", "papers", "--out", tmp_path / "out"]
    variables = os.environ | {"XLA_FLAGS": ""}
    printed = subprocess.check_output(words, cwd=ROOT, env=variables, text=True)
    assert "8 on 8 devices" in printed
    assert printed.endswith("see docs/compare.md\n")
    losses = re.findall(r" (\d\.\d{3}) ±", printed)
    assert len(losses) == 13
    assert max(map(float, losses)) < 0.7 * np.log(10)
    assert len(re.findall(r" vs\. .* ±", printed)) == 5
    # What docs/papers/index.md says: the winner of each situation.
    ends = itertools.pairwise([0, 3, 5, 7, 10, 12])
    assert [np.argmin(np.float64(losses[a:b])) for a, b in ends] == [1, 0, 0, 0, 0]
    table = [line for line in printed.splitlines() if "±" in line]
    assert max(map(len, table)) <= 80
    assert (tmp_path / "out/papers.png").exists()


def test_apam_and_its_baseline_get_the_same_time():
    (_, apam), (_, waiting) = METHODS["APAM"], METHODS["sync AMSGrad"]
    seconds = waiting.steps * max(first_look.SPEEDS)
    assert apam.steps == sum(seconds // each for each in first_look.SPEEDS)


@pytest.mark.parametrize(
    ("name", "models"),
    [
        ("all-reduce", 240 * 2 * 7 / 8),
        ("ID-GraB", 240 * 2 * 7 / 8),
        ("D2", 240 * 2),
        ("DeTAG", 240 * 4),
        ("DeTAG, local steps", 240 * 4),
        ("DEF-A", 240 * 2 * 7 / 8 / 16),
        ("CSER", 240 * 2 * 7 / 8 / 16),
        ("APAM", 320 * 2 / 8),
    ],
)
def test_the_bytes_are_those_of_the_equations(name, models):
    expected = models * 4 * (65 * 32 + 33 * 10) / 1e6
    assert first_look.megabytes(*METHODS[name]) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("paper", ["DeTAG", "DEF-A", "APAM"])
def test_the_baseline_that_is_shown_is_the_strongest(paper, standard_promotion):
    """Those of D-GraB tie, and MLL-SGD has only one."""
    contest, _ = METHODS[paper]
    options = first_look.Papers(seeds=3)
    shown, *others = (
        first_look.train(contest, x, options) for x in contest.methods[1:]
    )
    assert shown.final_loss < min(x.final_loss for x in others)


def test_the_curves_of_a_panel_differ_also_in_gray():
    curves = first_look.Curves(0.1, 0.0, 1.0, *np.ones((2, 2, first_look.EPOCHS)))
    drawn = first_look.figure(dict.fromkeys(METHODS, curves))
    plt.close(drawn)
    assert len(drawn.axes) == 5
    for ax in drawn.axes:
        for look in "get_color", "get_marker", "get_linestyle":
            assert len({getattr(x, look)() for x in ax.lines}) == len(ax.lines) > 1
