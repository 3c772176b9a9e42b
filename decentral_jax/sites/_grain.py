"""Later passes over a dataset of Grain: the same records, with new random numbers.

Grain takes an index beyond a dataset's length for one of a later epoch. But such an
index changes more than the random numbers: `map_with_index` hands it to its function,
and mixtures and slices of shuffles yield other examples. So only the transformations
that are to change get such an index, in a copy of the pipeline.
"""

import copy
from typing import Any

import grain

ENDLESS = 2**40  # stands for the length of an endless dataset; Grain's would overflow

# Grain does not export the classes of its transformations.
_ONE: Any = grain.MapDataset.range(1)
RANDOM_MAP = type(_ONE.random_map(lambda x, _: x, seed=0))
SHUFFLE = type(_ONE.shuffle(seed=0))
WINDOW_SHUFFLE = grain.experimental.WindowShuffleMapDataset
REPEAT = type(_ONE.repeat(2))
# The order of their parents' examples changes only the order of their own ones.
INDIFFERENT_TO_ORDER = (
    RANDOM_MAP,
    SHUFFLE,
    REPEAT,
    type(_ONE.map(lambda x: x)),
    type(_ONE.filter(bool)),
    type(_ONE.seed(0)),
)
# So it is with these, if they use up their parents.
MIXTURE = type(grain.MapDataset.mix([_ONE, _ONE]))
# These put all records of their parents into other groups.
REGROUPING = type(_ONE.batch(1)), grain.experimental.FlatMapMapDataset
# So does this, but it may pair inputs with their labels, which must move alike.
ZIP = grain.experimental.ZipMapDataset
# This keeps them all if it is as long as its parent, as a single shard is.
SLICE = type(_ONE[:1])


class _Shifted(grain.MapDataset):
    """Adds a number to each index."""

    def __init__(self, parent: Any, offset: int):
        super().__init__(parent)
        self._offset = offset

    def __len__(self) -> int:
        return len(self._parent)

    def __getitem__(self, index: Any) -> Any:
        return self._parent[index + self._offset]


def in_epoch(data: Any, epoch: int, reshuffles: bool, regroups: bool) -> Any:
    """Returns a dataset with the records of `data`, and an epoch's random numbers.

    Args:
      data: A `MapDataset`, which stays as it is.
      epoch: The number of the pass, from 0.
      reshuffles: Whether shuffles get the order of that epoch, too, where this only
        permutes the result.
      regroups: Whether they also get it where this forms other groups of the records,
        as a run needs whose claims say so; see `Division.regroups`.
    """
    kind = type(data)
    # A program's own class may have a state, or other references to its parents.
    if not (epoch and kind.__module__.startswith("grain.") and data.parents):
        return data
    length = min(len(data), ENDLESS)
    parents_length = sum(len(parent) for parent in data.parents)
    if kind is REPEAT:
        if not getattr(data, "_reseed_each_epoch", True):
            return data
        epoch *= length // max(parents_length, 1)
    is_whole = length == parents_length
    only_permutes = kind in INDIFFERENT_TO_ORDER or (
        is_whole and isinstance(data, MIXTURE)
    )
    keeps_records = kind in REGROUPING or (is_whole and kind is SLICE)
    if kind is ZIP:
        counts = {*map(_count_shuffles, data.parents)}
        keeps_records = len(counts) == 1 and None not in counts
    if kind is WINDOW_SHUFFLE:  # A last, smaller window reaches into the next epoch.
        keeps_records = length % getattr(data, "_window_size", 1) == 0
    reshuffles &= only_permutes or (regroups and keeps_records)
    is_reseeded = kind is RANDOM_MAP or (
        reshuffles and kind in (SHUFFLE, WINDOW_SHUFFLE)
    )
    offset = epoch * length if is_reseeded else 0

    changed = copy.copy(data)
    changed._parents = tuple(
        _Shifted(in_epoch(parent, epoch, reshuffles, regroups), -offset)
        for parent in data.parents
    )
    return _Shifted(changed, offset)


def _count_shuffles(data: Any) -> int | None:
    """Counts the shuffles of a pipeline, or returns None if one might not follow."""
    # A program's own class need not call the `__init__` that sets the parents.
    if not getattr(data, "parents", ()):
        return 0
    if type(data) is REPEAT or type(data) not in INDIFFERENT_TO_ORDER:
        return None
    below = _count_shuffles(data.parents[0])
    return None if below is None else below + (type(data) is SHUFFLE)
