"""A streaming site's own fragments on their way."""

import abc
import math
from typing import Any

import jax
import numpy as np

from decentral_jax.sites._arrays import _block_kernels as kernels
from decentral_jax.sites._arrays import _flat_kernels
from decentral_jax.sites._arrays._bands import BandPiece, BandSlab
from decentral_jax.sites._arrays._fragment import Fragment, aligned_zeros
from decentral_jax.sites._arrays._fragments import BlockPiece, BlockSlab
from decentral_jax.sites._arrays._scratch import Scratch
from decentral_jax.sites._arrays._streamed_model import BlockFragment, StreamedModel
from decentral_jax.sites._protocol._starts import Start, Starts

# A residual is a rounding error already, and needs no more digits.
RESIDUAL = kernels.HALF


class Offer(abc.ABC):
    """One fragment of a site's parameters, as it was sent."""

    def __init__(self, fragment: Fragment):
        self._fragment = fragment
        self._start: np.ndarray | None = None
        self._squared_norm = 0.0
        self.sent = aligned_zeros(fragment.layout.size)

    def set_slab(self, slab: BlockSlab | BandSlab, entries: np.ndarray) -> None:
        stored = slab.in_vector(self.sent)
        stored[:] = entries.reshape(stored.shape)

    def compress(self, part: int) -> tuple[bytes, float]:
        """Returns a part of the change, and its squared norm before compression."""
        if self._start is None:
            self._start = self._fragment.rounded()
        start = self._start

        def of_piece(piece: BlockPiece | BandPiece) -> tuple[Any, Any]:
            own = piece.in_vector(start), piece.in_vector(self.sent)
            return self._compress(piece, *own)

        results = kernels.for_each(of_piece, self._fragment.layout.parts[part])
        squared_norm = sum(float(norm) for _, norm in results)
        self._squared_norm += squared_norm
        return kernels.to_bytes([message for message, _ in results]), squared_norm

    def is_finite(self) -> bool:
        """Returns whether what has been compressed so far is finite."""
        return math.isfinite(self._squared_norm)

    @abc.abstractmethod
    def accept(self) -> None:
        """Notes that the change has counted."""

    @abc.abstractmethod
    def _compress(
        self, piece: BlockPiece | BandPiece, start: np.ndarray, sent: np.ndarray
    ) -> tuple[Any, Any]:
        """Returns the arrays to store of a piece, and its change's squared norm."""


class BlockOffer(Offer):
    """An offer with error feedback. Unless it is accepted, the old residuals stay."""

    def __init__(self, fragment: Fragment, residuals: Scratch):
        super().__init__(fragment)
        self._residuals = residuals  # by the offsets of the pieces
        self._next_residuals: dict[int, np.ndarray] = {}

    def accept(self) -> None:
        for offset, residual in self._next_residuals.items():
            self._residuals[offset] = residual.view(np.uint8).data

    def _compress(
        self, piece: BlockPiece | BandPiece, start: np.ndarray, sent: np.ndarray
    ) -> tuple[Any, Any]:
        residual = np.frombuffer(self._residuals[piece.offset], RESIDUAL)
        results = kernels.compress(start, sent, residual.reshape(start.shape))
        message, self._next_residuals[piece.offset], norm = jax.device_get(results)
        return message, norm


class FlatOffer(Offer):
    """An offer by the flat rule."""

    def accept(self) -> None:
        """Does nothing, because that rule has no error feedback."""

    def _compress(
        self, piece: BlockPiece | BandPiece, start: np.ndarray, sent: np.ndarray
    ) -> tuple[Any, Any]:
        return jax.device_get(_flat_kernels.compress(start, sent))


class OwnFragments:
    """What a site has sent, and, on its disk, what compression has held back."""

    def __init__(self, model: StreamedModel):
        self._fragments = model.fragments
        self._residuals = {
            number: _zero_residuals(fragment)
            for number, fragment in enumerate(model.fragments)
            if isinstance(fragment, BlockFragment)
        }
        self.offers: dict[int, Offer] = {}  # by fragment, until it has been received
        self.starts = Starts()

    def keep_start(self, number: int, missed_round: int) -> None:
        """Copies a common fragment before a round that lacks the site's change."""
        params = self._fragments[number].rounded().copy()
        self.starts.add(Start(missed_round, number, params))

    def begin(self, number: int) -> Offer:
        """Returns room for a fragment to send."""
        fragment, residuals = self._fragments[number], self._residuals.get(number)
        offer = (
            FlatOffer(fragment)
            if residuals is None
            else BlockOffer(fragment, residuals)
        )
        self.offers[number] = offer
        return offer

    def correction(
        self, number: int, slab: BlockSlab | BandSlab, kept: float, carries_over: bool
    ) -> np.ndarray:
        """Returns what to add to `kept` times a slab that has moved since it was sent.

        The sum is the present common model, plus that share of the move. To save time
        and memory, the result takes the place of what was sent. If the site
        `carries_over` its steps, the fragment's start stands for that.
        """
        fragment = self._fragments[number]
        if kept:
            result = slab.in_vector(
                self.starts.first(number) if carries_over else self.offers[number].sent
            )
            with np.errstate(all="ignore"):  # the site may have diverged
                result *= np.float32(-kept)
        else:
            result = np.zeros(
                slab.in_vector(fragment.params).shape, fragment.params.dtype
            )
        with fragment.lock:
            common = self.starts.unheard(number) or fragment
            result += slab.in_vector(common.params)
        return result.reshape(slab.shape)


def _zero_residuals(fragment: BlockFragment) -> Scratch:
    """Writes all of them now, so that a disk that is too small shows at the start."""
    file = Scratch()
    for piece in (piece for part in fragment.layout.parts for piece in part):
        file[piece.offset] = bytes(RESIDUAL.itemsize * piece.blocks * piece.length)
    return file
