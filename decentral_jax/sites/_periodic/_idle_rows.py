"""Warns if the outer momentum rescales entries that a site does not train.

The outer step with a period subtracts a multiple of each whole array from the momentum.
That also moves unused rows of a table, or idle experts in a stack. A stored run must
keep its model, so a site can only say that this happens.
"""

import logging

import numpy as np

from decentral_jax.sites._periodic._layout import Piece
from decentral_jax.sites._periodic._model import CommonModel

logger = logging.getLogger("decentral_jax.sites")

# So many successive entries are idle if their change is a multiple of their values,
# which is 0 or comes from weight decay.
GROUP = 16
# The largest squared sine between the two, which rounding can explain.
PARALLEL = 1e-4
TOLERANCE = 0.05  # of the factor by which idle entries are rescaled


def _in_groups(entries: np.ndarray) -> np.ndarray:
    return entries[: entries.size // GROUP * GROUP].reshape(-1, GROUP)


def _dots(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    return np.einsum("ij,ij->i", a, b, dtype=np.float64)


class IdleRows:
    """The entries that all of a site's changes have left alone, and how they drift."""

    def __init__(self, model: CommonModel, names: list[str]):
        self._model = model
        self._names = names  # of the leaves
        self._idle: dict[int, np.ndarray] = {}  # numbers of groups, by those of pieces
        self._factors = np.ones(len(names))  # by which the momentum has rescaled them
        self._has_warned = False

    def note_change(self, piece: Piece, change: np.ndarray) -> None:
        """Drops the groups that a change has trained."""
        idle = self._idle.get(piece.number, np.arange(piece.size // GROUP))
        if self._has_warned or not idle.size:
            return
        params = _in_groups(self._model.rounded(piece))[idle]
        change = _in_groups(change)[idle]
        with np.errstate(all="ignore"):  # the site may have diverged
            lengths = _dots(change, change) * _dots(params, params)
            is_trained = _dots(change, params) ** 2 < (1 - PARALLEL) * lengths
        self._idle[piece.number] = idle[~is_trained & params.any(1)]

    def note_round(self) -> None:
        """Adds the effect of the last outer step, and warns once if it is too large."""
        for leaf, pieces in enumerate(self._model.layout.pieces_of_leaf):
            if self._has_warned:
                return
            self._factors[leaf] *= 1 - self._share_subtracted(pieces)
            if abs(self._factors[leaf] - 1) > TOLERANCE:
                self._warn(leaf)

    def _share_subtracted(self, pieces: list[Piece]) -> float:
        """Returns which multiple of a leaf's idle entries the momentum has removed."""
        product = length = 0.0
        for piece in pieces:
            idle = self._idle.get(piece.number)
            if idle is not None and idle.size:
                params = _in_groups(self._model.rounded(piece))[idle]
                extra = _in_groups(self._model.last_momentum_step(piece))[idle]
                product += _dots(extra, params).sum()
                length += _dots(params, params).sum()
        return product / length if length else 0.0

    def _warn(self, leaf: int) -> None:
        self._has_warned = True
        logger.warning(
            "the outer momentum has multiplied entries of %r that this site does not "
            "train, such as unused rows, by %.2f so far, and goes on: if they must "
            "keep their values, begin a run without a period, or one with "
            'outer="average"',
            self._names[leaf] or "params",
            self._factors[leaf],
        )
