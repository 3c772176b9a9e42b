"""Published experiments on MNIST: how we describe one, and the authors' networks."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np

from experiments.catalog import Entry
from experiments.training.convolution import PooledConv
from experiments.training.models import Conv, max_pool


class Study(NamedTuple):
    """Experiments of one paper, with a common model."""

    title: str
    model: nn.Module
    batch_size: int
    rate: float
    evaluations: int
    period: int  # iterations between evaluations
    # For each name: the algorithm, the parts of the data, and the published accuracy.
    runs: dict[str, tuple[Entry, np.ndarray, str]]
    best: bool = False  # whether the authors report the best evaluation, not the last


# What PyTorch initializes kernels with, uniform in ± fan_in ** -0.5.
_INIT = nn.initializers.variance_scaling(1 / 3, "fan_in", "uniform")


def _standardized(x: jax.Array) -> jax.Array:
    """Gives the images of MNIST mean 0 and variance 1."""
    return (x - 0.1307) / 0.3081


class DropoutCNN(nn.Module):
    """The network of PyTorch's MNIST example, with which EquiTopo is measured."""

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, 28, 28, 1]` to logits `[batch, 10]`."""
        x = _standardized(x)
        x = Conv(10, (5, 5), padding="VALID", kernel_init=_INIT)(x)
        x = nn.relu(max_pool(x))
        x = Conv(20, (5, 5), padding="VALID", kernel_init=_INIT)(x)
        # Leave out whole channels.
        x = nn.Dropout(0.5, broadcast_dims=(1, 2), deterministic=not train)(x)
        x = nn.relu(max_pool(x)).reshape(len(x), -1)
        x = nn.relu(nn.Dense(50, kernel_init=_INIT)(x))
        x = nn.Dropout(0.5, deterministic=not train)(x)
        return nn.Dense(10, kernel_init=_INIT)(x)


class NarrowLeNet(nn.Module):
    """LeNet-5 with ReLU and max pooling, without padding."""

    standardized: bool = False  # whether to give the images mean 0 and variance 1

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, 28, 28, 1]` to logits `[batch, 10]`."""
        x = _standardized(x) if self.standardized else x
        batch, x = len(x), x.swapaxes(0, 3)
        for i, width in enumerate((6, 16)):
            # The name determines the initial values.
            x = nn.relu(PooledConv(width, 5, _INIT, name=f"Conv_{i}")(x))
        x = x.swapaxes(0, 3).reshape(batch, -1)
        for width in (120, 84):
            x = nn.relu(nn.Dense(width, kernel_init=_INIT)(x))
        return nn.Dense(10, kernel_init=_INIT)(x)


class RandomBiasLeNet(NarrowLeNet):
    """`NarrowLeNet` with PyTorch's initial biases instead of zeros."""

    @nn.nowrap
    def init(self, rngs: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Returns the initial variables, given one PRNG key and an example."""
        params = super().init(rngs, *args, **kwargs)["params"]
        keys = iter(jax.random.split(rngs, len(params)))

        def uniform(shape):
            return jax.random.uniform(next(keys), shape, jnp.float32, minval=-1)

        return {"params": with_random_biases(params, uniform)}


def with_random_biases(
    params: Any, uniform: Callable[[tuple[int, ...]], jax.Array | np.ndarray]
) -> Any:
    """Draws the bias of each layer as PyTorch does, uniform in ± fan_in ** -0.5.

    Args:
      params: A kernel and a bias for each layer.
      uniform: Function from a shape to new random numbers, uniform in ± 1.
    """
    layers = {}
    for name, layer in params.items():
        fan_in = layer["kernel"].size // layer["bias"].size
        bias = uniform(layer["bias"].shape) / math.sqrt(fan_in)
        layers[name] = layer | {"bias": jnp.asarray(bias, jnp.float32)}
    return layers


class BatchNormCNN(nn.Module):
    """BEER's network, which normalizes by statistics of the batch, also in tests."""

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, 28, 28, 1]` to logits `[batch, 10]`."""
        x = _standardized(x)
        for layer, width in enumerate((16, 32)):
            x = Conv(width, (5, 5), kernel_init=_INIT)(x)
            mean, mean_square = x.mean((0, 1, 2)), jnp.square(x).mean((0, 1, 2))
            x = (x - mean) * jax.lax.rsqrt(mean_square - mean**2 + 1e-5)
            ones, zeros = nn.initializers.ones, nn.initializers.zeros
            x = x * self.param(f"scale_{layer}", ones, width, jnp.float32)
            x = x + self.param(f"bias_{layer}", zeros, width, jnp.float32)
            x = nn.relu(max_pool(x))
        return nn.Dense(10, kernel_init=_INIT)(x.reshape(len(x), -1))
