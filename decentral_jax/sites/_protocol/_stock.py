"""The batches that a site has claimed, from which its loop takes the next one."""

from contextlib import AbstractContextManager
from typing import Any

from decentral_jax.sites._protocol._spans import Spans, count, joined, split


class Stock:
    """The batches that a site has claimed, which two threads use under a lock.

    Attributes:
      batch_size: The site's.
      trained: The number of its batches that steps have used.
      present: The batch of the next step, once it is chosen.
      visits: How often the site's loop has asked for that.
    """

    def __init__(self, batch_size: int, lock: AbstractContextManager[Any]):
        self._lock = lock
        self._waiting: Spans = []
        self.batch_size = batch_size
        self.trained = 0
        self.present: Spans = []
        self.visits = 0

    def __len__(self) -> int:
        """Returns the number of batches after the present one."""
        return count(self._waiting) // self.batch_size

    @property
    def end(self) -> int:
        """The site's number of batches, once it has used up the stock."""
        with self._lock:
            return self.trained + bool(self.present) + len(self)

    @property
    def is_used_up(self) -> bool:
        return self.trained == self.end

    def choose(self) -> Spans:
        """Returns the batch of the next step, which is empty if there is none."""
        with self._lock:
            self.visits += 1
            if not self.present:
                self.present, self._waiting = split(self._waiting, self.batch_size)
            return self.present

    def note_step(self) -> None:
        """Notes that a step has used the present batch."""
        with self._lock:
            self.trained += 1
            self.present = []

    def add(self, places: Spans) -> None:
        with self._lock:
            self._waiting = joined(self._waiting + places)

    def shorten(self, batches: int) -> None:
        with self._lock:
            self._waiting, _ = split(self._waiting, batches * self.batch_size)
