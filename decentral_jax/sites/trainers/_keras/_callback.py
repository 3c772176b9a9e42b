"""The callback, which swaps the site's own parameters and the common model."""

import importlib
from typing import Any

from decentral_jax.sites._models import load
from decentral_jax.sites.trainers._guest import Guest, check_options
from decentral_jax.sites.trainers._keras._epochs import Epochs
from decentral_jax.sites.trainers._keras._optimizer import Optimizer
from decentral_jax.sites.trainers._keras._others import Others
from decentral_jax.sites.trainers._keras._weights import Weights
from decentral_jax.sites.trainers._stored import lowest_metrics


def keras(store: Any, **options: Any) -> Any:
    """Returns a callback that makes `model.fit` of Keras train as a site.

    Between batches, this callback temporarily loads the common model of all sites into
    `model`, for evaluations and checkpoints. Before the next batch, it puts back the
    parameters that this site is training. Put this callback first in `callbacks`, so
    that the other callbacks see the common model. Batch statistics belong to that
    model; frozen weights do not. ::

        site = dj.sites.trainers.keras("s3://b/run")
        model.fit(data, epochs=10, callbacks=[site, *others])

    Without training, `site.load(model)` loads the run's present model, and
    `site.load(model, at="best")` a kept one, as `dj.sites.load` does.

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

    def load(self, model: Any, *, at: int | str | None = None) -> None:
        """Loads the run's present model, or a kept one, without joining the run."""
        weights = Weights(model, self._store)
        weights.write(load(self._store, like=weights.read(), at=at))

    def on_train_begin(self, logs: Any = None) -> None:
        if self._guest is not None:  # Keras tells no callback of an exception.
            self._guest.__exit__(Exception)
        self._guest = None
        self._optimizer = Optimizer(self.model.optimizer)
        # The state and the optimizer's arrays with which a batch has begun.
        self._begun: tuple[dict[str, Any], list[Any]] | None = None
        self._step = 0  # where the optimizer should be
        self._batches = 0  # that it had counted before this batch
        self._run_rates: dict[str, float] = {}  # until the first batch
        self._epochs = Epochs(self.params["epochs"], self.params["steps"])
        self._others = Others(self, self._epochs)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._epochs.begin(epoch)
        # Not earlier: other callbacks restore checkpoints when training begins.
        self._joined()

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        guest = self._joined()
        self._others.schedule()
        self._lower_rates()
        state = guest.before_step(self._read())
        self._weights.write(state["params"])
        self._begun = state, [x.value for x in self.model.optimizer.variables]
        self._batches = self._optimizer.batches
        count = self.model.steps_per_execution
        self._optimizer.before_batches(self._weights.variables, count)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        guest, state = self._joined(), self._read()
        state["params"] = self._optimizer.shorten(state["params"])
        if self._optimizer.batches == self._batches and self._optimizer.is_stuck:
            state["step"] += 1  # Only an exchange can find the site diverged.
        steps = state["step"] - self._step
        self._step = state["step"]
        self._epochs.batch = batch + 1
        metrics = self._rates()
        if "loss" in (logs or {}):
            metrics["loss"] = logs["loss"]
        state = guest.after_step(state, steps=steps, metrics=metrics)
        has_diverged = guest.has_diverged
        # A loss scale skips steps, so the last batch may come before the last step.
        is_last_epoch = self._epochs.of_loop + 1 == self.params["epochs"]
        if is_last_epoch and batch + 1 == self.params["steps"]:
            state = guest.end(state)
        self._show(state)
        if has_diverged:
            self._optimizer.reset()
        if guest.has_ended:
            self.model.stop_training = True

    def on_test_begin(self, logs: Any = None) -> None:
        if self._guest is not None:
            self._cancel_batch()
            self._others.note_validation(self._guest.round)

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self._cancel_batch()

    def on_train_end(self, logs: Any = None) -> None:
        self._others.close()
        # The data, or another callback, may have ended the training before the run.
        if self._guest is not None and not self._guest.has_ended:
            self._show(self._guest.end(self._read()))
        self._guest = None

    def _read(self) -> dict[str, Any]:
        _ = self.model  # fetches the variables
        step = self._optimizer.step
        return {"params": self._weights.read(), "opt_state": None, "step": step}

    def _show(self, state: dict[str, Any]) -> None:
        """Loads the common model, and lets the optimizer follow the run."""
        self._begun = None
        self._weights.write(state["params"])
        jump = state["step"] - self._step  # back, if the site keeps diverging
        self._epochs.skipped += jump * self._optimizer.accumulation
        self._optimizer.note_jump(jump)
        self._step = state["step"]
        self._optimizer.move_to(self._step)

    def _cancel_batch(self) -> None:
        """Data of unknown length end after a batch has begun.

        Keras then goes back to the variables that the batch before has returned.
        """
        if self._begun is not None:
            state, arrays = self._begun
            for variable, x in zip(self.model.optimizer.variables, arrays, strict=True):
                variable.assign(x)
            self._show(self._joined().after_step(state, steps=0))

    def _joined(self) -> Guest:
        if self._guest is not None:
            return self._guest
        batches = self.params["steps"] and self.params["epochs"] * self.params["steps"]
        last = batches and batches // self._optimizer.accumulation
        options = {"num_steps": last} | self._options
        self._epochs.note_start(self._optimizer.batches, options["num_steps"] == last)
        own_step = self._step = self._optimizer.step
        weights = Weights(self.model, self._store)
        try:
            guest = self._guest = self._join(weights, options)
        except ValueError:
            # Another job may have just begun the run, with other names.
            later = Weights(self.model, self._store) if weights.is_new else weights
            if [*later.variables] == [*weights.variables]:
                raise
            guest = self._guest = self._join(later, options)
        if guest.step > own_step and not guest.has_ended:
            self._prepare_late_start(guest)
        return guest

    def _join(self, weights: Weights, options: dict[str, Any]) -> Guest:
        self._weights = weights
        guest = Guest(self._store, untrained=weights.untrained, **options)
        self._show(guest.after_step(self._read(), steps=0))
        return guest

    def _prepare_late_start(self, guest: Guest) -> None:
        if self._others.reducers:
            params = self._weights.read()
            self._run_rates = lowest_metrics(self._store, params, guest.round)
        if self._others.schedulers and not self._epochs.length:
            guest.__exit__(ValueError)
            self._guest = None
            self._others.close()
            raise ValueError(
                "this site joins late, and does not know the length of an epoch, so "
                "LearningRateScheduler would be behind the run: pass steps_per_epoch "
                "to fit, and data that repeat."
            )

    def _rates(self) -> dict[str, float]:
        """Returns the rates for the store, if a late site could not compute them."""
        parts = self._optimizer.parts if self._others.reducers else []
        return {_rate_name(k): float(x.learning_rate) for k, x in enumerate(parts)}

    def _lower_rates(self) -> None:
        """Catches up with what `ReduceLROnPlateau` has done at the other sites."""
        for number, part in enumerate(self._optimizer.parts if self._run_rates else []):
            rate = self._run_rates.get(_rate_name(number))
            if rate is not None and rate < float(part.learning_rate):
                part.learning_rate = rate
        self._run_rates = {}


def _rate_name(number: int) -> str:
    return f"learning_rate_{number}" if number else "learning_rate"
