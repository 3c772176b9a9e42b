"""What microbatches, and a decaying learning rate, leave of D-GraB's gain.

Four workers with 16 images per step train a network with 32 hidden units, for 16 epochs
on 7,680 images of MNIST at 14 by 14 pixels. SGD has the momentum 0.9, and the best of
six learning rates. The objective includes its L2 penalty.

Needs MNIST, and a few CPU minutes.
"""

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from flax import linen as nn

import decentral_jax as dj
from experiments import report
from experiments.data import images
from experiments.quality.training import loss_of
from experiments.support import command
from experiments.support.tables import print_table
from experiments.support.training import apply_gradients

WORKERS = 4
EXAMPLES = 1920  # of a worker
BATCH = 16
STEPS = 16 * EXAMPLES // BATCH
PENALTY = 1e-3
RATES = tuple(0.0125 * 2**k for k in range(6))
SEEDS = 3
MODEL = nn.Sequential([nn.Dense(32), nn.relu, nn.Dense(10)])
# Each order, and the number of images that it treats as one.
ORDERS = {
    "D-RR": (optax.chain(dj.random_reshuffling(EXAMPLES), dj.average_gradients()), 1),
    "D-GraB, single examples": (dj.d_grab(EXAMPLES, WORKERS), 1),
    "D-GraB, two microbatches": (dj.d_grab(2 * EXAMPLES // BATCH, WORKERS), BATCH // 2),
}
SCHEDULES = {"constant": 1.0, "cosine": 0.0}  # the last rate, as a share of the first


def _loss(params: Any, x: jax.Array, y: jax.Array) -> jax.Array:
    return loss_of(MODEL.apply(params, x), y)


@functools.partial(jax.jit, static_argnums=0)
def train(name: str, data: Any, test: Any, rate: float, end: float, seed: int) -> Any:
    """Returns the final objective and test accuracy."""
    order, size = ORDERS[name]
    sgd = optax.sgd(optax.cosine_decay_schedule(rate, STEPS, end), 0.9)
    tx = optax.chain(order, optax.add_decayed_weights(PENALTY), sgd)
    model_key, data_key = jax.random.split(jax.random.key(seed))
    start = MODEL.init(model_key, data[0][:1])
    groups = jax.random.permutation(data_key, len(data[0])).reshape(WORKERS, -1, size)

    def one_worker(own):
        def step(state, _):
            rows = own[dj.next_examples(state[1], BATCH // size)]
            gradient = jax.vmap(functools.partial(jax.grad(_loss), state[0]))
            return apply_gradients(tx, state, gradient(*(x[rows] for x in data))), None

        return jax.lax.scan(step, (start, tx.init(start)), length=STEPS)[0][0]

    params = jax.vmap(one_worker, out_axes=None, axis_name="workers")(groups)
    penalty = PENALTY / 2 * optax.tree.norm(params, squared=True)
    logits: Any = MODEL.apply(params, test[0])
    return _loss(params, *data) + penalty, 100 * (logits.argmax(-1) == test[1]).mean()


def _rows(data: Any, test: Any) -> Iterator[list[str]]:
    for schedule, end in SCHEDULES.items():
        for name in ORDERS:
            run = functools.partial(train, name, data, test)
            found: Any = np.array(
                [[run(x, end, k) for k in range(SEEDS)] for x in RATES]
            )
            best = int(np.nanargmin(found[..., 0].mean(1)))
            figures = map(report.spread, found[best].T, (3, 1))
            yield [schedule, name, *figures, report.rate(RATES, best)]


def _halved(x: np.ndarray) -> np.ndarray:
    return x.reshape(-1, 14, 2, 14, 2).mean((2, 4)).reshape(-1, 14 * 14)


def main() -> None:
    """Prints the table."""
    parser = command.parser(__doc__)
    parser.add_argument("--data-dir", type=Path, required=True)
    mnist = images.load("mnist", parser.parse_args().data_dir)
    used = slice(WORKERS * EXAMPLES)
    data = _halved(mnist.x_train[used]), mnist.y_train[used]
    print_table(
        f"Means and standard deviations over {SEEDS} seeds",
        ["schedule", "order", "train objective", "test accuracy %", "best rate"],
        _rows(data, (_halved(mnist.x_test), mnist.y_test)),
    )


if __name__ == "__main__":
    command.run(main)
