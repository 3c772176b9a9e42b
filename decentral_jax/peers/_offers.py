"""Models that a peer offers to its neighbors, whole or as changes of earlier ones."""

import random
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from decentral_jax.peers._messages import FRAME, Answer, Request, frames_of

Arrays = Sequence[jax.Array | np.ndarray]  # a packed model, or a packed change of one


class Snapshot(NamedTuple):
    """The model of a peer at one of its steps."""

    step: int
    model: Arrays
    # What turns the model of the last snapshot into this one, or None.
    change: Sequence[np.ndarray] | None = None
    # The only neighbor that may average with it, -1 for nobody, or None for all.
    partner: int | None = None
    weight: float = 1.0  # how much it counts in an average


class Offers:
    """The last models of a peer, and the changes between them."""

    def __init__(self, index: int, name: str):
        self._index, self._name = index, name
        # A peer that begins again counts the same steps, but has another model.
        self.process = random.SystemRandom().getrandbits(31) + 1
        self.trains = False  # whether the last model is that of a step
        # A neighbor may ask for the last model while this peer offers the next one.
        self._snapshots: deque[Snapshot] = deque(maxlen=2)
        # Models that neighbors still need, by their numbers: this peer has averaged
        # with theirs, and may take many steps with others before their requests arrive.
        self.owed: Mapping[int, Snapshot] = {}
        # The last changes, by step. The first one is that of a model to start from.
        self._changes: dict[int, list[np.ndarray]] = {}

    def add(self, snapshot: Snapshot) -> None:
        """Offers a model, whose arrays must not change afterward."""
        self._snapshots.append(snapshot)
        self.trains = snapshot.step >= 0
        if snapshot.change is None:
            self._changes.clear()
        self._changes[snapshot.step] = _frames(snapshot.change or [])
        # The model itself is shorter than more changes.
        largest = sum(x.nbytes for x in snapshot.model)
        while sum(x.nbytes for each in self._changes.values() for x in each) > largest:
            del self._changes[next(iter(self._changes))]

    def answer(self, request: Request) -> list[Any] | None:
        """Returns the answer to a request, or None if no model is new enough."""
        own = self._index, self._name, self.process
        if request.model != self._name:
            # The other peer refuses the name, and could not receive the model.
            return [Answer(*own, 0, False, 0, [], []).written()]
        held = request.held
        knows = request.process == self.process and held in self._changes
        least = max(request.least, held) if knows else request.least
        owed = (each for each in self.owed.values() if each.step == request.best)
        found = [each for each in (*self._snapshots, *owed) if each.step >= least]
        if not found:
            return None
        chosen = min(found, key=lambda each: abs(each.step - request.best))

        def message(is_change, steps, arrays):
            sizes = [array.nbytes for array in arrays]
            how = chosen.partner, chosen.weight
            head = Answer(*own, chosen.step, is_change, held, steps, sizes, *how)
            return [head.written(), *frames_of(arrays)]

        if knows:
            steps = [step for step in self._changes if held < step <= chosen.step]
            arrays = [array for step in steps for array in self._changes[step]]
            frames = message(True, steps, arrays)
            # The neighbor refuses a longer header. It then gets the model instead.
            if len(frames[0]) <= FRAME:
                return frames
        return message(False, [], _frames(chosen.model))


def _frames(arrays: Arrays) -> list[np.ndarray]:
    """Returns the bytes of each array."""
    return [np.asarray(x).reshape(-1).view(np.uint8) for x in arrays]
