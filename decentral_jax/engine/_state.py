"""State of a run: what its checkpoints hold, and what a resumed run starts from."""

import base64
import dataclasses
import logging
import os
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.bounded_json import LimitError
from decentral_jax._core.numbers import with_dtypes_of
from decentral_jax._workers import Workers
from decentral_jax.checkpoints import Checkpoints
from decentral_jax.engine._programs import Device, Model

logger = logging.getLogger(__name__)


class Column:
    """An array that grows row by row like a list, but is saved as fast as an array."""

    def __init__(self, rows: np.ndarray):
        self._rows = rows
        self._size = len(rows)

    def __len__(self) -> int:
        return self._size

    @property
    def rows(self) -> np.ndarray:
        """All rows so far."""
        return self._rows[: self._size]

    def append(self, row: Any) -> None:
        """Appends a row."""
        if self._size == len(self._rows):
            room = np.empty((self._size + 64, *self._rows.shape[1:]), self._rows.dtype)
            self._rows = np.concatenate([self._rows, room])
        self._rows[self._size] = row
        self._size += 1

    def to_json(self) -> list[Any]:
        """Returns the rows as JSON values; `from_json` reverses this."""
        content = base64.b64encode(self.rows.tobytes()).decode()
        return [str(self.rows.dtype), self.rows.shape, content]

    @classmethod
    def from_json(cls, saved: list[Any]) -> "Column":
        """Returns the column that `to_json` has saved."""
        dtype, shape, content = saved
        rows = np.frombuffer(base64.b64decode(content), jnp.dtype(dtype))
        return cls(rows.reshape(shape))


# Fields of `State` that checkpoints hold as they are.
NUMBERS = "next_batches", "refused", "seconds", "master_seconds"


@dataclasses.dataclass
class State:
    """State of the master between two steps."""

    model: Model  # what the workers receive
    master: Model  # the same in at least float32, in which small steps add up
    opt_state: optax.OptState
    next_batches: list[int]  # per worker: number of batches not to draw again
    # Worker, staleness, and index of the batch on its worker, of each applied gradient.
    applied: Column = dataclasses.field(
        default_factory=lambda: Column(np.empty((0, 3), np.int32))
    )
    # The metrics of each applied gradient.
    metrics: dict[str, Column] = dataclasses.field(default_factory=dict)
    refused: int = 0  # number of non-finite gradients
    replaced: list[tuple[int, int]] = dataclasses.field(default_factory=list)
    seconds: float = 0.0  # duration of training up to the last checkpoint
    master_seconds: float = 0.0  # part of it in which the master applied gradients

    @property
    def last_metrics(self) -> dict[str, Any]:
        """The metrics of the last gradient applied."""
        return {name: column.rows[-1] for name, column in self.metrics.items()}


class Saver:
    """Saves and restores the state of a run with `Checkpoints`."""

    def __init__(self, folder: str | os.PathLike, device: Device, synchronous: bool):
        # The master's state is that of one worker.
        try:
            self.checkpoints = Checkpoints(folder, Workers(1, devices=[device]))
        except (NotADirectoryError, ValueError) as error:
            raise type(error)(f"checkpoints must be a folder: {error}") from error
        self._folder = str(folder)
        self._device = device
        self._synchronous = synchronous
        self._saved = 0  # gradients in the latest checkpoint

    def save(self, state: State) -> None:
        """Saves in the background; the arrays may be donated after this call."""
        data = {
            "engine": {"synchronous": self._synchronous},
            "applied": state.applied.to_json(),
            "metrics": {name: c.to_json() for name, c in state.metrics.items()},
            "replaced": state.replaced,
            **{name: getattr(state, name) for name in NUMBERS},
        }
        try:
            self.checkpoints.save(len(state.applied), *_stacked(state), data=data)
        except LimitError as error:
            remedy = "return smaller metrics from gradient"
            if self._saved:
                remedy = (
                    f"call run with num_gradients={self._saved} to get the result of "
                    "the last one, and start from it in another folder"
                )
            raise ValueError(
                f"the history of {len(state.applied)} gradients and their metrics is "
                f"larger than the limit of a checkpoint: {remedy}."
            ) from error
        self._saved = len(state.applied)

    def restore(self, state: State, num_gradients: int) -> State:
        """Returns the state of the latest complete checkpoint, or the given one."""
        found = self.checkpoints.restore(*_stacked(state))
        if found is None:
            return state
        data: Any = found.data
        if not isinstance(data, dict) or "engine" not in data:
            raise ValueError(
                f"checkpoints={self._folder!r} holds a checkpoint of step {found.step} "
                "that engine.run did not write: pass another folder."
            )
        # What the history records must mean the same before and after.
        for name, saved, own in (
            ("num_workers", len(data["next_batches"]), len(state.next_batches)),
            ("synchronous", data["engine"]["synchronous"], self._synchronous),
        ):
            if saved != own:
                raise ValueError(
                    f"{name} must be {saved}, as in the checkpoint of {found.step} "
                    f"gradients in {self._folder!r}, got {own}. To start a new run, "
                    "pass another folder."
                )
        if found.step > num_gradients:
            raise ValueError(
                f"num_gradients must be at least {found.step}, the number of gradients "
                f"in the checkpoint in {self._folder!r}, got {num_gradients}. To start "
                "a new run, pass another folder."
            )
        self._saved = found.step
        logger.info("continues from the checkpoint of %d gradients", found.step)
        params, opt_state, model_state = jax.device_put(
            jax.tree.map(lambda x: x[0], found.state), self._device
        )
        # Without a model state, an empty tuple has been saved.
        master = Model(params, None if state.model.state is None else model_state)
        return State(
            with_dtypes_of(master, state.model),
            master,
            opt_state,
            applied=Column.from_json(data["applied"]),
            metrics={name: Column.from_json(x) for name, x in data["metrics"].items()},
            replaced=[(worker, tick) for worker, tick in data["replaced"]],
            **{name: data[name] for name in NUMBERS},
        )


def _stacked(state: State) -> tuple[Any, Any, Any]:
    """Returns the trees to save, with the leading axis of one worker."""
    params, model_state = state.master
    trees = params, state.opt_state, () if model_state is None else model_state
    return jax.tree.map(lambda x: x[None], trees)
