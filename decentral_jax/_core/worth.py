"""What sites are roughly worth, going by small language models.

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


def of_sites(sites: int, exchanges: float) -> float:
    """Interpolates between the measurements; with too few exchanges, it returns 1."""
    if exchanges < FEWEST_PERIODS:
        return 1.0
    of_eight = np.interp(math.log(exchanges), np.log(EXCHANGES), np.log(WORTH_OF_EIGHT))
    share = np.interp(math.log(sites), np.log(SITES), SHARES)
    return min(float(np.exp(of_eight * share)), float(sites))
