"""Lets an optimizer of Keras jump to the run's step, and start over."""

import importlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

NEGLIGIBLE = 0.01  # of a step's length


class Optimizer:
    """The optimizer of a model, with those inside it.

    One counter drives both the schedules and Adam's bias correction. After a jump, Adam
    takes its averages for older than they are, and its steps are up to 6.5 times too
    long. `shorten` gives them the length that they have at the averages' true age.

    Attributes:
      parts: The optimizers that update variables.
      accumulation: The number of batches in a step.
    """

    def __init__(self, optimizer: Any):
        self._scaler = optimizer if hasattr(optimizer, "inner_optimizer") else None
        self._main = optimizer.inner_optimizer if self._scaler else optimizer
        self.parts = [*getattr(self._main, "optimizers", [self._main])]
        self.accumulation = self._main.gradient_accumulation_steps or 1
        if any(part.use_ema for part in self.parts):
            raise ValueError(
                "the optimizer must not have use_ema=True, which would end with an "
                "average of this site's own models: pass use_ema=False."
            )
        self._missed = 0  # batches that the counter has, and the averages have not
        self._starts: dict[str, tuple[Any, float]] = {}  # of the step, with a factor

    @property
    def batches(self) -> int:
        # With accumulation, the public `iterations` is computed from this counter.
        return int(self._main._iterations)

    @property
    def step(self) -> int:
        return self.batches // self.accumulation

    @property
    def is_stuck(self) -> bool:
        """Whether a loss scale is so low that it skips steps for another cause."""
        return self._scaler is not None and float(self._scaler.dynamic_scale) < 1

    def move_to(self, step: int) -> None:
        """Sets all counters."""
        if step != self.step:
            batches = step * self.accumulation + self.batches % self.accumulation
            for optimizer in (self._main, *self.parts):
                optimizer._iterations.assign(batches)

    def note_jump(self, steps: int) -> None:
        self._missed = max(0, self._missed + steps * self.accumulation)

    def reset(self) -> None:
        """Gives all variables their first values, except for counters and rates."""
        self._missed = self.batches
        if self._scaler:
            self._scaler.dynamic_scale.assign(self._scaler.initial_scale)
        for part in self.parts:
            if part.built:
                new = _new_variables(part)
                old = part.variables[len(part.variables) - len(new) :]
                for variable, first in zip(old, new, strict=True):
                    variable.assign(first.value)

    def before_batches(self, variables: dict[str, Any], count: int) -> None:
        """Copies the variables whose next steps will be too long."""
        self._starts = {}
        if not self._missed:
            return
        factors = {}
        batches = self.batches + np.arange(count)
        for part in self.parts:
            factors |= _factors(part, batches - self._missed, batches)
        for name, variable in variables.items():
            if (factor := factors.get(id(variable), 1.0)) < 1 - NEGLIGIBLE:
                self._starts[name] = jnp.copy(variable.value), factor

    def shorten(self, arrays: dict[str, Any]) -> dict[str, Any]:
        """Returns the arrays after steps of the right length."""
        shortened = arrays.copy()
        while self._starts:
            name, (start, factor) = self._starts.popitem()
            shortened[name] = _between(start, arrays[name], factor)
        return shortened


@jax.jit
def _between(start: jax.Array, end: jax.Array, share: float) -> jax.Array:
    return start + share * (end - start)


def _factors(optimizer: Any, own: np.ndarray, counted: np.ndarray) -> dict[int, float]:
    """Returns, by a variable's id, the right bias correction over the applied one."""
    kinds = importlib.import_module("keras").optimizers
    variables = optimizer._trainable_variables
    if isinstance(optimizer, kinds.Adam):
        beta_1, beta_2 = optimizer.beta_1, optimizer.beta_2
    elif isinstance(optimizer, kinds.Nadam):  # which corrects its momentum by itself
        beta_1, beta_2 = 0.0, optimizer.beta_2
    elif isinstance(optimizer, getattr(kinds, "Muon", ())):
        beta_1, beta_2 = optimizer.adam_beta_1, optimizer.adam_beta_2
        variables = filter(optimizer._should_use_adamw, variables)
    else:
        return {}

    def correction(batches: np.ndarray) -> float:
        updates = batches // (optimizer.gradient_accumulation_steps or 1) + 1
        return float(np.sum(np.sqrt(1 - beta_2**updates) / (1 - beta_1**updates)))

    return dict.fromkeys(map(id, variables), correction(own) / correction(counted))


def _new_variables(optimizer: Any) -> list[Any]:
    """Returns the variables that `build` creates, from a twin of an optimizer."""
    # `from_config` would fail for schedules and subclasses that have no `get_config`.
    twin = object.__new__(type(optimizer))
    vars(twin).update({k: x for k, x in vars(optimizer).items() if k != "_tracker"})
    importlib.import_module("keras").optimizers.Optimizer.__init__(
        twin,
        learning_rate=0.0,
        gradient_accumulation_steps=optimizer.gradient_accumulation_steps,
    )
    unbuilt = len(twin.variables)
    twin.build(optimizer._trainable_variables)
    return twin.variables[unbuilt:]
