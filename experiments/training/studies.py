"""Published experiments on MNIST: how we describe one, and the authors' networks."""

from typing import NamedTuple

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
