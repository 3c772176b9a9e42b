"""A task whose optimum depends on the number of tokens of every batch.

`python -m tests.support.weighted_task` prints each algorithm's distance from it.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj
from tests.support.layouts import Shape, named, nested_vmap

STEPS = 4000
SIZE = 16
RING = dj.topology.ring(8)
BLOCKS = dj.compression.random_block(4)
HUBS = {"hub": 4, "worker": 2}

_rng = np.random.default_rng(0)
# Workers have unequal tokens. Each has short and long batches, whose labels differ.
_is_long = _rng.random((8, STEPS)) < 0.5
TOKENS = np.float32(
    np.array([90, 10, 5, 40, 10, 20, 5, 10])[:, None] * (1 + 2 * _is_long)
)
TOKENS[2, 4] = 0  # a batch of padding, whose gradient is 0 / 0
# The mean label of each batch, `[workers, steps, entries]`. Noise dominates a gradient,
# as in deep learning.
LABELS = np.float32(
    0.2 * _rng.normal(size=(8, 1, SIZE))
    + 0.3 * _is_long[..., None] * _rng.normal(size=SIZE)
    + _rng.permuted(np.tile([-1, 1], (8, SIZE, STEPS // 2)), axis=2).swapaxes(1, 2)
)
OPTIMUM = np.einsum("ws,wse->e", TOKENS, LABELS) / TOKENS.sum()
# As on one machine, an all-reduce weighs the tokens of a step, and all steps alike.
OPTIMUM_OF_STEPS = np.einsum("ws,wse->e", TOKENS / TOKENS.sum(0), LABELS) / STEPS


class Entrant(NamedTuple):
    """An algorithm in one setting."""

    make: Callable[..., optax.GradientTransformation]  # from each worker's optimizer
    shape: Shape = 8
    weighs_steps_alike: bool = False
    examples: int = 0  # gradients per step, for an ordering
    # Of `distance`. It is larger for a rule that drops gradients, or is biased itself.
    tolerance: float = 0.15


def _send_less(**options) -> Entrant:
    return Entrant(lambda base: dj.send_less(base, num_steps=STEPS, **options))


ENTRANTS = {
    "all_reduce_sgd": Entrant(
        lambda base: dj.all_reduce_sgd(base), weighs_steps_alike=True
    ),
    "DeTAG": Entrant(lambda base: dj.detag(base, RING), weighs_steps_alike=True),
    "DeTAG, as published": Entrant(
        lambda base: dj.detag(base, RING, as_published=True, rounds=2),
        weighs_steps_alike=True,
    ),
    "DeTAG, local steps": Entrant(
        lambda base: dj.detag(base, RING, local_steps=4), weighs_steps_alike=True
    ),
    "DEF": Entrant(lambda base: dj.detached_sgd(base, BLOCKS, variant="DEF")),
    "DEF-A": Entrant(lambda base: dj.detached_sgd(base, BLOCKS, variant="DEF-A")),
    "DEF-A, period 4": Entrant(
        lambda base: dj.detached_sgd(base, BLOCKS, variant="DEF-A", period=4)
    ),
    "D-GraB": Entrant(
        lambda base: optax.chain(dj.d_grab(8, 8), base),
        weighs_steps_alike=True,
        examples=2,
    ),
    "APAM": Entrant(
        lambda base: dj.asynchronous(base, dj.traces.round_robin(8, 80)),
        weighs_steps_alike=True,
        tolerance=0.35,
    ),
    "MLL-SGD": Entrant(
        lambda base: dj.mll_sgd(base, dj.topology.ring(4), tau=2, q=2), HUBS
    ),
    "local_sgd": Entrant(lambda base: dj.local_sgd(base, period=8, fragments=2)),
    "send_less": _send_less(ratio=60),
    "send_less, flat": _send_less(ratio=24, outer="flat"),
    "send_less, streaming": _send_less(ratio=24, streaming=True),
}

OPTIMIZERS = {
    "SGD": lambda rate: optax.sgd(lambda step: 0.1 * rate(step), momentum=0.9),
    "Adam": optax.adam,
}


def distance(entrant: Entrant, optimizer: str) -> float:
    """Returns the distance from the optimum, over that of the unweighted optimum."""

    # A rate of about 1 / t, with which SGD computes a mean.
    tx = entrant.make(OPTIMIZERS[optimizer](lambda step: 1.5 / (step + 100)))
    sizes = named(entrant.shape)

    def train(tokens, labels):
        def step(carry, batch):
            params, state = carry
            count, label = batch
            grads = count * (params - label) / count
            if entrant.examples:
                grads = jnp.stack([grads] * entrant.examples)
            updates, state = tx.update(grads, state, params, worker_weight=count)
            return (params + updates, state), None

        start = jnp.full(SIZE, 0.5)
        (params, state), _ = jax.lax.scan(
            step, (start, tx.init(start)), (tokens, labels)
        )
        return dj.eval_params(state, params, axis_name=tuple(sizes))

    data = (x.reshape(*sizes.values(), *x.shape[1:]) for x in (TOKENS, LABELS))
    model = nested_vmap(train, entrant.shape)(*data).reshape(8, SIZE)[0]
    optimum = OPTIMUM_OF_STEPS if entrant.weighs_steps_alike else OPTIMUM
    unweighted = LABELS.mean((0, 1))
    return float(np.linalg.norm(model - optimum) / np.linalg.norm(unweighted - optimum))


if __name__ == "__main__":
    print("| algorithm |", " | ".join(OPTIMIZERS), "|\n|---|---|---|")
    for name, entrant in ENTRANTS.items():
        row = (f"{distance(entrant, optimizer):.2f}" for optimizer in OPTIMIZERS)
        print(f"| {name} |", " | ".join(row), "|", flush=True)
