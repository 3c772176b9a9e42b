"""What every program of the race trains. It imports neither JAX nor PyTorch."""

from typing import Any, NamedTuple

MACHINES = 8
STEP_SECONDS = 0.1  # to which every step is padded
# A heat counts if its loss is this near the target.
TOLERANCE = 0.02
TUNING_SEED = 100  # which the race does not use

# The sequences of one machine's step.
BATCH = 4
CONTEXT = 32
MOST_STEPS = 8000  # for which each machine has text of its own

# AdamW, with clipped gradients.
B2 = 0.99
WEIGHT_DECAY = 0.1
LARGEST_NORM = 1.0
WARMUP = 0.05  # share of the steps, after which the rate falls linearly to 0


class Task(NamedTuple):
    """A transformer that learns the characters of the dictionary."""

    width: int
    layers: int
    heads: int
    target: float  # test loss
    fall_per_doubling: float  # of the loss at the target, if the steps double

    def is_near(self, loss: float) -> bool:
        """Returns whether a heat with this loss counts."""
        return abs(loss - self.target) <= TOLERANCE

    def length_factor(self, loss: float) -> float:
        """Returns how many times as long a schedule must be to end at the target."""
        return 2 ** ((loss - self.target) / self.fall_per_doubling)


# 108,000 parameters. The fall is 0.09 for one machine, and up to 0.19 for others.
TASK = Task(width=64, layers=2, heads=4, target=1.69, fall_per_doubling=0.13)


def rate_share(step: int, steps: int) -> float:
    """Returns the learning rate of a step, as a share of its peak."""
    rising = (step + 1) / steps / WARMUP
    falling = (1 - step / steps) / (1 - WARMUP)
    return max(min(rising, falling), 0.0)


def outer_rate_share(steps_done: int, settings: dict[str, Any]) -> float:
    """Returns that of an outer Muon: the inner one, amid the steps that it applies."""
    middle = steps_done - settings["delay"] - settings["period"] // 2
    return rate_share(max(middle, 0), settings["steps"])
