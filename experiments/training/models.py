"""Flax models for the experiments, efficient for many workers on one CPU.

Convolutions are matrix products, and pooling is a reshape.

Every model except `Forecaster` and the language models maps images `[batch, ...]` to
logits `[batch, num_classes]`. Call a model as `model.apply(variables, x, train=...)`;
only batch normalization uses `train`. Parameters are float32. All other values have the
dtype of `x`, which must be floating-point, except that language models take integer
tokens and compute in float32.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import flax.linen as nn
import jax
import jax.numpy as jnp

from experiments.errors import UsageError
from experiments.training.convolution import Conv, check_floating


def max_pool(x: jax.Array, window: int = 2) -> jax.Array:
    """Computes the maximum of each `window` x `window` block, by a reshape.

    Equal to `flax.linen.max_pool` with stride `window`. Rows and columns that do not
    fill a block are dropped. If several values are the maximum, they share the
    gradient.

    Args:
      x: Images `[..., height, width, channels]`.
      window: Side of a block, in pixels.

    Returns:
      Images `[..., height // window, width // window, channels]`.
    """
    *batch, height, width, channels = x.shape
    h, w = height // window, width // window
    x = x[..., : h * window, : w * window, :]
    return x.reshape(*batch, h, window, w, window, channels).max((-4, -2))


class LogisticRegression(nn.Module):
    """One linear layer on the flattened image, initialized to zero (convex problem)."""

    num_classes: int

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, ...]` to logits `[batch, num_classes]`."""
        check_floating(x)
        x = x.reshape(x.shape[0], -1)
        zeros = nn.initializers.zeros
        return nn.Dense(self.num_classes, dtype=x.dtype, kernel_init=zeros)(x)


class MLP(nn.Module):
    """Linear layers with a ReLU after each layer except the last.

    Attributes:
      features: Widths of the hidden layers.
      num_classes: Number of logits.
    """

    features: tuple[int, ...]
    num_classes: int

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, ...]` to logits `[batch, num_classes]`."""
        check_floating(x)
        x = x.reshape(x.shape[0], -1)
        for width in self.features:
            x = nn.relu(nn.Dense(width, dtype=x.dtype)(x))
        return nn.Dense(self.num_classes, dtype=x.dtype)(x)


class BinaryLogistic(nn.Module):
    """Logistic regression with one logit; the logit of the other class is 0.

    A gradient step changes the difference of the logits half as much as a step of
    `LogisticRegression`, in which both classes have weights.
    """

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, ...]` to logits `[batch, 2]`."""
        logit = LogisticRegression(1)(x)
        return jnp.concatenate([jnp.zeros_like(logit), logit], axis=-1)


class CNN(nn.Module):
    """Two convolutions with pooling, then two linear layers.

    Attributes:
      num_classes: Number of logits.
      channels: Numbers of output channels of the two convolutions.
      kernel: Height and width of their kernels, in pixels.
      hidden: Width of the first linear layer.
      padding: "SAME" or "VALID".
    """

    num_classes: int
    channels: tuple[int, int] = (16, 32)
    kernel: int = 3
    hidden: int = 64
    padding: str = "SAME"

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, height, width, channels]` to `[batch, num_classes]`."""
        for width in self.channels:
            conv = Conv(width, (self.kernel, self.kernel), padding=self.padding)
            x = nn.relu(max_pool(conv(x)))
        x = x.reshape(x.shape[0], -1)
        x = nn.relu(nn.Dense(self.hidden, dtype=x.dtype)(x))
        return nn.Dense(self.num_classes, dtype=x.dtype)(x)


def emnist_cnn(num_classes: int) -> CNN:
    """The network of Castiglia et al. (2021) for 28x28 images."""
    return CNN(num_classes, (10, 20), kernel=5, hidden=100, padding="VALID")


class PatchCNN(nn.Module):
    """Three convolutions, the first on patches of 4x4 pixels, then a linear layer.

    Attributes:
      num_classes: Number of logits.
      batch_norm: Whether each convolution is followed by batch normalization.
    """

    num_classes: int
    batch_norm: bool = True

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, height, width, channels]` to `[batch, num_classes]`."""
        for width, size, stride in ((16, 4, 4), (32, 2, 1), (32, 2, 1)):
            kernel, strides = (size, size), (stride, stride)
            x = Conv(width, kernel, strides, "VALID", use_bias=not self.batch_norm)(x)
            if self.batch_norm:
                x = nn.BatchNorm(use_running_average=not train, momentum=0.9)(x)
            x = nn.relu(x)
        return nn.Dense(self.num_classes)(x.reshape(x.shape[0], -1))


class LeNet(nn.Module):
    """LeNet-5 with ReLU, max pooling, and padding, so that 8x8 images are possible."""

    num_classes: int

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, height, width, channels]` to `[batch, num_classes]`."""
        for width in (6, 16):
            x = nn.relu(max_pool(Conv(width, (5, 5))(x)))
        return MLP((120, 84), self.num_classes)(x)


class ResNet20(nn.Module):
    """The 20-layer residual network for 32x32 images of He et al. (2016).

    The network has three stages of three blocks. If the shape changes, the shortcut is
    a strided 1x1 convolution with normalization (option B). At most 8 groups of
    channels are normalized, in float32. With width 16 and ten classes, the network has
    272,474 parameters.

    Attributes:
      num_classes: Number of logits.
      width: Number of channels of the first stage. The second and third stage have two
        and four times as many.
    """

    num_classes: int
    width: int = 16

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, height, width, channels]` to `[batch, num_classes]`."""

        def conv(x: jax.Array, width: int, size: int, stride: int) -> jax.Array:
            layer = Conv(width, (size, size), (stride, stride), use_bias=False)
            x = layer(x)
            # Flax combines float32 parameters with x, which strict promotion forbids.
            norm = nn.GroupNorm(num_groups=math.gcd(8, x.shape[-1]))
            return norm(x.astype(jnp.float32)).astype(x.dtype)

        x = nn.relu(conv(x, self.width, size=3, stride=1))
        for stage, width in enumerate((self.width, 2 * self.width, 4 * self.width)):
            for block in range(3):
                stride = 2 if stage > 0 and block == 0 else 1
                y = nn.relu(conv(x, width, size=3, stride=stride))
                y = conv(y, width, size=3, stride=1)
                shortcut = x if stride == 1 else conv(x, width, size=1, stride=stride)
                x = nn.relu(y + shortcut)
        return nn.Dense(self.num_classes, dtype=x.dtype)(x.mean((1, 2)))


class Forecaster(nn.Module):
    """MLP with two hidden layers that forecasts 6 values of a series from 20 values."""

    @nn.compact
    def __call__(self, x: jax.Array, train: bool = False) -> jax.Array:
        """Maps `[batch, 20]` to `[batch, 6]`."""
        return MLP((64, 64), 6)(x)


class LSTMLanguageModel(nn.Module):
    """Stacked LSTM layers with one embedding for input and output tokens.

    Attributes:
      vocabulary: Number of different tokens.
      width: Dimension of the embedding and of the states of the LSTM layers.
      layers: Number of LSTM layers.
    """

    vocabulary: int
    width: int = 32
    layers: int = 2

    @nn.compact
    def __call__(self, tokens: jax.Array, train: bool = False) -> jax.Array:
        """Maps integers `[..., length]` to logits `[..., length, vocabulary]`.

        The logits at each position predict the next token. The initial states are zero.
        """
        embed = nn.Embed(self.vocabulary, self.width)
        cells = [nn.OptimizedLSTMCell(self.width) for _ in range(self.layers)]
        # Unrolled by 7 tokens, a step takes half as long on a CPU.
        stack = nn.Sequential([nn.RNN(cell, unroll=7) for cell in cells])
        return embed.attend(stack(embed(tokens)))


class Transformer(nn.Module):
    """A decoder with pre-normalization and one embedding for input and output tokens.

    Attributes:
      vocabulary: Number of different tokens.
      width: Dimension of the embedding; the hidden layers are four times as wide.
      layers: Number of layers.
      heads: Number of attention heads, a divisor of the width.
      mixed_precision: Whether to multiply matrices in bfloat16, and on GPUs to attend
        with cuDNN. The parameters, the residual stream, and the logits stay float32.
    """

    vocabulary: int
    width: int = 64
    layers: int = 2
    heads: int = 4
    mixed_precision: bool = False

    @nn.compact
    def __call__(self, tokens: jax.Array, train: bool = False) -> jax.Array:
        """Maps integers `[..., length]` to logits `[..., length, vocabulary]`.

        The logits at each position predict the next token.
        """
        embed = nn.Embed(self.vocabulary, self.width)
        shape = tokens.shape[-1], self.width
        normal = nn.initializers.normal(0.02)
        x = embed(tokens) + self.param("positions", normal, shape, jnp.float32)
        dtype = jnp.bfloat16 if self.mixed_precision else None
        dense = functools.partial(nn.Dense, dtype=dtype)
        has_cudnn = self.mixed_precision and jax.default_backend() == "gpu"
        attend = functools.partial(
            jax.nn.dot_product_attention,
            is_causal=True,
            implementation="cudnn" if has_cudnn else None,
        )
        for _ in range(self.layers):
            split = dense(3 * self.width, use_bias=False)(nn.LayerNorm()(x))
            heads = split.reshape(*x.shape[:-1], 3, self.heads, -1)
            found = attend(*jnp.moveaxis(heads, -3, 0)).reshape(x.shape)
            x = x + dense(self.width, use_bias=False)(found).astype(x.dtype)
            hidden = nn.gelu(dense(4 * self.width)(nn.LayerNorm()(x)))
            x = x + dense(self.width)(hidden).astype(x.dtype)
        if not self.mixed_precision:
            return embed.attend(nn.LayerNorm()(x))
        table = embed.embedding.astype(dtype)
        features = nn.LayerNorm(dtype=dtype)(x)
        return jnp.matmul(features, table.T, preferred_element_type=x.dtype)


def windows(x: jax.Array, size: int) -> list[jax.Array]:
    """Returns `x[batch, length, width]`, delayed by `size - 1` to 0 positions."""
    padded = jnp.pad(x, ((0, 0), (size - 1, 0), (0, 0)))
    return [padded[:, k : k + x.shape[1]] for k in range(size)]


class WindowMLP(nn.Module):
    """Predicts each token from the embeddings of the last few, with two dense layers.

    Attributes:
      vocabulary: Number of different tokens.
      window: Number of tokens that a prediction reads.
      width: Dimension of the embedding.
      hidden: Width of the hidden layer.
    """

    vocabulary: int
    window: int = 6
    width: int = 16
    hidden: int = 160

    @nn.compact
    def __call__(self, tokens: jax.Array, train: bool = False) -> jax.Array:
        """Maps integers `[batch, length]` to logits `[batch, length, vocabulary]`."""
        shifted = windows(nn.Embed(self.vocabulary, self.width)(tokens), self.window)
        hidden = nn.relu(nn.Dense(self.hidden)(jnp.concatenate(shifted, -1)))
        return nn.Dense(self.vocabulary)(hidden)


class CausalCNN(nn.Module):
    """Predicts each token with residual layers of gated, dilated convolutions.

    Attributes:
      vocabulary: Number of different tokens.
      width: Dimension of the embedding.
      dilations: One for each layer, whose kernel reads three positions.
    """

    vocabulary: int
    width: int = 32
    dilations: tuple[int, ...] = (1, 2)

    @nn.compact
    def __call__(self, tokens: jax.Array, train: bool = False) -> jax.Array:
        """Maps integers `[batch, length]` to logits `[batch, length, vocabulary]`."""
        x = nn.Embed(self.vocabulary, self.width)(tokens)
        shape, initializer = (
            (3, self.width, 2 * self.width),
            nn.initializers.lecun_normal(),
        )
        for dilation in self.dilations:
            kernel = self.param(f"kernel_{dilation}", initializer, shape, jnp.float32)
            padded = jnp.pad(nn.LayerNorm()(x), ((0, 0), (2 * dilation, 0), (0, 0)))
            taps = [padded[:, k * dilation :][:, : x.shape[1]] for k in range(3)]
            x = x + nn.glu(jnp.concatenate(taps, -1) @ kernel.reshape(-1, shape[-1]))
        return nn.Dense(self.vocabulary)(nn.LayerNorm()(x))


class Recurrent(nn.Module):
    """Predicts each token with one layer of gated recurrent units.

    Attributes:
      vocabulary: Number of different tokens.
      width: Dimension of the embedding; the state is twice as wide.
    """

    vocabulary: int
    width: int = 32

    @nn.compact
    def __call__(self, tokens: jax.Array, train: bool = False) -> jax.Array:
        """Maps integers `[batch, length]` to logits `[batch, length, vocabulary]`."""
        x = nn.Embed(self.vocabulary, self.width)(tokens)
        states: Any = nn.RNN(nn.GRUCell(2 * self.width))(x)
        return nn.Dense(self.vocabulary)(states)


MODELS: dict[str, Callable[[int], nn.Module]] = {
    "logistic": LogisticRegression,
    "small_mlp": lambda num_classes: MLP((32,), num_classes),
    "mlp": lambda num_classes: MLP((128,), num_classes),
    "small_cnn": CNN,
    "emnist_cnn": emnist_cnn,
    "lenet": LeNet,
    "resnet20": ResNet20,
}

# The models that train faster on a CPU if the workers take turns.
CONVOLUTIONAL = ("small_cnn", "emnist_cnn", "lenet", "resnet20")


def get_model(name: str, num_classes: int) -> nn.Module:
    """Builds a model with its default sizes.

    Args:
      name: A key of `MODELS`.
      num_classes: Number of logits, at least 2.

    Returns:
      The module, without parameters.

    Raises:
      UsageError: If the name is unknown, or `num_classes` is less than 2.
    """
    if name not in MODELS:
        raise UsageError(f"name={name!r} is unknown: pass one of {tuple(MODELS)}.")
    if num_classes < 2:
        raise UsageError(f"num_classes={num_classes!r}: pass at least 2.")
    return MODELS[name](num_classes)
