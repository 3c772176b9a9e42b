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

    The device of the `master` receives them. `drawn` is the number of all batches so
    far; at the beginning, that of the batches to skip.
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
        self.drawn = drawn
        self._index = index
        self._batches = batches
        self._gradients = gradients
        self._master = master
        self._iterator: Iterator[Any] | None = None
        self._position = 0  # number of batches taken from the current iterator
        self._error: BaseException | None = None  # raised by the iterator's last draw
        self._ahead: list[Any] = []  # a batch drawn in advance, at most one

    def start(self) -> Ready | Ended | Skipping:
        """Draws a batch in advance, and reports its types.

        After `Skipping`, call this method again.
        """
        # A batch is left here if its types could not be determined. It is lost.
        self._ahead.clear()
        try:
            if not self._draw():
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
        args = _on(self.device, (model, self._ahead.pop()))
        value, metrics, finite = self._gradients(self.device, *args)
        value = jax.block_until_ready(_on(self._master, value))
        # Without metrics, do not call `device_get`, which takes longer than this check.
        metrics = jax.device_get(metrics) if metrics else {}
        return Gradient(self._index, value, metrics, bool(finite), self.drawn - 1)

    def _draw(self) -> bool:
        """Draws a batch, and returns False if there are none left."""
        error, same = self._error, False
        if self._iterator is None:
            self._begin()
        if self._advance():
            return True
        if error is not None:
            # A generator ends after it raises, which looks like the end of the data.
            # Ask for a new iterator. An iterator that can continue after an error has
            # already returned a batch above.
            same = not self._begin()
            if self._advance():
                return True
        # The end of the same iterator, or of one with fewer batches than were drawn, is
        # not the end of the data.
        if same or self._position < self.drawn:
            raise RuntimeError(
                f"batches({self._index}) ended after "
                f"{counted(self._position, 'batch')} when it was called again after a "
                f"failure or in a resumed run, but {self.drawn} had been drawn: return "
                "a new iterator over all batches from each call."
            ) from error
        return False

    def _begin(self) -> bool:
        """Asks for a new iterator, and returns False if it is the current one."""
        iterator = iter(self._batches(self._index))
        if iterator is self._iterator:
            return False
        self._iterator, self._position = iterator, 0
        return True

    def _advance(self) -> bool:
        """Draws one batch, and returns False at the end of the iterator."""
        assert self._iterator is not None
        # A new iterator starts at position 0: skip the batches drawn before.
        end = time.monotonic() + PAUSE
        try:
            while self._position <= self.drawn:
                batch = next(self._iterator)
                self._position += 1
                if time.monotonic() > end:
                    break
        except StopIteration:
            return False
        except BaseException as error:
            self._error = error
            raise
        if self._position <= self.drawn:
            raise _Paused
        self._error = None
        self._ahead.append(batch)
        self.drawn += 1
        return True


def _on(device: Device, tree: Any) -> Any:
    """Puts a tree on a device. Checks first, which is faster than `device_put`."""
    if all(
        isinstance(leaf, jax.Array) and leaf.devices() == {device}
        for leaf in jax.tree.leaves(tree)
    ):
        return tree
    return jax.device_put(tree, device)
