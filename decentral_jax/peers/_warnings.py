"""Warnings of a peer: one for each neighbor and reason."""

import logging
from collections import Counter
from collections.abc import Collection

from decentral_jax._processes._environment import KEY

logger = logging.getLogger(__name__)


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


def warn_of_refusal(who: str, reason: str) -> None:
    """Warns that a peer trains without another one, which does not fit its run."""
    logger.warning("continuing without %s: %s", who, reason)


def warn_of_unreached(
    index: int, listening: str, others: Collection[str], turned_away: Collection[str]
) -> None:
    """Warns of listed neighbors, or of the addresses of `join`, that never answered."""
    remedy = "check that they run, and that one side can reach the other's address"
    if turned_away:
        remedy = (
            f"{', '.join(sorted(turned_away))} ends each connection, as a peer with "
            f"another {KEY} does"
        )
    logger.warning(
        "peer %d, which listens on %s, has never had a connection to %s, and trains "
        "without them: %s",
        index,
        listening or "no address",
        ", ".join(others),
        remedy,
    )
