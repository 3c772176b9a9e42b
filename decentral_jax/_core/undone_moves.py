"""Detects a step that takes back what an exchange did to the parameters."""

import numpy as np


def undoes(before: np.ndarray, moved: np.ndarray, after: np.ndarray) -> np.ndarray:
    """Returns for each row of entries whether a step has undone a move.

    An exchange has taken the entries from `before` to `moved`, and the next step to
    `after`. That step undoes the move if it ends three times closer to `before` than to
    `moved`. Only entries that have moved count, and a row without any is not undone.
    """
    with np.errstate(all="ignore"):
        has_moved = moved != before
        to_before = np.linalg.norm(np.where(has_moved, after - before, 0), axis=-1)
        to_moved = np.linalg.norm(np.where(has_moved, after - moved, 0), axis=-1)
        return 3 * to_before < to_moved
