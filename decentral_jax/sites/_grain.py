"""Later passes over a dataset of Grain: the same examples, with new random numbers.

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


class _Shifted(grain.MapDataset):
    """Adds a number to each index."""

    def __init__(self, parent: Any, offset: int):
        super().__init__(parent)
        self._offset = offset

    def __len__(self) -> int:
        return len(self._parent)

    def __getitem__(self, index: Any) -> Any:
        return self._parent[index + self._offset]


def in_epoch(data: Any, epoch: int, reshuffles: bool) -> Any:
    """Returns a dataset with the examples of `data`, and an epoch's random numbers.

    Args:
      data: A `MapDataset`, which stays as it is.
      epoch: The number of the pass, from 0.
      reshuffles: Whether shuffles get the order of that epoch, too, where this only
        permutes the result.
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
    is_whole_mixture = isinstance(data, MIXTURE) and length == parents_length
    reshuffles &= kind in INDIFFERENT_TO_ORDER or is_whole_mixture
    is_reseeded = kind is RANDOM_MAP or (kind is SHUFFLE and reshuffles)
    offset = epoch * length if is_reseeded else 0

    changed = copy.copy(data)
    changed._parents = tuple(
        _Shifted(in_epoch(parent, epoch, reshuffles), -offset)
        for parent in data.parents
    )
    return _Shifted(changed, offset)
