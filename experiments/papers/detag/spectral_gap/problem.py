"""A small non-convex problem whose workers hold different data.

Logistic regression tells the digits 0 to 4 from the digits 5 to 9, with the non-convex
penalty `PENALTY * sum(x^2 / (1 + x^2))`. The examples are sorted by digit before they
are divided, so the objective is the same for any number of workers that divides them.
"""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from experiments.data import images

PENALTY = 0.1
NUM_EXAMPLES = 1440
DIMENSION = 17  # 16 pixels and a constant


class Examples(NamedTuple):
    """Examples of the problem, with any leading axes."""

    features: jax.Array  # shape=(..., DIMENSION)
    signs: jax.Array  # shape=(...): -1 for the digits 0 to 4, and 1 for the others


@functools.cache
def load(num_workers: int) -> Examples:
    """Loads the digits at 4x4 pixels, with leading axes `[workers, examples]`."""
    digits = images.load_digits()
    pixels = digits.x_train.reshape(-1, 4, 2, 4, 2).mean((2, 4)).reshape(-1, 16)
    pixels = (pixels - pixels.mean(0)) / pixels.std(0)
    features = np.pad(pixels, ((0, 0), (0, 1)), constant_values=1)
    signs = np.where(digits.y_train < 5, -1, 1).astype(np.float32)
    parts = images.partition(digits.y_train, num_workers, shuffled=0)
    return Examples(jnp.asarray(features[parts]), jnp.asarray(signs[parts]))


def loss(params: jax.Array, examples: Examples) -> jax.Array:
    """Returns the mean logistic loss of the examples, plus the penalty."""
    margins = examples.signs * (examples.features @ params)
    penalty = jnp.sum(params**2 / (1 + params**2))
    return jax.nn.softplus(-margins).mean() + PENALTY * penalty
