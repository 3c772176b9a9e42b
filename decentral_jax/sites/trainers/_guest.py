"""A site inside a loop that it does not own."""

import collections
import inspect
import logging
from typing import Any

import jax
import jax.numpy as jnp

from decentral_jax._core.numbers import PyTree
from decentral_jax.sites._protocol._streaming_pacing import Receive
from decentral_jax.sites._site import Site

logger = logging.getLogger("decentral_jax.sites")


def check_options(store: Any, options: dict[str, Any]) -> None:
    """Raises now for arguments that `Site` would refuse only when training begins."""
    inspect.signature(Site).bind(None, store, step=0, **options)


class Guest(Site):
    """Keeps a site's own parameters beside the common ones, and ends with the run.

    Args:
      params: The trained parameters, as the trainer has created or restored them.
      store: As in `Site`.
      step: The number of steps that the trainer has behind it.
      num_steps: The trainer's number of steps, if it knows that.
      options: The user's arguments for `Site`.

    Attributes:
      own: The parameters for the next step, which may donate them.
      common: The run's model after a recent round, for everything else.
      has_ended: Whether `common` is the run's last model, and the site has left.
    """

    def __init__(
        self,
        params: PyTree,
        store: Any,
        step: int,
        num_steps: int | None,
        options: dict[str, Any],
    ):
        options = {"num_steps": num_steps} | options
        if options["num_steps"] is None:
            raise ValueError(
                "the trainer does not know its number of steps, at which all sites "
                "must end: pass num_steps."
            )
        self._last_step = options["num_steps"]
        if step > self._last_step:
            raise _too_many_steps(step, self._last_step)
        super().__init__(params, store, step=step, **options)
        if self._pacing.is_at_end and self._pacing.is_ahead:
            self.close()
            raise _too_many_steps(step, self._last_step)
        self.own = self.params
        self.common = self.params
        self.has_ended = False
        if self._pacing.is_at_end:
            logger.warning(
                "this run has already ended, so the trainer gets its model, and trains "
                "no further: for a new run, pass another address"
            )
            self.end()

    def after_step(self, params: PyTree, step: int, loss: Any) -> None:
        """Takes the result of training up to a step. `self.step` may then be later."""
        if self.has_ended:
            return
        # A state of nnx holds the very variables into which `common` will be loaded.
        self.own = jax.tree.map(lambda x: x, params)
        # Some trainers take several steps between two hooks.
        for _ in range(step - self.step):
            if self._pacing.is_at_end:
                break
            metrics = None if loss is None else {"loss": loss}
            self.own = self.sync(self.own, metrics=metrics)
        if self._pacing.is_at_end:
            self.end()

    def end(self) -> None:
        """Exchanges the last steps, and leaves the run."""
        if self.has_ended:
            return
        self.common = self.finish(self.own)
        self.has_ended = True
        self.close()
        if not self._pacing.is_at_end:
            logger.warning(
                "the trainer has stopped at step %d of the run's %d: other sites may "
                "end with a later model, and its last checkpoint may have an earlier "
                "one. python -m decentral_jax.sites --export writes the run's last one",
                self.step,
                self._last_step,
            )

    def _receive(self, params: PyTree) -> PyTree:
        # Only here is no exchange under way, for which `self.params` would wait.
        params = super()._receive(params)
        self.common = self.params
        return params

    def _receive_fragment(self, action: Receive, params: PyTree) -> PyTree:
        # Copying the whole model for each fragment would stall the trainer.
        if action.fragment == 0:
            self.common = self.params
        return super()._receive_fragment(action, params)


def _too_many_steps(step: int, last_step: int) -> ValueError:
    return ValueError(
        f"the trainer has already taken {step} steps, and would end the run at once "
        f"for all sites, since that has {last_step}: start with a new optimizer, or "
        "count the earlier steps in num_steps, at a new address."
    )


def trained_kind(model: Any) -> type:
    """Returns the type of the variables that Tunix and MaxText train."""
    from flax import nnx

    has_adapters = jax.tree.leaves(nnx.state(model, nnx.LoRAParam))
    return nnx.LoRAParam if has_adapters else nnx.Param


def number_like(counter: Any, step: int) -> jax.Array:
    """Returns a step with the dtype and the sharding of a counter."""
    return counter * 0 + jnp.asarray(step, counter.dtype)


def with_schedules_at(opt_state: PyTree, step: int) -> PyTree:
    """Returns a state of optax whose schedules continue at a step.

    The state of a schedule has nothing but a `count`. The counts of other states, such
    as Adam's, say how often their arrays have been updated, and stay.
    """

    def names(path: Any) -> tuple[str, ...]:
        text = jax.tree_util.keystr(path, simple=True, separator="/")
        return tuple(text.removesuffix("/value").split("/"))  # of a variable of nnx

    paths = [names(path) for path, _ in jax.tree.leaves_with_path(opt_state)]
    leaves_below = collections.Counter(x[:k] for x in paths for k in range(len(x)))

    def moved(path: Any, leaf: Any) -> Any:
        *parent, name = names(path)
        is_alone = leaves_below[tuple(parent)] == 1
        is_schedule = name == "count" and is_alone and leaf.dtype == jnp.int32
        return number_like(leaf, step) if is_schedule else leaf

    return jax.tree.map_with_path(moved, opt_state)
