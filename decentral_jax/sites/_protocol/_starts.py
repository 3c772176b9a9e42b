"""Copies of common fragments, from before the rounds that a site has missed.

They tell the site's own steps from a round's result, so that it can carry them over.
"""

from typing import Any, NamedTuple

from decentral_jax.sites._protocol._pace import MOST_OFFERS


class Start(NamedTuple):
    """A fragment of the common model before a round."""

    round: int
    fragment: int
    params: Any


class Starts:
    """The background adds a start before its round changes the model.

    All other methods are for the site's thread.

    Attributes:
      heard: The number of rounds of which that thread has had news.
    """

    def __init__(self) -> None:
        self._first: dict[int, Start] = {}  # by fragment, since it was last received
        self._latest: Start | None = None
        self.heard = 0

    def add(self, start: Start) -> None:
        self._latest = start
        if len(self._first) < MOST_OFFERS:  # to limit the memory
            self._first.setdefault(start.fragment, start)

    def reaches_back(self, fragment: int, number: int) -> bool:
        """Returns whether `first` is from before the round with this number."""
        return fragment in self._first and self._first[fragment].round <= number

    def first(self, fragment: int) -> Any:
        return self._first[fragment].params

    def unheard(self, fragment: int) -> Start | None:
        """Returns what to receive in place of a fragment that a round is changing."""
        start = self._latest
        if start and start.fragment == fragment and start.round >= self.heard:
            return start
        return None

    def note_received(self, fragment: int) -> None:
        self._first.pop(fragment, None)
        if start := self.unheard(fragment):
            self._first[fragment] = start
        elif self._latest and self._latest.round < self.heard:
            self._latest = None

    def clear(self) -> None:
        self._latest = None
        self._first.clear()
