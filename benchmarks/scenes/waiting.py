"""A wait that stands for the computation of a large model's gradient."""

import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np


def after_wait(seconds: Callable[..., float], params: Any, *arguments: Any) -> Any:
    """Returns the parameters, once `seconds(*arguments)` have passed in each step."""

    def wait(_: np.ndarray, *arguments: Any) -> np.float32:
        time.sleep(seconds(*arguments))
        return np.float32(1)

    entry = jax.tree.leaves(params)[0].ravel()[0]
    like = jax.ShapeDtypeStruct((), entry.dtype)
    one = jax.pure_callback(wait, like, entry, *arguments, vmap_method="sequential")
    return jax.tree.map(lambda x: one * x, params)
