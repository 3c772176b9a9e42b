"""The iterator of `Site.batches`."""

import concurrent.futures
from collections.abc import Callable, Generator
from typing import Any

from decentral_jax._core.numbers import PyTree
from decentral_jax.sites._examples import Order
from decentral_jax.sites._protocol._spans import Spans, count


class Batches(Generator[PyTree, None, None]):
    """Reads batches. Unlike a generator, it can go on after an error of the data.

    Args:
      keys: Yields the order of the run, and the places of each batch. It receives
        whether reading the last one has failed.
      read: Returns the batch of such a pair.
      reads_ahead: Whether a thread reads the likely next batch during a step.
    """

    def __init__(
        self,
        keys: Generator[tuple[Order, Spans], bool | None, None],
        read: Callable[[Order, Spans], PyTree],
        reads_ahead: bool,
    ):
        self._keys = keys
        self._read = read
        self._has_failed: bool | None = None
        self._reads_ahead = reads_ahead
        self._guess: tuple[Spans, concurrent.futures.Future] | None = None

    def send(self, value: None, /) -> PyTree:
        order, places = self._keys.send(self._has_failed)
        self._has_failed = True
        batch = self._take(order, places)
        self._has_failed = False
        if self._reads_ahead:
            # A site claims long ranges of places.
            start = places[-1].stop
            guess = [range(start, start + count(places))]
            thread = concurrent.futures.ThreadPoolExecutor(1)
            self._guess = guess, thread.submit(self._read, order, guess)
            thread.shutdown(wait=False)
        return batch

    def throw(self, *error: Any) -> PyTree:  # pyright: ignore
        return self._keys.throw(*error)

    def _take(self, order: Order, places: Spans) -> PyTree:
        if self._guess:
            guessed, reading = self._guess
            # This also waits for a wrong guess, so that no two threads read at once.
            if reading.exception() is None and guessed == places:
                return reading.result()
        return self._read(order, places)
