"""One fragment of the common model, as far as its outer rule does not matter."""

import abc
import functools
import math
import threading
from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax.sites._arrays._block_kernels import for_each, to_bytes
from decentral_jax.sites._arrays._fragments import FragmentLayout
from decentral_jax.sites._arrays._host import FLOAT
from decentral_jax.sites._files import Body, Change

LayoutKind = TypeVar("LayoutKind", bound=FragmentLayout)
# Computes the mean of a piece, in the form that the rule's kernels have for it.
PieceMean = Callable[[], Any]


def shares_of(changes: Sequence[Change]) -> list[float]:
    """Returns the weights of changes in their mean.

    A change of fewer steps is shorter already. Weighting it by its steps once more
    would waste most of a slow site's work, and equal weights would slow down the rest.
    """
    weights = [x.weight / math.sqrt(max(x.steps, 1)) for x in changes]
    return [weight / (sum(weights) or 1) for weight in weights]


def aligned_zeros(size: int) -> np.ndarray:
    """Returns a float32 vector whose pieces XLA can read without copying them."""
    zeros = np.zeros(size + 16, FLOAT)
    return zeros[-zeros.ctypes.data % 64 // FLOAT.itemsize :][:size]


class StepTiming(NamedTuple):
    """The arguments of `block_rule.outer_step` that follow from a record."""

    steps: np.float32
    remaining: np.float32
    stretch: np.float32


class MeanFiles:
    """The files of a round's mean, which are decoded only when they are applied."""

    def __init__(self) -> None:
        self.changes: dict[int, Sequence[Body]] = {}  # by the numbers of the parts
        self.merged: dict[int, Body] = {}

    def add(self, part: int, bodies: Sequence[Body]) -> None:
        self.changes[part] = bodies

    def add_merged(self, part: int, body: Body) -> None:
        self.merged[part] = body


class Fragment(abc.ABC, Generic[LayoutKind]):
    """One fragment of the common model and of its momentum; see `_log.Fragment`.

    Attributes:
      lock: Held while `params` changes, because a site reads it between its steps.
      agreement: Mean of the blocks that have moved in the last round.
    """

    def __init__(self, layout: LayoutKind, settings: dict[str, Any]):
        self.layout = layout
        self._settings = settings
        self.part_bytes = layout.part_bytes()
        self.merged_bytes = layout.part_bytes(is_mean=True)
        self.most_unmerged: int = settings["streaming"]["sizes"]["most_unmerged"]
        self.params = aligned_zeros(layout.size)
        self.momentum = aligned_zeros(layout.size)
        self.lock = threading.Lock()
        self.agreement = 0.0

    def rounded(self) -> np.ndarray:
        """Returns `params` as sites start from it: rounded to the leaves' dtypes."""
        leaves = list(self._settings["leaves"].values())
        result = self.params
        for slab in self.layout.slabs:
            if (dtype := jnp.dtype(leaves[slab.leaf]["dtype"])) != FLOAT:
                result = result.copy() if result is self.params else result
                entries = slab.in_vector(result)
                entries[:] = entries.astype(dtype)
        return result

    def new_mean(self, weights: Sequence[float]) -> MeanFiles:
        return MeanFiles()

    def is_finite(self, part: int, body: Body) -> bool:
        arrays = jax.tree.leaves(self._from_bytes(part, body))
        numbers = np.concatenate([x.ravel() for x in arrays if x.dtype != np.uint8])
        return bool(np.isfinite(numbers.astype(FLOAT)).all())

    def merge(
        self, changes: Sequence[Change], part: int, bodies: Sequence[Body]
    ) -> bytes:
        def merged(mean: PieceMean) -> Any:
            return jax.device_get(self._compress_mean(mean()))

        return to_bytes(for_each(merged, self._averages(changes, part, bodies)))

    def apply(self, changes: Sequence[Change], mean: MeanFiles, step: int) -> None:
        counted = [x for x in changes if x.weight > 0]
        if not counted:
            return
        pieces, means = [], []
        for number, part in enumerate(self.layout.parts):
            pieces += part
            if number in mean.merged:
                merged = self._from_bytes(number, mean.merged[number], is_mean=True)
                pairs = zip(part, merged, strict=True)
                means += [functools.partial(self._decode_mean, *x) for x in pairs]
            else:
                means += self._averages(changes, number, mean.changes[number])
        steps = [max(x.steps, 1) for x in counted]
        timing = StepTiming(
            steps=np.float32(max(steps)),
            remaining=np.float32((self._settings["num_steps"] or math.inf) - step),
            stretch=np.float32(max(steps) / float(np.dot(shares_of(counted), steps))),
        )
        with self.lock:
            sums = for_each(functools.partial(self._step, timing), pieces, means)
        total, count = np.sum(sums, 0)
        self.agreement = float(total / max(count, 1))

    def _averages(
        self, changes: Sequence[Change], part: int, bodies: Sequence[Body]
    ) -> list[PieceMean]:
        pairs = zip(shares_of(changes), bodies, strict=True)
        terms = [(share, body) for share, body in pairs if share and body]
        shares = [share for share, _ in terms]
        messages = [self._from_bytes(part, body) for _, body in terms]
        return [
            functools.partial(self._average, piece, [x[k] for x in messages], shares)
            for k, piece in enumerate(self.layout.parts[part])
        ]

    @abc.abstractmethod
    def compile_for(self, piece: Any) -> None:
        """Compiles all that an exchange needs for pieces of one shape."""

    @abc.abstractmethod
    def _from_bytes(self, part: int, body: Body, *, is_mean: bool = False) -> list[Any]:
        """Returns views of the pieces in a part of a change, or of a mean."""

    @abc.abstractmethod
    def _average(self, piece: Any, messages: list[Any], shares: list[float]) -> Any:
        """Returns the mean of some changes of a piece."""

    @abc.abstractmethod
    def _compress_mean(self, mean: Any) -> Any:
        """Returns the arrays to store of a result of `_average`."""

    @abc.abstractmethod
    def _decode_mean(self, piece: Any, merged: Any) -> Any:
        """Undoes `_compress_mean`."""

    @abc.abstractmethod
    def _step(self, timing: StepTiming, piece: Any, mean: PieceMean) -> np.ndarray:
        """Takes the outer step of a piece; returns sums for the mean agreement."""
