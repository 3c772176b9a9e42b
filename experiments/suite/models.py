"""The linen models of the suite. Each maps a batch to its mean loss."""

from collections.abc import Callable

import flax.linen as nn
import jax
import jax.numpy as jnp
import optax

from experiments.data import bert

cross_entropy = optax.softmax_cross_entropy_with_integer_labels


class Transformer(nn.Module):
    """A decoder whose embedding table also computes the logits."""

    vocabulary: int
    width: int = 64
    layers: int = 2

    @nn.compact
    def __call__(self, windows: jax.Array, train: bool) -> jax.Array:
        """Returns the nats per token of windows `[batch, length + 1]`."""
        tokens = windows[:, :-1]
        table = nn.Embed(self.vocabulary, self.width)
        positions = nn.Embed(tokens.shape[1], self.width).embedding
        x = table(tokens) + positions
        for _ in range(self.layers):
            attention = nn.MultiHeadAttention(self.width // 16, use_bias=False)
            x += attention(nn.RMSNorm()(x), mask=nn.make_causal_mask(tokens))
            hidden = nn.Dense(4 * self.width, use_bias=False)(nn.RMSNorm()(x))
            x += nn.Dense(self.width, use_bias=False)(nn.relu(hidden))
        return cross_entropy(table.attend(nn.RMSNorm()(x)), windows[:, 1:]).mean()


class Lstm(nn.Module):
    """One recurrent layer that predicts the next character."""

    vocabulary: int
    width: int = 64

    @nn.compact
    def __call__(self, windows: jax.Array, train: bool) -> jax.Array:
        """Returns the nats per character of windows `[batch, length + 1]`."""
        x = nn.Embed(self.vocabulary, self.width // 4)(windows[:, :-1])
        x = nn.RNN(nn.OptimizedLSTMCell(self.width))(x)
        return cross_entropy(nn.Dense(self.vocabulary)(x), windows[:, 1:]).mean()


class Vae(nn.Module):
    """A variational autoencoder with one hidden layer on each side."""

    width: int = 96

    @nn.compact
    def __call__(self, batch: tuple[jax.Array, jax.Array], train: bool) -> jax.Array:
        """Returns the negative ELBO of pixels, with noise `[batch, latents]`."""
        pixels, noise = batch
        hidden = nn.relu(nn.Dense(self.width)(pixels))
        mean, log_variance = jnp.split(nn.Dense(2 * noise.shape[1])(hidden), 2, axis=1)
        latents = mean + jnp.exp(log_variance / 2) * noise
        logits = nn.Dense(pixels.shape[1])(nn.relu(nn.Dense(self.width)(latents)))
        reconstruction = optax.sigmoid_binary_cross_entropy(logits, pixels).sum(1)
        divergence = (mean**2 + jnp.exp(log_variance) - log_variance - 1).sum(1) / 2
        return (reconstruction + divergence).mean()


class ResNet(nn.Module):
    """Two residual blocks. Each worker has its own batch statistics."""

    widths: tuple[int, ...] = (16, 32)
    has_group_norm: bool = False  # in place of batch normalization

    @nn.compact
    def __call__(self, batch: tuple[jax.Array, jax.Array], train: bool) -> jax.Array:
        """Returns the cross-entropy of images `[batch, 32, 32, 3]` in ten classes."""

        def convolve(x: jax.Array, width: int, size: int, stride: int) -> jax.Array:
            x = nn.Conv(width, (size, size), stride, use_bias=False)(x)
            if self.has_group_norm:
                return nn.GroupNorm(num_groups=4)(x)
            return nn.BatchNorm(use_running_average=not train, momentum=0.9)(x)

        images, labels = batch
        x = nn.relu(convolve(images, self.widths[0], 4, 4))
        for width in self.widths:
            stride = width // x.shape[-1]
            branch = convolve(nn.relu(convolve(x, width, 3, stride)), width, 3, 1)
            x = nn.relu(branch + (x if stride == 1 else convolve(x, width, 1, stride)))
        return cross_entropy(nn.Dense(10)(x.mean((1, 2))), labels).mean()


class Classifier(nn.Module):
    """A perceptron with two hidden layers."""

    width: int = 64

    @nn.compact
    def __call__(self, batch: tuple[jax.Array, jax.Array], train: bool) -> jax.Array:
        """Returns the cross-entropy of pixels `[batch, pixels]` in ten classes."""
        x, labels = batch
        for _ in range(2):
            x = nn.relu(nn.Dense(self.width)(x))
        return cross_entropy(nn.Dense(10)(x), labels).mean()


class FineTuned(nn.Module):
    """A pretrained BERT, of which all weights are trained, with a new last layer."""

    pretrained: Callable[[], bert.Bert]  # a function, because a module must be hashable
    classes: int

    @nn.compact
    def __call__(self, batch: tuple[jax.Array, jax.Array], train: bool) -> jax.Array:
        """Returns the cross-entropy of windows of tokens `[batch, length]`."""
        tokens, labels = batch
        start = self.pretrained()
        model = start._replace(
            embeddings=self.param("embeddings", lambda _: start.embeddings),
            layers=self.param("layers", lambda _: start.layers),
        )
        lengths = jnp.full(len(tokens), tokens.shape[1])
        states = bert.hidden_states(model, tokens, jnp.zeros_like(tokens), lengths)
        head = nn.Dense(self.classes, kernel_init=nn.initializers.normal(0.02))
        return cross_entropy(head(states.mean(1)), labels).mean()
