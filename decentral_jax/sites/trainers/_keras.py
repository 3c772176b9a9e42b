"""A callback for Keras on JAX."""

import importlib
from typing import Any

from decentral_jax.sites.trainers._guest import Guest, check_options


def keras(store: Any, **options: Any) -> Any:
    """Returns a callback that makes `model.fit` of Keras train as a site.

    Between batches, this callback temporarily loads the common model of all sites into
    `model`, for evaluations and checkpoints. Before the next batch, it puts back the
    parameters that this site is training. Put this callback first in `callbacks`, so
    that the other callbacks see the common model. The sites exchange only the trainable
    variables, so each site keeps its own batch norm statistics. ::

        site = dj.sites.trainers.keras("s3://b/run")
        model.fit(data, epochs=10, callbacks=[site, *others])

    Args:
      store: The bucket or folder of the run, as in `dj.sites.Site`.
      **options: Further arguments of `dj.sites.Site`. For `period` and `num_steps`, a
        step is one update of the optimizer, even if that update accumulates the
        gradients of several batches. If Keras does not know the number of batches in an
        epoch, you must pass `num_steps`.

    Raises:
      ValueError: If the backend of Keras is not JAX. `model.fit` also raises this error
        if the optimizer has `use_ema=True`.
    """
    check_options(store, options)
    library = importlib.import_module("keras")
    if library.config.backend() != "jax":
        raise ValueError(
            f"Keras must run on JAX, got {library.config.backend()!r}: set "
            "KERAS_BACKEND=jax before you import it."
        )

    class SiteCallback(_Callback, library.callbacks.Callback):
        pass

    return SiteCallback(store, options)


class _Callback:
    model: Any  # Reading it fetches the variables from the training step.
    params: dict[str, Any]

    def __init__(self, store: Any, options: dict[str, Any]):
        super().__init__()
        self._store = store
        self._options = options
        self._guest: Guest | None = None
        self._holds_own = False  # whether the model has the site's own parameters
        self._epoch = 0

    @property
    def _optimizer(self) -> Any:
        optimizer = self.model.optimizer
        return getattr(optimizer, "inner_optimizer", optimizer)  # with a loss scale

    def _read(self) -> list[Any]:
        return [variable.value for variable in self.model.trainable_variables]

    def _write(self, guest: Guest, *, own: bool) -> None:
        values = guest.own if own else guest.common
        for variable, value in zip(self.model.trainable_variables, values, strict=True):
            variable.assign(value)
        self._holds_own = own
        if guest.step > int(self._optimizer.iterations):
            # With accumulation, the public `iterations` is computed from this one.
            batches = self._optimizer.gradient_accumulation_steps or 1
            self._optimizer._iterations.assign(guest.step * batches)

    def _join(self) -> Guest:
        last = None
        if self.params["steps"] is not None:
            last = self.params["epochs"] * self.params["steps"]
            last //= self._optimizer.gradient_accumulation_steps or 1
        step = int(self._optimizer.iterations)
        return Guest(self._read(), self._store, step, last, self._options)

    def on_train_begin(self, logs: Any = None) -> None:
        self._guest = None
        if self._optimizer.use_ema:
            raise ValueError(
                "the optimizer must not have use_ema=True, which would end with an "
                "average of this site's own models: pass use_ema=False."
            )

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._epoch = epoch

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        # Not earlier: other callbacks restore checkpoints when training begins.
        if self._guest is None:
            self._guest = self._join()
        elif not self._holds_own:
            # An evaluation donates the arrays of the model, and leaves equal ones.
            self._guest.common = self._read()
        self._write(self._guest, own=True)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        assert self._guest is not None
        step, loss = int(self._optimizer.iterations), (logs or {}).get("loss")
        self._guest.after_step(self._read(), step, loss)
        # A loss scale skips steps, so the last batch may come before the last step.
        is_last_epoch = self._epoch + 1 == self.params["epochs"]
        if is_last_epoch and batch + 1 == self.params["steps"]:
            self._guest.end()
        self._write(self._guest, own=False)
        if self._guest.has_ended:
            self.model.stop_training = True

    def _show_common(self, *_: Any, **__: Any) -> None:
        """Data of unknown length end after a batch has begun, with the own model."""
        if self._guest is not None and self._holds_own:
            self._write(self._guest, own=False)

    on_test_begin = on_epoch_end = _show_common

    def on_train_end(self, logs: Any = None) -> None:
        # The data, or another callback, may have ended the training before the run.
        if self._guest is not None and not self._guest.has_ended:
            self._guest.end()
            self._write(self._guest, own=False)
