"""Rounds of federated averaging that skip local steps once a client's loss is tiny.

A client with a single label fits it within a few dozen steps. The hundreds of steps
that remain in its round have almost no gradient: the momentum runs out, and the weights
decay. That is a linear map, which is applied here at once.
"""

from typing import NamedTuple, cast

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

# Fills the places of a batch that hold no example.
NO_EXAMPLE = -1


class LocalSGD(NamedTuple):
    """The clients' optimizer: SGD with momentum and weight decay, as in PyTorch."""

    rate: float
    momentum: float
    weight_decay: float
    # After a batch with a loss below this, the gradients of the round count as zero.
    negligible_loss: float

    def powers(self, steps: int) -> np.ndarray:
        """Returns what 0 to `steps` steps without a gradient do, `[steps + 1, 2, 2]`.

        Each matrix maps a parameter and its velocity to their later values.
        """
        step = np.array(
            [
                [1 - self.rate * self.weight_decay, -self.rate * self.momentum],
                [self.weight_decay, self.momentum],
            ]
        )
        return np.stack([np.linalg.matrix_power(step, k) for k in range(steps + 1)])


class Client(NamedTuple):
    """A client's model and optimizer state during a round."""

    params: optax.Params
    velocity: optax.Params
    gradients: jax.Array  # shape=(), dtype=int32: computed so far in this round
    loss: jax.Array  # shape=(), dtype=float32: of the latest batch


def train_round(
    model: nn.Module,
    optimizer: LocalSGD,
    params: optax.Params,
    velocities: optax.Params,
    batches: jax.Array,
    weights: jax.Array,
    data: tuple[jax.Array, jax.Array],
) -> tuple[optax.Params, optax.Params, jax.Array]:
    """Trains each client from the common model, and averages their models.

    Args:
      model: The classifier.
      optimizer: The clients' optimizer.
      params: The common model.
      velocities: The clients' momentum buffers, stacked along a leading axis.
      batches: Indices of examples, `[clients, steps, batch]`. `NO_EXAMPLE` fills short
        batches, and the last steps of clients that take fewer.
      weights: Weight of each client in the average, `[clients]`.
      data: All training images and their labels.

    Returns:
      The new common model, the new velocities, and the number of gradients that each
      client computed.
    """
    images, labels = data
    powers = jnp.asarray(optimizer.powers(batches.shape[1]), jnp.float32)

    def loss_fn(params, batch):
        logits = cast(jax.Array, model.apply({"params": params}, images[batch]))
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels[batch])
        return losses.mean(where=batch != NO_EXAMPLE)

    def train_client(velocity, batches):
        steps = jnp.sum(batches[:, 0] != NO_EXAMPLE)

        def needs_gradient(client):
            fitted = client.loss < optimizer.negligible_loss
            return (client.gradients < steps) & ~fitted

        def step(client):
            batch = batches[client.gradients]
            loss, grads = jax.value_and_grad(loss_fn)(client.params, batch)
            grads = optax.tree.add_scale(grads, optimizer.weight_decay, client.params)
            velocity = optax.tree.add_scale(grads, optimizer.momentum, client.velocity)
            params = optax.tree.add_scale(client.params, -optimizer.rate, velocity)
            return Client(params, velocity, client.gradients + 1, loss)

        start = Client(params, velocity, jnp.int32(0), jnp.float32(jnp.inf))
        client = lax.while_loop(needs_gradient, step, start)

        # Take all remaining steps at once.
        def combine(row):
            return jax.tree.map(
                lambda x, v: row[0] * x + row[1] * v, client.params, client.velocity
            )

        matrix = powers[steps - client.gradients]
        return client._replace(params=combine(matrix[0]), velocity=combine(matrix[1]))

    clients = lax.map(lambda inputs: train_client(*inputs), (velocities, batches))
    average = jax.tree.map(lambda x: jnp.average(x, 0, weights), clients.params)
    return average, clients.velocity, clients.gradients
