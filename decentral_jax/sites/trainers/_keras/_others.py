"""Lets the other callbacks of `fit` follow the run, instead of this job's loop."""

import importlib
import inspect
from typing import Any

from decentral_jax.sites.trainers._keras._epochs import Epochs


class Others:
    """Stands between `fit` and its callbacks at the start and the end of each epoch.

    Create it while `fit` calls a callback.

    Args:
      site: The site's own callback, which gets the epochs of the loop.
      epochs: Knows the epoch that the run is in, which the others get.

    Attributes:
      schedulers: The callbacks that set the learning rate from the epoch.
      reducers: The callbacks that lower it on a plateau.
    """

    def __init__(self, site: Any, epochs: Epochs):
        kinds = importlib.import_module("keras").callbacks
        self._site = site
        self._epochs = epochs
        self._list = _calling(kinds.CallbackList)
        if self._list is None or site not in self._list.callbacks:
            self._list = kinds.CallbackList([])  # The program calls the hooks itself.
        self._list.on_epoch_begin = self._begin_epoch
        self._list.on_epoch_end = self._end_epoch
        self.schedulers = self._of_kind(kinds.LearningRateScheduler)
        self.reducers = self._of_kind(kinds.ReduceLROnPlateau)
        self._stoppers = self._of_kind(kinds.EarlyStopping)
        self._epoch = 0  # as the others know it
        self._validated: int | None = None  # the round of the last model
        self._is_repeated = False  # whether this epoch has validated that model again

    def close(self) -> None:
        del self._list.on_epoch_begin, self._list.on_epoch_end

    def schedule(self) -> None:
        """Sets the rate. No epoch is left out, as a rate may build on the last one."""
        for epoch in self._epochs.take_unscheduled():
            for scheduler in self.schedulers:
                scheduler.on_epoch_begin(epoch, {})

    def note_validation(self, rounds: int) -> None:
        """Takes the number of rounds behind the model that is being validated."""
        self._is_repeated = rounds == self._validated
        self._validated = rounds

    def _of_kind(self, kind: type) -> list[Any]:
        return [x for x in self._list.callbacks if isinstance(x, kind)]

    def _begin_epoch(self, epoch: int, logs: Any = None) -> None:
        self._site.on_epoch_begin(epoch)
        self._epoch = self._epochs.of_run
        logs = dict(logs or {})
        for callback in self._list.callbacks:
            if callback in self.schedulers:
                self.schedule()
            elif callback is not self._site:
                callback.on_epoch_begin(self._epoch, logs)

    def _end_epoch(self, epoch: int, logs: Any = None) -> None:
        waits = [
            (callback, callback.wait)
            for callback in self._stoppers + self.reducers
            if self._is_repeated and callback.monitor.startswith("val_")
        ]
        for callback, _ in waits:
            callback.wait = -2  # which is below any patience after this epoch
        type(self._list).on_epoch_end(self._list, self._epoch, logs)
        for callback, wait in waits:
            callback.wait = wait
        self._is_repeated = False


def _calling(kind: type) -> Any:
    """Returns the nearest caller of a class. Keras gives a callback no other way."""
    frame = inspect.currentframe()
    while frame and not isinstance(frame.f_locals.get("self"), kind):
        frame = frame.f_back
    return frame and frame.f_locals["self"]
