"""A site's account of its steps: which have reached the model, and which are lost."""

from contextlib import AbstractContextManager
from typing import Any

from decentral_jax.sites._protocol._division import Division, Dropped, Progress


class Ledger:
    """Which of a site's batches have reached the model. Two threads use it.

    A batch has reached it when, for each fragment, a record has listed a change with
    its step. If a fragment goes on without that step, the batch is dropped.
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
            elif batches and blames_data:
                self._drop(batches.start)
                self._drop(batches.stop, is_skipped=True)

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
