"""The period with which `dj.send_less` reaches a ratio."""

import math


def period_for(ratio: float, saving: float, num_steps: int | None) -> int:
    """Returns the shortest period, if an exchange sends `saving` times fewer bytes."""
    period = math.ceil(ratio / saving)
    if num_steps is not None and period > num_steps:
        raise ValueError(
            f"ratio={ratio:g} needs {period} steps between two exchanges, more than "
            f"num_steps={num_steps}: pass a ratio of at most "
            f"{int(num_steps * saving)}, or train longer."
        )
    return period
