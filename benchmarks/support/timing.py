"""Side-by-side timing: variants take turns, so that drift affects all of them alike.

Report medians and ratios of pairs, never a single absolute time.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np


def in_turn(
    variants: Mapping[str, Callable[[], Any]],
    repeats: int,
    calls: int = 1,
    clock: Callable[[], float] = time.perf_counter,
) -> dict[str, np.ndarray]:
    """Times functions in the order A B C A B C ..., after one warm-up call of each.

    Args:
      variants: Functions without arguments that return JAX arrays to wait for.
      repeats: Number of rounds.
      calls: Number of calls per variant per round, timed together.
      clock: Returns seconds.

    Returns:
      A dictionary from variants to milliseconds per call, shape `[repeats]`.
    """
    for run in variants.values():
        jax.block_until_ready(run())
    times: dict[str, list[float]] = {name: [] for name in variants}
    for _ in range(repeats):
        for name, run in variants.items():
            start = clock()
            for _ in range(calls):
                result = run()
            jax.block_until_ready(result)
            times[name].append(1e3 * (clock() - start) / calls)
    return {name: np.array(values) for name, values in times.items()}


def stepper(step: Callable[..., Any], state: Any, *arguments: Any) -> Callable[[], Any]:
    """Returns a function that replaces `state` by `step(state, *arguments)`.

    That function returns the new state. The step may donate the old one.
    """

    def advance() -> Any:
        nonlocal state
        state = step(state, *arguments)
        return state

    return advance
