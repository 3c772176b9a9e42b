"""A worker's computation, independent of where it runs, and its reports."""

import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax

from decentral_jax._core.wording import counted
from decentral_jax.engine._programs import Device, Gradients, Model, Result

# Seconds after which a worker that skips batches reports that it continues.
PAUSE = 0.1


def callers_settings() -> dict[str, Any]:
    """Returns the JAX settings of this thread that workers adopt, by name."""
    names = (
        "jax_default_matmul_precision",
        "jax_default_prng_impl",
        "jax_enable_x64",
        "jax_numpy_dtype_promotion",
    )
    return {name: getattr(jax.config, name) for name in names}


class Skipping(NamedTuple):
    """Report: the worker is still skipping batches that were drawn earlier."""

    worker: int


class Ready(NamedTuple):
    """Report: the worker has started and has drawn a batch."""

    worker: int
    batch: Any  # types of the batch, a tree of jax.ShapeDtypeStruct


class Gradient(NamedTuple):
    """Report: the worker has computed a gradient and sent it to the master's device."""

    worker: int
    value: Result  # the gradient and the new model state
    metrics: dict[str, Any]  # NumPy arrays
    finite: bool  # whether all entries of `value` are finite
    batch_index: int  # number of batches that the worker had drawn before this one


class Ended(NamedTuple):
    """Report: the worker has no batches left."""

    worker: int


class Failed(NamedTuple):
    """Report: the worker has raised an exception and stopped."""

    worker: int
    error: BaseException


Report = Skipping | Ready | Gradient | Ended | Failed


class _Paused(Exception):
    """Raised after `PAUSE` seconds of skipping. The next draw continues from there."""


class Worker:
    """Draws the batches of one worker, and computes their gradients on its device.

    The device of the `master` receives them. `drawn` is the number of batches to skip.
    After an exception, the worker tries the same batch again.
    """

    def __init__(
        self,
        index: int,
        batches: Callable[[int], Iterator[Any]],
        gradients: Gradients,
        device: Device,
        master: Device,
        drawn: int,
    ):
        self.device = device
        self._drawn = drawn
        self._index = index
        self._batches = batches
        self._gradients = gradients
        self._master = master
        self._iterator: Iterator[Any] | None = None
        self._position = 0  # number of batches taken from the current iterator
        self._error: BaseException | None = None  # raised by the current iterator
        # A batch that has been drawn stays here until it has a gradient; at most one.
        self._ahead: list[Any] = []

    @property
    def used(self) -> int:
        """The number of batches that have a gradient, or were to be skipped."""
        return self._drawn - len(self._ahead)

    def start(self) -> Ready | Ended | Skipping:
        """Draws a batch in advance, and reports its types.

        After `Skipping`, call this method again.
        """
        try:
            if not self._ahead and not self._draw():
                return Ended(self._index)
        except _Paused:
            return Skipping(self._index)
        return Ready(self._index, jax.eval_shape(lambda batch: batch, self._ahead[0]))

    def own_copy(self, model: Model) -> Model:
        """Returns a model on this worker's device, once the transfer has ended."""
        return jax.block_until_ready(_on(self.device, model))

    def compute(self, model: Model) -> Gradient | Ended:
        """Computes the gradient of the next batch."""
        if not self._ahead and not self._draw():
            return Ended(self._index)
        # Compute on this worker's device, and wait until the result has arrived.
        args = _on(self.device, (model, self._ahead[0]))
        value, metrics, finite = self._gradients(self.device, *args)
        value = jax.block_until_ready(_on(self._master, value))
        # Without metrics, do not call `device_get`, which takes longer than this check.
        metrics = jax.device_get(metrics) if metrics else {}
        gradient = Gradient(self._index, value, metrics, bool(finite), self.used)
        self._ahead.clear()
        return gradient

    def _draw(self) -> bool:
        """Draws a batch, and returns False if there are none left."""
        # After an exception, a generator has ended, and another iterator may have
        # passed over a batch. Only a new one is sure to have all of them.
        if self._iterator is None or self._error is not None:
            self._begin()
        if self._advance():
            return True
        if self._position < self._drawn:
            raise RuntimeError(
                f"batches({self._index}) ended after "
                f"{counted(self._position, 'batch')} when it was called again after a "
                f"failure or in a resumed run, but {self._drawn} had been drawn: "
                "return a new iterator over all batches from each call."
            )
        return False

    def _begin(self) -> None:
        """Asks for a new iterator."""
        iterator = iter(self._batches(self._index))
        if iterator is self._iterator:
            raise RuntimeError(
                f"batches({self._index}) has raised {self._error!r}, and cannot repeat "
                "that batch: return a new iterator over all batches from each call."
            ) from self._error
        self._iterator = iterator
        self._position = 0
        self._error = None

    def _advance(self) -> bool:
        """Draws one batch, and returns False at the end of the iterator."""
        assert self._iterator is not None
        # A new iterator starts at position 0: skip the batches drawn before.
        end = time.monotonic() + PAUSE
        try:
            while self._position <= self._drawn:
                batch = next(self._iterator)
                self._position += 1
                if time.monotonic() > end:
                    break
        except StopIteration:
            return False
        except BaseException as error:
            self._error = error
            raise
        if self._position <= self._drawn:
            raise _Paused
        self._ahead.append(batch)
        self._drawn += 1
        return True


def _on(device: Device, tree: Any) -> Any:
    """Puts a tree on a device. Checks first, which is faster than `device_put`."""
    if all(
        isinstance(leaf, jax.Array) and leaf.devices() == {device}
        for leaf in jax.tree.leaves(tree)
    ):
        return tree
    return jax.device_put(tree, device)
