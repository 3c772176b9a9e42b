"""Messages of peers: requests for models, and the answers.

Others may send anything to a peer. Anything that is not a message raises an error here,
before it changes the state of the peer.
"""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple, Self

import numpy as np

from decentral_jax._core import bounded_json

# Bytes of a frame. ZeroMQ takes a connection for dead if no complete frame has arrived
# within its timeout, so that larger ones would never arrive on slow links.
FRAME = 1 << 18
# Bytes of the state that a peer sends to `python -m decentral_jax.peers`.
MAX_STATE_BYTES = 16 * bounded_json.MIB
# Stands for the process and the step of a neighbor's model before one has arrived.
NOTHING: tuple[int, int] = 0, 0
# Below all steps: a model of any step will do, and no model at all.
ANY, NONE = -(2**62), -(2**62) - 1
LAST = 2**62  # above all steps: the last model is the best one


class Request(NamedTuple):
    """What a neighbor asks for, and what it has."""

    least: int  # the least step of the model to send
    best: int  # the best step
    process: int  # the process of this peer whose model it has
    held: int  # the step of that model
    model: str  # the name of its own model

    @classmethod
    def read(cls, items: list[Any]) -> Self:
        """Returns the request that a decoded message holds."""
        _check(*items[:-1])
        return cls(*items)


class Answer(NamedTuple):
    """What a neighbor says about the model, or the changes, that it sends."""

    sender: int
    model: str  # the name of its model
    process: int  # its process
    step: int  # the step of the model, or the last one of the changes
    is_change: bool
    base: int  # the step of the model to which the changes belong
    steps: list[int]  # the steps of the changes
    sizes: list[int]  # bytes of each array
    # See `Snapshot`. At the end, the defaults are not sent.
    partner: int | None = None
    weight: float = 1.0

    @classmethod
    def read(cls, text: bytes) -> Self:
        """Inverts `written`."""
        answer = cls(*decoded(text))
        _check(answer.sender, answer.process, answer.step, answer.base)
        _check(*answer.steps, *answer.sizes, answer.partner or 0)
        if not 0 < answer.weight < 2**63:
            raise ValueError(f"a weight must be positive, got {answer.weight!r}.")
        return answer

    @property
    def sent(self) -> list[int]:
        """The steps of the model, or of the changes, that follow."""
        return self.steps if self.is_change else [self.step]

    def written(self) -> bytes:
        """Returns the header as bytes."""
        usual = 0 if self.weight != 1 else 1 if self.partner is not None else 2
        return json.dumps(self[: len(self) - usual]).encode()


News = tuple[Answer, list[np.ndarray]]  # an answer, and the bytes of its arrays


def decoded(frame: bytes) -> Any:
    """Returns the JSON value in a frame, or raises a ValueError."""
    return bounded_json.loads(frame, FRAME)


def _check(*values: object) -> None:
    """Checks that all values are integers of at most 64 bits."""
    for value in values:
        if not isinstance(value, int) or abs(value) >= 2**63:
            raise ValueError(f"a message must have integers, got {value!r}.")


def frames_of(arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Returns the frames in which arrays of bytes are sent."""
    return [
        array[start : start + FRAME]
        for array in arrays
        for start in range(0, array.nbytes, FRAME)
    ]


def arrays_of(
    answer: Answer, parts: Sequence[memoryview], sizes: list[int]
) -> list[np.ndarray]:
    """Inverts `frames_of`, if each step has arrays of the given sizes."""
    sizes = sizes * len(answer.sent)
    empty, rest = np.empty(0, np.uint8), iter(parts)
    arrays = []
    for size in sizes:
        frames = [
            np.frombuffer(next(rest, empty), np.uint8) for _ in range(0, size, FRAME)
        ]
        # Do not copy arrays that came in one frame.
        one = len(frames) == 1
        arrays.append(frames[0] if one else np.concatenate([empty, *frames]))
    if answer.sizes != sizes or [x.size for x in arrays] != sizes or any(rest):
        raise ValueError(
            f"it sent {sum(map(len, parts))} bytes instead of {sum(sizes)}, as if it "
            "ran a different version of the program"
        )
    return arrays
