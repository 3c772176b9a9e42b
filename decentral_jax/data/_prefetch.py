"""Prefetching batches to the workers' devices."""

import collections
import copy
from collections.abc import Iterable, Iterator
from typing import Any

from decentral_jax._core.checks import check_int
from decentral_jax._core.numbers import PyTree
from decentral_jax._workers._workers import Workers, check_workers
from decentral_jax.data._reads import Read, note_ordered, read_next


class Prefetcher(Iterator[PyTree]):
    """An iterator that puts your batches on the workers' devices ahead of time.

    To create one, call `dj.data.prefetch`.
    """

    def __init__(self, batches: Iterable[PyTree], workers: Workers, size: int = 2):
        self._workers = check_workers(workers)
        self._iterator: Any = iter(batches)
        self._size = check_int("size", size, minimum=1)
        # Batches on the devices, each with the position of the iterator after it.
        self._ahead = collections.deque[tuple[PyTree, Any, Read]]()
        self._state = self._position()

    def __next__(self) -> PyTree:
        """Returns the next batch, and starts the transfer of later ones."""
        while len(self._ahead) < self._size:
            if any(read.ends_epoch for *_, read in self._ahead):
                break
            try:
                batch, read = read_next(self._iterator)
            except StopIteration:
                break
            if read.is_indirect:
                self._size = 1
            batch = self._workers.shard(batch, local=True)
            self._ahead.append((batch, self._position(), read))
        if not self._ahead:
            raise StopIteration
        batch, self._state, read = self._ahead.popleft()
        if read.is_ordered:
            note_ordered(self._iterator, read.ends_epoch)
        return batch

    def get_state(self) -> PyTree:
        """Returns the position after the last batch that this `Prefetcher` returned.

        The position comes from `get_state` of the original iterator that you gave to
        `prefetch`. Batches that have only been prefetched count as unread. To continue
        from this position, pass it to `set_state` of a `Prefetcher`, or of the original
        iterator.

        Raises:
          TypeError: If the original iterator has no method `get_state`.
        """
        self._check_state()
        return self._state

    def set_state(self, state: PyTree) -> None:
        """Continues at a position that `get_state` has returned.

        The position can come from a `Prefetcher`, or from the original iterator that
        you gave to `prefetch`.
        """
        self._check_state()
        self._iterator.set_state(copy.deepcopy(state))
        self._ahead.clear()
        self._state = state

    def _position(self) -> PyTree:
        """Returns a copy of the position, which the iterator may change in place."""
        if not hasattr(self._iterator, "get_state"):
            return None
        return copy.deepcopy(self._iterator.get_state())

    def _check_state(self) -> None:
        if not hasattr(self._iterator, "get_state"):
            raise TypeError(
                f"{type(self._iterator).__name__} has no get_state: pass an iterator "
                "with get_state and set_state to prefetch, such as dj.data.Loader or "
                "an iterator of Grain."
            )


def prefetch(batches: Iterable[PyTree], workers: Workers, size: int = 2) -> Prefetcher:
    """Puts the next batches on the workers' devices ahead of time.

    `prefetch` starts no thread: it reads from `batches` during your calls of `next`,
    and only the transfers run in the background. If reading is slow, pass an iterator
    that reads in threads, such as one from Grain; see :doc:`/training`. It reads
    ahead of `ordered_batches` only within an epoch, and only if it gets that iterator
    itself.

    Args:
      batches: An iterable of batches, such as a `Loader`. Each array of a batch must
        have one row per worker of this process, as in `[workers, batch_size, ...]`.
        With groups of workers, its leading axes must be those of `workers.local`.
      workers: The workers that receive the batches.
      size: Number of batches to keep on the devices, including the one that `next`
        returns.

    Example:
      >>> import decentral_jax as dj, numpy as np
      >>> workers = dj.Workers(2)
      >>> loader = dj.data.Loader(np.arange(10), workers, batch_size=2, seed=None)
      >>> batches = dj.data.prefetch(loader, workers)
      >>> next(batches)
      Array([[0, 2],
             [1, 3]], dtype=int32)
      >>> batches.get_state()["batches"], loader.get_state()["batches"]
      (1, 2)
    """
    return Prefetcher(batches, workers, size)
