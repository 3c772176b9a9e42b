"""Moves Ctrl-C out of the steps of a single process.

Within a step, a `KeyboardInterrupt` would lose the results after the arguments have
been donated. Right after one, the program has not yet recorded the step's number. So
Ctrl-C waits for the start of the next step, but at most `SECONDS` after the last one.
In a job of several processes, `_watch` has its own handler, which does the same.
"""

import atexit
import contextlib
import ctypes
import functools
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import ParamSpec, TypeVar

from decentral_jax._core.jax_private import inside_jit

P = ParamSpec("P")
R = TypeVar("R")

# Seconds that a program has after a step to store its results and its number.
SECONDS = 1.0


class _Interrupts:
    """What the main thread is doing, and the Ctrl-C that waits for it."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.main_thread = threading.main_thread().ident or 0
        self.is_in_step = False
        self.safe_from = -math.inf  # time, if no further step begins
        self.is_pending = False
        self.is_reminder = False  # whether the next signal comes from `_remind`


_state = _Interrupts()
# A forked child, such as a data loader's worker, is not in its parent's step.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_state.reset)


def uninterrupted(step: Callable[P, R]) -> Callable[P, R]:
    """Returns a function that raises `KeyboardInterrupt` only before it calls `step`.

    A second Ctrl-C does not wait. A program's own handler of SIGINT stays as it is.
    """

    @functools.wraps(step)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        # Python interrupts only the main thread.
        if _state.is_in_step or threading.get_ident() != _state.main_thread:
            return step(*args, **kwargs)
        if _state.is_pending:
            _state.is_pending = False
            raise KeyboardInterrupt
        # A notebook sets Python's handler anew for each cell.
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, _on_sigint)
        try:
            _state.is_in_step = True
            return step(*args, **kwargs)
        finally:
            _state.safe_from = time.monotonic() + SECONDS
            _state.is_in_step = False

    return call


def _on_sigint(number: int, frame: FrameType | None) -> None:
    is_reminder, _state.is_reminder = _state.is_reminder, False
    if is_reminder and not _state.is_pending:
        return  # A step has raised it in the meantime.
    is_second = _state.is_pending and not is_reminder
    # Tracing runs the user's code, for any length of time, and has donated nothing.
    is_safe = inside_jit() if _state.is_in_step else _has_waited()
    # A handler of the program may call this one, in the belief that it is Python's.
    if is_second or is_safe or not _is_installed():
        _state.is_pending = False
        raise KeyboardInterrupt
    if not _state.is_pending:
        _state.is_pending = True
        threading.Thread(target=_remind, name="Ctrl-C", daemon=True).start()


def _has_waited() -> bool:
    return time.monotonic() >= _state.safe_from


def _is_installed() -> bool:
    return signal.getsignal(signal.SIGINT) is _on_sigint


def _remind() -> None:
    """Repeats the signal until it has been raised, for there may be no further step."""
    while True:
        time.sleep(SECONDS / 10)
        # After the program's end, Python waits for saves, which must not be cut short.
        if not (_state.is_pending and threading.main_thread().is_alive()):
            return
        if _is_installed():
            _state.is_reminder = True
        else:
            _state.is_pending = False  # It is now up to the new handler.
        if hasattr(signal, "pthread_kill"):
            signal.pthread_kill(_state.main_thread, signal.SIGINT)
        else:
            signal.raise_signal(signal.SIGINT)


def exit_as_interrupted() -> None:
    """Lets an ending process die of SIGINT, as after an uncaught `KeyboardInterrupt`.

    A shell then stops its script. The C library sends the signal after Python has
    finished, so that saves end, and files are flushed.
    """
    print("KeyboardInterrupt", file=sys.stderr)
    with contextlib.suppress(AttributeError, OSError, TypeError):  # on Windows
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["raise"], ctypes.c_void_p(signal.SIGINT), None)


@atexit.register
def _at_exit() -> None:
    if _state.is_pending:
        exit_as_interrupted()
