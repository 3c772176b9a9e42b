"""The period with which `dj.send_less` reaches a ratio."""

import math
from collections.abc import Callable

import jax
import numpy as np
import optax

from decentral_jax._rules.turns import entry_bits


def all_reduce_bytes(params: optax.Params) -> float:
    """An all-reduce sends all entries twice: to be summed, and as their sum."""
    return 2 * sum(entry_bits(x) * np.size(x) for x in jax.tree.leaves(params)) / 8


def period_for(ratio: float, saving: float, num_steps: int | None) -> int:
    """Returns the shortest period, if an exchange sends `saving` times fewer bytes."""
    period = math.ceil(ratio / saving)
    if num_steps is not None and period > num_steps:
        largest = int(num_steps * saving)
        remedy = f"pass a ratio of at most {largest}, or " if largest else ""
        raise ValueError(
            f"ratio={ratio:g} needs {period} steps between two exchanges, more than "
            f"num_steps={num_steps}: {remedy}train longer."
        )
    return period


def too_short(
    ratio: float, num_steps: int | None, turns_for: Callable[[float], object]
) -> ValueError:
    """Returns the error for a streamed run. `turns_for` is None at too high a ratio."""
    lower = math.floor(0.9 * ratio)
    while lower >= 1 and turns_for(lower) is None:
        lower = math.floor(0.9 * lower)
    remedy = f"pass ratio={lower}, or train longer." if lower else "train longer."
    return ValueError(
        f"with ratio={ratio:g}, a run of num_steps={num_steps} ends before the "
        f"workers have exchanged the whole model: {remedy}"
    )
