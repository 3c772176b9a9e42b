"""What machines that send less are roughly worth, going by small language models.

The worth is the number of machines with a perfect network that reach the same loss in
the same steps. The page of measurements has the figures.
"""

import math

import numpy as np

# The worth of eight sites, by how often the run exchanges its whole model.
EXCHANGES = 28, 100, 533, 1600
WORTH_OF_EIGHT = 1.6, 2.6, 4.9, 5.7
# The logarithm of the worth of other numbers of sites, as a share of that of eight.
SITES = 1, 4, 8, 16
SHARES = 0.0, 0.84, 1.0, 1.04
# With fewer exchanges, sites may end worse than one machine.
FEWEST_PERIODS = 30

# The share of the all-reduce's lead over one worker that `dj.send_less` loses, by its
# exchanges: medians of the language tasks of `python -m experiments quality`.
FEW_EXCHANGES = 18, 36, 171
LOST_SHARES = 0.8, 0.52, 0.18
# In long runs, eight workers were worth no more than this, by the ratio. 30 and 200
# have the mean of their two runs: 200 won, but with one seed, and unlike elsewhere. For
# 1000, it follows from "language-long", whose loss rose by 44% of one worker's rise.
MOST_WORTH_OF_EIGHT = {30: 4.0, 200: 4.0, 1000: 3.2}
# With the flat rule, eight machines were worth about so many times as many, in one job
# and at sites. It was no better with few exchanges, or with 16 and 32 sites.
FLAT_GAIN_OF_EIGHT = 1.6
FEWEST_FLAT_EXCHANGES = 50
MOST_FLAT_WORKERS = 8

# With a perfect network, n machines reach a loss in n ** SCALING times fewer steps than
# one. From `benchmarks.race`, whose batches are so small that more of them help.
SCALING = 0.89


def of_sites(sites: int, exchanges: float) -> float:
    """Interpolates between the measurements; with too few exchanges, it returns 1."""
    if exchanges < FEWEST_PERIODS:
        return 1.0
    of_eight = np.interp(math.log(exchanges), np.log(EXCHANGES), np.log(WORTH_OF_EIGHT))
    share = np.interp(math.log(sites), np.log(SITES), SHARES)
    return min(float(np.exp(of_eight * share)), float(sites))


def of_send_less(workers: int, exchanges: float, ratio: int) -> float:
    """Interpolates between the measurements, for one of the measured ratios."""
    lost = np.interp(math.log(exchanges), np.log(FEW_EXCHANGES), LOST_SHARES)
    return float(workers ** min(1 - lost, math.log(MOST_WORTH_OF_EIGHT[ratio], 8)))


def with_flat_rule(workers: int, default: float) -> float:
    """Returns the worth with the flat rule, given that with the default one."""
    return min(default * FLAT_GAIN_OF_EIGHT ** math.log(workers, 8), workers)
