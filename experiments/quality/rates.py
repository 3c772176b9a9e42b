"""The search for the best learning rate."""

from collections.abc import Callable

import numpy as np

from experiments.errors import UsageError

MOST_DOUBLINGS = 12


def best_rate(loss_at: Callable[[float], float], rate: float) -> float:
    """Doubles or halves a rate until neither lowers the loss."""
    for _ in range(MOST_DOUBLINGS):
        rates = rate, rate / 2, rate * 2
        losses = np.array([loss_at(x) for x in rates])
        if not np.isfinite(losses).any():
            rate /= 2
        elif (best := rates[np.nanargmin(losses)]) != rate:
            rate = best
        else:
            return rate
    raise UsageError(
        f"the all-reduce has no best rate; the search ended at {rate:g}: check the "
        "data, or pass a larger length."
    )
