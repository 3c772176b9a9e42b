"""32 workers with ordinary convolutions share the devices, and take turns on them."""

import numpy as np
import optax
from flax import nnx
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import decentral_jax as dj


def network(rngs):
    """Returns a classifier of images `[batch, 8, 8, 1]`."""
    return nnx.Sequential(
        nnx.Conv(1, 16, (3, 3), use_bias=False, rngs=rngs),
        nnx.BatchNorm(16, momentum=0.9, rngs=rngs),
        nnx.relu,
        nnx.Conv(16, 32, (3, 3), strides=2, rngs=rngs),
        nnx.relu,
        lambda x: x.reshape(len(x), -1),
        nnx.Dropout(0.1, rngs=rngs),
        nnx.Linear(4 * 4 * 32, 10, rngs=rngs),
    )


def loss_fn(model, batch):
    """Returns the mean cross-entropy."""
    images, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(model(images), labels).mean()


def train_step(model, optimizer, batch):
    """Takes one worker's step. Only the gradient runs in turns: it sends nothing."""
    loss, grads = dj.in_turns(nnx.compat.value_and_grad(loss_fn))(model, batch)
    optimizer.update(model, grads)
    return loss


def main() -> float:
    """Trains, and prints and returns the test accuracy."""
    workers = dj.Workers(32)
    images, labels = load_digits(return_X_y=True)
    data = np.float32(images.reshape(-1, 8, 8, 1) / 16), np.int32(labels)
    images, test_images, labels, test_labels = train_test_split(*data, random_state=0)

    model = network(nnx.Rngs(0))
    tx = dj.d_psgd(optax.adamw(5e-3), dj.topology.torus(4, 8))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    model, optimizer = workers.replicate((model, optimizer))
    step = workers.spmd(train_step)
    for batch in dj.data.Loader((images, labels), workers, batch_size=8, epochs=30):
        step(model, optimizer, batch)

    trained = workers.model(optimizer, model)
    trained.eval()
    accuracy = float(np.mean(trained(test_images).argmax(-1) == test_labels))
    print(f"test accuracy {accuracy:.3f}")
    return accuracy


if __name__ == "__main__":
    main()
