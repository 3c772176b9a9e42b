"""The optimizers of the suite, as a program for an all-reduce has them."""

from collections.abc import Callable
from typing import Any

import optax

Optimizer = optax.GradientTransformation

MOMENTUM = 0.9  # of SGD
SGD_DECAY = 5e-4
ADAMW_DECAY = 1e-4  # the default of optax


def sgd(schedule: optax.Schedule, momentum: float = MOMENTUM) -> Optimizer:
    """SGD with Nesterov's momentum, and a weight decay in the gradient."""
    return optax.chain(
        optax.add_decayed_weights(SGD_DECAY),
        optax.sgd(schedule, momentum, nesterov=True),
    )


def _muon(schedule: optax.Schedule, weight_decay: float, **_: Any) -> Optimizer:
    # Its steps have the size of those of AdamW, which trains the other leaves.
    return optax.contrib.muon(schedule, weight_decay=weight_decay, consistent_rms=0.2)


def _lion(schedule: optax.Schedule, weight_decay: float, **_: Any) -> Optimizer:
    # Its authors advise a lower rate than AdamW's, and a decay that makes up for it.
    return optax.lion(schedule, weight_decay=5 * weight_decay)


def _adafactor(schedule: optax.Schedule, **_: Any) -> Optimizer:
    # By default, it would factor none of these small matrices.
    return optax.adafactor(schedule, min_dim_size_to_factor=32)


# From a schedule, and a task's arguments of AdamW.
OPTIMIZERS: dict[str, Callable[..., Optimizer]] = {
    "AdamW": optax.adamw,
    "SGD": lambda schedule, **_: sgd(schedule),
    "Muon": _muon,
    "Lion": _lion,
    "AdaBelief": lambda schedule, **_: optax.adabelief(schedule),
    "Adafactor": _adafactor,
}
