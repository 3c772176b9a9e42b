"""A site's own batches: those that it has claimed, and what becomes of their steps."""

from contextlib import AbstractContextManager
from typing import Any

from decentral_jax.sites._protocol._division import Division, Dropped, Progress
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


class Ledger:
    """Which of a site's batches have reached the model. Two threads use it.

    A batch has reached it when, for each fragment, a record has listed a change with
    its step. If one fragment has missed that step, the batch is dropped.
    """

    def __init__(self, fragments: int, lock: AbstractContextManager[Any]):
        self._lock = lock
        self._reached = [0] * fragments  # the first batch that each may still lack
        self._offered: dict[int, range] = {}  # the batches in a change, by its round
        self._dropped = [Dropped(0, 0, False)]  # that a claim may not have told of

    @property
    def accounted(self) -> int:
        """The number of batches that are in the model, or dropped."""
        return min(self._reached)

    def note_offer(self, number: int, batches: range) -> Progress:
        """Takes a change for a round, and returns what holds if it is listed."""
        fragment = number % len(self._reached)
        with self._lock:
            if batches.start > self._reached[fragment]:
                self._drop(batches.start)
            self._offered[number] = batches
            reached = self._reached.copy()
            reached[fragment] = batches.stop
            return Progress(self._dropped[-1].stop, min(reached))

    def note_round(self, number: int, is_listed: bool, blames_data: bool) -> None:
        """Takes the fate of the site's change in a round, if it had one."""
        fragment = number % len(self._reached)
        with self._lock:
            batches = self._offered.get(number)
            self._offered = {k: x for k, x in self._offered.items() if k > number}
            if batches and is_listed:
                self._reached[fragment] = max(self._reached[fragment], batches.stop)
            elif batches:
                self._drop(batches.start)
                self._drop(batches.stop, is_skipped=blames_data)

    def applied_to(self, division: Division, site: str) -> Division:
        """Returns the site's last claim, or a later one, with all that it knows."""
        with self._lock:
            for dropped in self._dropped:
                division = division.without(site, dropped)
            return division.settled({site: Progress(0, self.accounted)})

    def forget_before(self, batch: int) -> None:
        """Notes that the site's share now begins with this batch."""
        with self._lock:
            self._dropped[:-1] = [x for x in self._dropped[:-1] if x.stop > batch]

    def _drop(self, stop: int, is_skipped: bool = False) -> None:
        if stop > self.accounted:
            self._dropped.append(Dropped(self.accounted, stop, is_skipped))
            self._reached = [max(batch, stop) for batch in self._reached]
