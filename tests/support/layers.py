"""Flax layers that are cheap to initialize."""

import jax.numpy as jnp
import numpy as np
from flax import nnx


def numpy_normal(key, shape, dtype):
    """An initializer. Those of Flax compile for 150 ms for each new shape."""
    del key
    kernel = np.random.default_rng(0).normal(scale=shape[0] ** -0.5, size=shape)
    return jnp.asarray(kernel.astype(dtype))


def linear_layer(inputs, outputs, **options):
    """Returns an `nnx.Linear` whose random kernel depends only on its shape."""
    rngs = nnx.Rngs(0)
    return nnx.Linear(inputs, outputs, kernel_init=numpy_normal, rngs=rngs, **options)
