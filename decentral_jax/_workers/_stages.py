"""Ahead-of-time compilation of functions that change their arguments in place."""

from collections.abc import Callable
from typing import Any

from decentral_jax._processes._interrupts import uninterrupted


class InPlaceStage:
    """A traced, lowered, or compiled program of JAX, whose calls write their changes.

    `run` takes the program, and the arguments of the call.
    """

    def __init__(self, stage: Any, run: Callable[[Any, Any, Any], Any]):
        self._stage = stage
        self._run = run

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stage, name)

    def lower(self, *args: Any, **kwargs: Any) -> "InPlaceStage":
        return InPlaceStage(self._stage.lower(*args, **kwargs), self._run)

    def compile(self, *args: Any, **kwargs: Any) -> "InPlaceStage":
        return InPlaceStage(self._stage.compile(*args, **kwargs), self._run)

    @uninterrupted
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._run(self._stage, args, kwargs)
