"""Asynchronous DiLoCo: the published arrivals, and a small run."""

import numpy as np
import pytest

from experiments import report
from experiments.relatives import async_diloco


def test_arrivals_at_the_published_times():
    found = async_diloco.arrivals(0.5, 400)
    published = (
        209.0,
        406.4,
        603.8,
        801.4,
        999.0,
        1207.8,
        1404.2,
        1600.6,
        1800.2,
        1998.6,
    )
    np.testing.assert_allclose(found.seconds[39::40], published)
    # Without a limit on the wait, all workers take part in each round.
    rounds = async_diloco.arrivals(np.inf, 20)
    np.testing.assert_allclose(rounds.seconds[3::4], 66.6 * np.arange(1, 6))
    assert rounds.trace.staleness.tolist() == [0, 1, 2, 3] * 5
    assert np.sort(rounds.shards.reshape(5, 4)).tolist() == [[0, 1, 2, 3]] * 5


@pytest.mark.usefixtures("standard_promotion")
def test_losses_fall(run):
    out = run("async-diloco", "--hidden", "32", "--measurements", "2")
    rows = report.read_csv(out / "async_diloco.csv")
    for name in async_diloco.CASES:
        losses = [float(row["loss"]) for row in rows if row["run"] == name]
        assert len(losses) == 3
        assert losses[0] > losses[1] > losses[2]
