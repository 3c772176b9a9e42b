"""Warnings of a peer: one for each neighbor and reason."""

import logging
from collections import Counter
from collections.abc import Collection, Sequence

import numpy as np

from decentral_jax.processes._environment import KEY

logger = logging.getLogger(__name__)

# With a compressor and outer momentum, mixing matrices need eigenvalues of at least
# this: the public copies lag, and momentum amplifies what that makes peers overshoot.
LEAST_EIGENVALUE = 0.5


class Warnings:
    """Remembers of what a peer has warned."""

    def __init__(self, index: int):
        self._index = index
        # Number of steps in a row for which connected neighbors were too late.
        self._skipped: Counter[int] = Counter()
        self._warned_of_late: set[int] = set()
        self._was_finite = True

    def warn_of_late(self, late: Collection[int], seconds: float) -> None:
        """Warns of neighbors that are there, but too late three times in a row."""
        self._skipped = Counter({j: self._skipped[j] + 1 for j in late})
        for j in set(late) - self._warned_of_late:
            if self._skipped[j] == 3:
                self._warned_of_late.add(j)
                logger.warning(
                    "peer %d continues without peer %d, which was too late for the "
                    "third time in a row, after %.3g seconds: if it is only slower, "
                    "raise timeout or staleness",
                    self._index,
                    j,
                    seconds,
                )

    def warn_unless_finite(self, is_finite: bool, step: int) -> None:
        """Warns when this peer's own model ceases to be finite."""
        if self._was_finite and not is_finite:
            logger.warning(
                "the model of peer %d is not finite in step %d, and nobody uses its "
                "progress: start this peer again, with a new state of its optimizer, "
                "and it takes its neighbors' model",
                self._index,
                step,
            )
        self._was_finite = is_finite


def _hint_at_key(addresses: Collection[str]) -> str:
    if not addresses:
        return ""
    return (
        f"; {', '.join(sorted(addresses))} ends each connection, as a peer with "
        f"another {KEY} does"
    )


def warn_of_nobody(
    own_address: str, seeds: Sequence[str], turned_away: Collection[str]
) -> None:
    """Warns that a peer that joins has found no other one."""
    logger.warning(
        "peer at %s trains alone, because nobody answers at %s%s",
        own_address or "no address",
        ", ".join(seeds),
        _hint_at_key(turned_away),
    )


def warn_of_unreached(
    index: int, listening: str, unreached: Collection[int], turned_away: Collection[str]
) -> None:
    """Warns of listed neighbors without any connection since the start."""
    logger.warning(
        "peer %d, which listens on %s, has never had a connection to %s: if others "
        "cannot reach that address, pass bind, such as bind='0.0.0.0:7000'%s",
        index,
        listening,
        ", ".join(f"peer {j}" for j in sorted(unreached)),
        _hint_at_key(turned_away),
    )


def warn_if_mixing_is_fast(matrices: Sequence[np.ndarray]) -> None:
    """Warns of matrices that do not go with a compressor and outer momentum."""
    least = np.linalg.eigvalsh(np.array(matrices)).min()
    if least < LEAST_EIGENVALUE - 1e-6:
        kappa = np.floor(100 * (1 - LEAST_EIGENVALUE) / (1 - least) + 1e-6) / 100
        logger.warning(
            "with a compressor and momentum in outer, this topology mixes too fast, "
            "and models may end worse than one machine's: pass topology.lazy(%g), or "
            "less for stronger compression than sign()",
            kappa,
        )
