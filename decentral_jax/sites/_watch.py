"""Observes, by samples of its parameters, what a site's loop does with them."""

import array
import collections
import enum
import logging
import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from decentral_jax._core.numbers import PyTree
from decentral_jax._core.undone_moves import undoes
from decentral_jax.sites._runtime import _samples
from decentral_jax.sites._runtime._samples import Sample, first_shard, first_shard_of
from decentral_jax.sites._runtime._tree import ModelTree, Named

logger = logging.getLogger("decentral_jax.sites")

# A site warns when a leaf's undone exchanges outnumber its others by so many. A step
# can lead a leaf of few entries back by chance, so such a leaf needs more.
MOST_UNDONE = 5
MOST_UNDONE_IF_SMALL = 12
SMALL = 16  # entries
# Each sampled leaf costs time in every step. A site keeps sampling only so many, which
# it chooses when its steps have moved some, or after so many samples of all.
WATCHED_LEAVES = 4
MOST_FULL_SAMPLES = 32
READ_TOGETHER = 32  # samples of steps, which is faster than one in each step


class _Seen(enum.Enum):
    """Where a site has seen parameters."""

    STEP = enum.auto()  # as the argument of `sync`
    EXCHANGE = enum.auto()  # as its result, if that is another model
    COMMON = enum.auto()  # as `Site.params`


class Watch:
    """Sees the parameters of each step, in the first process of a site.

    It does not wait for the steps: samples are read when they are ready.
    """

    def __init__(self, tree: ModelTree):
        sizes = {name: math.prod(x["shape"]) for name, x in tree.trained.items()}
        self._sizes = sizes
        self._tree = tree
        self._start_names = _samples.sampled_names(sizes)
        self._names = self._start_names  # of the leaves in the next sample
        self._width = _samples.ENTRIES // len(self._names)
        self._unread: collections.deque[tuple[_Seen, Sample]] = collections.deque()
        # What the site has passed when it joined, and the common model at that time.
        self._starts: tuple[np.ndarray, np.ndarray] | None = None
        # Hashes of the last step's argument and result, and of all samples so far.
        self._present: list[int] = []
        self._seen = array.array("q")
        self._num_earlier = 0  # of these, before the last step
        self._last_step: Sample | None = None
        self._exchange: tuple[Sample, Sample] | None = None  # until the next step
        self._undone: collections.Counter[str] = collections.Counter()  # by leaf
        self._has_reported_undoing = False

    # The start

    def note_start(
        self, given: Named, common_leaf: Callable[[str], np.ndarray]
    ) -> bool:
        """Returns whether the common model is another one than the site has passed."""
        common = [
            _samples.row(first_shard_of(common_leaf(name), given[name]), self._width)
            for name in self._names
        ]
        own = self._sample([given[name] for name in self._names])
        self._starts = own.rows, np.array(common, np.float32)
        return not np.array_equal(*self._starts, equal_nan=True)

    def is_own_start(self, first: Named) -> bool:
        """Returns whether the first step has left from the model that the site passed.

        If the models are only a step or two apart, that does no harm, and is not seen.
        """
        assert self._starts
        after = self._sample([first[name] for name in self._start_names]).rows
        return bool(undoes(*(rows.ravel() for rows in (*self._starts, after))))

    # The steps

    def note_step(self, leaves: list[Any]) -> None:
        self._note(_Seen.STEP, leaves)

    def note_exchange(self, params: PyTree) -> None:
        self._note(_Seen.EXCHANGE, jax.tree.leaves(params))

    def note_common(self, params: PyTree) -> None:
        self._note(_Seen.COMMON, jax.tree.leaves(params))

    def is_earlier(self, leaves: Named) -> bool:
        """Returns whether the site has seen such values, but before its last step."""
        self._read(waits=True)
        found = _hash(self._sample([leaves[name] for name in self._names]))
        return found not in self._present and found in self._seen[: self._num_earlier]

    def _sample(self, leaves: list[Any]) -> Sample:
        return Sample([first_shard(leaf) for leaf in leaves], self._width)

    def _note(self, seen: _Seen, leaves: list[Any]) -> None:
        is_choosing = len(self._names) > WATCHED_LEAVES
        if is_choosing or seen is not _Seen.STEP or len(self._unread) >= READ_TOGETHER:
            self._read(waits=False)
        # The next exchange reports a tree that is unlike the first one.
        if (selected := self._tree.select(leaves, self._names)) is not None:
            self._unread.append((seen, self._sample(selected)))

    def _choose_leaves(self, *, waits: bool) -> bool:
        """Narrows all samples to leaves that train; False if it is too early."""
        steps = [sample for seen, sample in self._unread if seen is _Seen.STEP]
        steps = [sample.rows for sample in steps if waits or sample.is_ready]
        moved = np.zeros(len(self._names), int)  # entries
        if steps:
            moved = (steps[0] != steps[-1]).sum(axis=1)
        if not (waits or moved.any() or len(self._unread) >= MOST_FULL_SAMPLES):
            return False
        chosen = _samples.highest(moved, WATCHED_LEAVES)
        self._names = [self._names[k] for k in chosen]
        for _, sample in self._unread:
            sample.keep(chosen)
        return True

    def _read(self, *, waits: bool) -> None:
        if len(self._names) > WATCHED_LEAVES and not self._choose_leaves(waits=waits):
            return
        while self._unread and (waits or self._unread[0][1].is_ready):
            seen, sample = self._unread.popleft()
            if seen is _Seen.STEP:
                self._num_earlier = len(self._seen)
                self._present = []
                self._look_for_undoing(sample)
                self._last_step = sample
            elif seen is _Seen.EXCHANGE and self._last_step:
                self._exchange = self._last_step, sample
            self._seen.append(_hash(sample))
            if seen is not _Seen.COMMON:
                self._present.append(self._seen[-1])

    def _look_for_undoing(self, after: Sample) -> None:
        if not self._exchange:
            return
        before, moved = self._exchange
        # A trainer may take several steps at once, and then report them one by one.
        if np.array_equal(after.rows, moved.rows):
            return
        self._exchange = None
        if (
            self._has_reported_undoing
            or not before.shapes == moved.shapes == after.shapes
        ):
            return
        has_moved = (moved.rows != before.rows).any(axis=1)
        is_undone = undoes(before.rows, moved.rows, after.rows)
        for row in np.flatnonzero(has_moved):
            name = self._names[row]
            self._undone[name] = max(
                self._undone[name] + (1 if is_undone[row] else -1), 0
            )
            most = MOST_UNDONE_IF_SMALL if self._sizes[name] < SMALL else MOST_UNDONE
            if self._undone[name] >= most:
                self._has_reported_undoing = True
                logger.warning(
                    "this site's steps undo what the exchanges bring to %r, so the run "
                    "may end worse than one machine. Continue from the result of "
                    "site.sync. If the optimizer holds master weights, wrap it in "
                    "dj.follow_exchanges, or give Site these weights",
                    name,
                )
                return


def _hash(sample: Sample) -> int:
    return hash(sample.rows.tobytes())
