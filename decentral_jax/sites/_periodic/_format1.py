"""The numbers that give a run with a period its meaning. They must never change.

Whoever opens a run computes its model from the stored changes. With other numbers, the
same files would give another model. So nothing here relies on a default, and
`dj.send_less` has numbers of its own. `_periodic._layout` has the sizes of the files.
"""

import numpy as np

from decentral_jax.compression import block_quantize

# `keep_zeros` only chooses the levels that a site writes. Readers need not know it.
CODEC = block_quantize(2, block=512, keep_zeros=True)
# The outer momentum remembers this many steps, but at least this many rounds.
HORIZON_STEPS = 120
HORIZON_ROUNDS = 10
# Its effect fades to zero over this many horizons before the run's last step.
FADING_HORIZONS = 2


def momentum(period: int) -> float:
    """Returns the decay rate of the outer momentum."""
    return 1 - min(period / HORIZON_STEPS, 1 / HORIZON_ROUNDS)


def fade(period: int, step: int, num_steps: int | None) -> float:
    """Returns the share of the momentum in the round that ends at a step."""
    if num_steps is None:
        return 1.0
    remaining = np.float32((num_steps - step) // period)
    horizons = (1 - np.float32(momentum(period))) * remaining
    return float(np.clip(horizons / FADING_HORIZONS, 0, 1))
