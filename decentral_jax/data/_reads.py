"""How `ordered_batches` tells a `Prefetcher` not to read on.

The order of an epoch is known only after the last step of the one before, so nobody can
read across that point. The user's generators may lie between the two iterators, and may
rebuild each batch. So the message travels beside the call of `next`. Such a generator
may also ask for a new order at any time, so nothing is read ahead through it.
"""

import contextvars
import dataclasses
from collections.abc import Iterator
from typing import Any


@dataclasses.dataclass
class Read:
    """One call of `next` on the source of a `Prefetcher`."""

    source: object
    is_ordered: bool = False  # whether the result comes from `ordered_batches`
    is_indirect: bool = False  # whether it does so through another iterator
    ends_epoch: bool = False  # whether it has the last batch of an order


_PRESENT = contextvars.ContextVar[Read | None]("read", default=None)


def read_next(source: Iterator[Any]) -> tuple[Any, Read]:
    """Calls `next`, which may be part of another `Prefetcher`'s read."""
    read = Read(source)
    token = _PRESENT.set(read)
    try:
        return next(source), read
    finally:
        _PRESENT.reset(token)


def note_ordered(iterator: object, ends_epoch: bool) -> None:
    """Says that an iterator is about to return a batch in an optimizer's order."""
    if read := _PRESENT.get():
        read.is_ordered = True
        read.is_indirect |= iterator is not read.source
        read.ends_epoch |= ends_epoch
