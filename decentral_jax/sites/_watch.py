"""Observes, by samples of its parameters, what a site's loop does with them."""

import array
import collections
import enum
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._core.numbers import PyTree
from decentral_jax.sites import _mistakes
from decentral_jax.sites._runtime import _samples
from decentral_jax.sites._runtime._samples import Sample, first_shard, first_shard_of
from decentral_jax.sites._runtime._tree import ModelTree, Named, path_name
from decentral_jax.transforms._following import FollowingState
from decentral_jax.transforms._undoing import undoes

# A site warns when a leaf's undone exchanges outnumber its others by so many. A step
# can lead a leaf of few entries back by chance, so such a leaf needs more.
MOST_UNDONE = 5
MOST_UNDONE_IF_SMALL = 12
SMALL = 16  # entries
# A step that changes a leaf by this share of its length has overwritten it. So do the
# first steps of a leaf that begins at zero, and a site warns only after many more.
OVERWRITING = 1 / 3
MOST_OVERWRITTEN = 20
# A copy of the parameters may have more or fewer digits than they have.
COPY_TOLERANCE = 2**-7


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
        self._tree = tree
        self._names = _samples.sampled_names(sizes)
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
        self._undone = np.zeros(len(self._names), int)
        self._overwritten = np.zeros(len(self._names), int)
        self._is_small = np.array([sizes[name] < SMALL for name in self._names])
        self._has_reported_undoing = False
        # The leaves of the optimizer's state that began as copies of a sampled leaf.
        self._copied_row = 0
        self._copies: list[str] | None = None  # None before the first look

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
        after = self._sample([first[name] for name in self._names]).rows
        return bool(undoes(*(rows.ravel() for rows in (*self._starts, after))))

    # The steps

    def note_step(self, params: PyTree) -> None:
        self._note(_Seen.STEP, params)

    def note_exchange(self, params: PyTree) -> None:
        self._note(_Seen.EXCHANGE, params)

    def note_common(self, params: PyTree) -> None:
        self._note(_Seen.COMMON, params)

    def is_earlier(self, leaves: Named) -> bool:
        """Returns whether the site has seen such values, but before its last step."""
        self._read(waits=True)
        found = _hash(self._sample([leaves[name] for name in self._names]))
        return found not in self._present and found in self._seen[: self._num_earlier]

    def _sample(self, leaves: list[Any]) -> Sample:
        return Sample([first_shard(leaf) for leaf in leaves], self._width)

    def _note(self, seen: _Seen, params: PyTree) -> None:
        self._read(waits=False)
        # The next exchange reports a tree that is unlike the first one.
        if (leaves := self._tree.select(params, self._names)) is not None:
            self._unread.append((seen, self._sample(leaves)))

    def _read(self, *, waits: bool) -> None:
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

        def counted(counts: np.ndarray, is_lost: np.ndarray) -> np.ndarray:
            return np.maximum(counts + np.where(is_lost, 1, -1) * has_moved, 0)

        is_undone = undoes(before.rows, moved.rows, after.rows)
        is_overwritten = _overwrites(moved.rows, after.rows) & ~self._is_small
        self._undone = counted(self._undone, is_undone)
        self._overwritten = counted(self._overwritten, is_overwritten)
        most_undone = np.where(self._is_small, MOST_UNDONE_IF_SMALL, MOST_UNDONE)
        is_lost = (self._undone >= most_undone) | (
            self._overwritten >= MOST_OVERWRITTEN
        )
        if is_lost.any():
            self._has_reported_undoing = True
            _mistakes.report_undone_exchanges(self._names[np.argmax(is_lost)])

    # The optimizer

    def note_optimizer(self, opt_state: PyTree) -> None:
        """Takes the state before a step, and warns if exchanges miss a model in it.

        Steps show only a fast return to such a model. It waits for the devices in the
        first call, and, if there is such a model, until the first exchange.
        """
        if self._copies is None:
            self._copies = self._copies_in(opt_state)
        if not self._copies:
            return
        self._read(waits=True)
        if not self._exchange:
            return
        before, moved = (x.rows[self._copied_row] for x in self._exchange)
        if np.array_equal(before, moved):
            return
        leaves, copies, self._copies = _arrays_of(opt_state), self._copies, []
        for name in filter(leaves.__contains__, copies):
            # The loop may itself keep the exchanged parameters in this state.
            expected = moved.astype(leaves[name].dtype).astype(np.float32)
            if not np.array_equal(self._sample([leaves[name]]).rows[0], expected):
                _mistakes.report_model_in_optimizer(name)
                return

    def _copies_in(self, opt_state: PyTree) -> list[str]:
        """Returns the leaves that equal one of the model with which the site began."""
        assert self._starts
        # Zeros are no sign of a copy.
        variety = [len(np.unique(row[row != 0])) for row in self._starts[0]]
        row = self._copied_row = int(np.argmax(variety))
        starts = [rows[row] for rows in self._starts if rows[row].any()]
        shape = tuple(self._tree.trained[self._names[row]]["shape"])
        alike = {k: x for k, x in _arrays_of(opt_state).items() if x.shape == shape}
        samples = {name: self._sample([leaf]) for name, leaf in alike.items()}
        return [
            name
            for name, sample in samples.items()
            if any(np.allclose(sample.rows, x, COPY_TOLERANCE, 0) for x in starts)
        ]


def _overwrites(moved: np.ndarray, after: np.ndarray) -> np.ndarray:
    """Returns for each row whether a step has replaced much of it."""
    with np.errstate(all="ignore"):
        step = np.linalg.norm(after - moved, axis=1)
        return step > OVERWRITING * np.linalg.norm(moved, axis=1)


def _hash(sample: Sample) -> int:
    return hash(sample.rows.tobytes())


def _arrays_of(opt_state: PyTree) -> Named:
    """Returns the floating-point arrays of a state, outside of `follow_exchanges`."""
    # By the names of its fields, because a state of nnx has lost its types.
    named = ((path_name(path), x) for path, x in jax.tree.leaves_with_path(opt_state))
    return {
        name: leaf
        for name, leaf in named
        if isinstance(leaf, jax.Array | np.ndarray)
        and jnp.issubdtype(leaf.dtype, jnp.floating)
        and set(FollowingState._fields).isdisjoint(name.split("/"))
    }
