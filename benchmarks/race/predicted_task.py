"""The program of `benchmarks.race.predicted`: a perceptron learns a random function."""

import functools
from collections.abc import Iterator

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj

INPUTS = 64
HIDDEN = 256
OUTPUTS = 64
TEACHER_HIDDEN = 64
BATCH = 16  # examples per worker
HELD_OUT = 2048
NOISE = 0.3  # of the training labels
OPTIMIZER = optax.adamw(3e-3)
EVALUATE_EVERY = 10  # steps

Params = dict[str, jax.Array]
Batch = dict[str, np.ndarray]
State = tuple[Params, optax.OptState]


def algorithm(call: str) -> optax.GradientTransformation:
    """Evaluates a printed call, as a user who copies it would."""
    return eval(call, {"dj": dj, "optimizer": OPTIMIZER})


def _weights(random: np.random.Generator, hidden: int) -> dict[str, np.ndarray]:
    shapes = {"first": (INPUTS, hidden), "second": (hidden, OUTPUTS)}
    return {
        name: random.standard_normal(shape, np.float32) / shape[0] ** 0.5
        for name, shape in shapes.items()
    }


_TEACHER = _weights(np.random.default_rng(0), TEACHER_HIDDEN)


def _examples(random: np.random.Generator, count: int, noise: float) -> Batch:
    x = random.standard_normal((count, INPUTS), np.float32)
    y = np.maximum(x @ _TEACHER["first"], 0) @ _TEACHER["second"]
    return {"x": x, "y": y + noise * random.standard_normal(y.shape, np.float32)}


def batches(num_workers: int, seed: int) -> Iterator[Batch]:
    """Yields new examples for all workers, without end."""
    random = np.random.default_rng([1, seed])
    while True:
        yield _examples(random, num_workers * BATCH, NOISE)


def init(tx: optax.GradientTransformation, seed: int) -> State:
    """Returns a seed's model, and the state of `tx`."""
    weights = _weights(np.random.default_rng([2, seed]), HIDDEN)
    params = jax.tree.map(jnp.asarray, weights)
    return params, tx.init(params)


def _loss(params: Params, batch: Batch) -> jax.Array:
    predicted = jax.nn.relu(batch["x"] @ params["first"]) @ params["second"]
    return jnp.mean((predicted - batch["y"]) ** 2)


def step(
    params: Params,
    opt_state: optax.OptState,
    batch: Batch,
    tx: optax.GradientTransformation,
) -> State:
    """Takes one worker's step."""
    updates, opt_state = tx.update(jax.grad(_loss)(params, batch), opt_state, params)
    return optax.tree.add(params, updates), opt_state


@functools.cache
def _held_out() -> Batch:
    return _examples(np.random.default_rng(3), HELD_OUT, noise=0.0)


def evaluate(params: Params) -> jax.Array:
    """Returns the held-out loss."""
    return jax.jit(_loss)(params, _held_out())
