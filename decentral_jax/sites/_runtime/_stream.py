"""Moves fragments between a streaming site's devices and its background."""

import functools
import math
import time
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from decentral_jax._core.numbers import PyTree
from decentral_jax.sites._arrays._fragments import FragmentLayout
from decentral_jax.sites._files import Change
from decentral_jax.sites._protocol._streaming_pacing import News, StreamingPacing
from decentral_jax.sites._runtime import _leaves

LONGEST_SLEEP = 0.05  # seconds between two looks of a site that waits


class Stream:
    """Carries out the actions of `StreamingPacing`, in all processes of a site.

    `background` is a `StreamingBackground` in the first process, and None in others.
    """

    def __init__(
        self,
        layouts: Sequence[FragmentLayout],
        pacing: StreamingPacing,
        hosts: _leaves.OneProcess,
        background: Any,
    ):
        self._layouts = layouts
        self._pacing = pacing
        self._hosts = hosts
        self._background = background
        slabs = (slab for layout in layouts for slab in layout.slabs)
        self._largest_leaf = max(slabs, key=lambda x: math.prod(x.shape)).leaf
        self._last_step: Any = None  # an array that is ready when that step is
        self._last_time: float | None = None  # after that step, unless the site waited

    def after_step(self, params: PyTree) -> None:
        """Measures a step, and passes the news to the pacing."""
        # JAX lets a loop run dozens of steps ahead of the devices, and a result could
        # only follow all of them. With one step in their queue, the devices stay busy.
        jax.block_until_ready(self._last_step)
        self._last_step = _leaves.marker(jax.tree.leaves(params)[self._largest_leaf])
        now = time.monotonic()
        seconds = None if self._last_time is None else now - self._last_time
        self._last_time = now
        self._hear(seconds)

    def look(self) -> None:
        """Waits a moment, and passes the news to the pacing."""
        start = time.monotonic()
        if self._hosts.is_first:
            time.sleep(min(self._background.pace.pause / 2, LONGEST_SLEEP))
        self._hear(None)
        if self._last_time is not None:
            self._last_time += time.monotonic() - start

    def send(self, number: int, change: Change, params: PyTree) -> None:
        """Hands over the fragment of a round."""
        fragment, leaves = number % len(self._layouts), jax.tree.leaves(params)
        offer = self._background.own.begin(fragment) if self._hosts.is_first else None
        for slab in self._layouts[fragment].slabs:
            entries = self._hosts.gather(
                leaves[slab.leaf], slice(slab.start, slab.stop)
            )
            if offer:
                offer.set_slab(slab, entries)
        if offer:
            self._background.offer(number, change, self._pacing.delay)

    def receive(self, fragment: int, kept: float, params: PyTree) -> PyTree:
        """Returns the parameters with a fragment of the common model; see `Receive`."""
        leaves, structure = jax.tree.flatten(params)
        own: Any = self._background.own if self._hosts.is_first else None
        for slab in self._layouts[fragment].slabs:
            compute = own and functools.partial(own.correction, fragment, slab, kept)
            correction = self._hosts.spread(compute, slab.shape, np.float32)
            leaf = leaves[slab.leaf]
            leaves[slab.leaf] = _leaves.add_to_rows(kept, leaf, correction, slab.start)
        if own:
            own.offers.pop(fragment, None)
        return structure.unflatten(leaves)

    def _hear(self, step_seconds: float | None) -> None:
        state = self._pacing.step, step_seconds, self._pacing.is_finishing
        news = self._hosts.tell_without_devices(lambda: self._background.news(*state))
        self._pacing.note_news(News(*news))
