"""Outer optimizers of DiLoCo in short runs, from a pretrained model and from scratch.

A small transformer learns the characters of Python's documentation. Four workers then
train it on another text, and exchange one bit per parameter every ten steps. The table
shows the test loss of the averaged model at the best learning rate, as mean over seeds,
also relative to an all-reduce of all gradients in every step. A star marks a rate at
the edge of the tried ones.

Needs a text file (--text).
"""

import os

os.environ.setdefault("JAX_PLATFORMS", "cpu")

import itertools
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax import lax

import decentral_jax as dj
from experiments.support import command
from experiments.support.examples import load
from experiments.support.tables import print_table
from experiments.support.training import train_step

example: Any = load("character_model")
example.DTYPES["dtype"] = jnp.float32
example.WIDTH = 32
example.HEADS = 2
example.LAYERS = 1

WORKERS = 4
BATCH = 4
PERIOD = 10
VOCABULARY = 128
PRETRAINING_STEPS = 1000
# The rate and the Nesterov momentum of each outer optimizer.
OUTERS = ((0.7, 0.9), (0.7, 0.5), (0.7, 0.0), (1.0, 0.0))
SIGNS = dj.error_feedback(dj.compression.bidirectional(dj.compression.sign()))


def split(text: str) -> tuple[np.ndarray, np.ndarray]:
    """Returns windows `[n, 33]` of characters below 128, to train and to test on."""
    tokens = np.frombuffer(text.encode("ascii", "replace"), np.uint8).astype(np.int32)
    length = example.CONTEXT + 1
    windows = tokens[: len(tokens) // length * length].reshape(-1, length)
    return windows[:-256], windows[-256:]


def algorithm(rate, steps, outer):
    """Returns DiLoCo, or an all-reduce if there is no outer rate and momentum."""
    adamw = optax.adamw(lambda step: rate * (1 - step / steps))
    if outer is None:
        return dj.all_reduce_sgd(adamw)
    outer = optax.sgd(outer[0], momentum=outer[1], nesterov=True)
    return dj.diloco(adamw, period=PERIOD, outer=outer, exchange=SIGNS)


def train(params, data, steps, seed, rate, outer, *, graphdef, batch=BATCH):
    """Trains one worker of one run, and returns the averaged model and its loss."""
    windows, test = data
    tx = algorithm(rate, steps, outer)
    key = jax.random.fold_in(jax.random.key(seed), dj.worker_index())

    def loss_fn(params, windows):
        return example.loss_fn(nnx.merge(graphdef, params), windows)

    step = train_step(tx, loss_fn)

    def body(i, carry):
        step_key = jax.random.fold_in(key, i)
        chosen = jax.random.randint(step_key, (batch,), 0, len(windows))
        return step(carry, windows[chosen])

    params, opt_state = lax.fori_loop(0, steps, body, (params, tx.init(params)))
    params = dj.eval_params(opt_state, params)
    return params, loss_fn(params, test)


def sweep(params, data, steps, seeds, rates, outers, *, graphdef):
    """Trains one worker of all runs, and returns losses `[outers, rates, seeds]`."""

    def run(outer, rate, seed):
        return train(params, data, steps, seed, rate, outer, graphdef=graphdef)[1]

    run = jax.vmap(jax.vmap(run, (None, None, 0)), (None, 0, None))
    if outers is None:
        return run(None, rates, seeds)[None]
    return jax.vmap(run, (0, None, None))(outers, rates, seeds)


def cells(losses: np.ndarray, rates: list[float], reference: float) -> list[str]:
    """Formats the losses `[rates, seeds]` of an algorithm at its best rate."""
    best = int(losses.mean(1).argmin())
    star = "*" if best in (0, len(rates) - 1) else ""
    mean = losses[best].mean()
    std = losses[best].std(ddof=1)
    change = 100 * (mean / reference - 1)
    return [f"{mean:.3f} ± {std:.3f}", f"{change:+.1f}%", f"{rates[best]}{star}"]


def main() -> None:
    """Prints one table per start and number of steps."""
    parser = command.parser(__doc__)
    parser.add_argument("--text", type=Path, required=True, help="text to train on")
    parser.add_argument("--steps", type=int, nargs="+", default=[30, 100, 300])
    parser.add_argument("--seeds", type=int, default=2)
    rates = [1e-3, 3e-3, 1e-2]
    parser.add_argument("--rates", type=float, nargs="+", default=rates)
    options = parser.parse_args()

    graphdef, scratch = nnx.split(example.Transformer(VOCABULARY, nnx.Rngs(0)))
    names = "params", "data", "steps", "seed", "rate", "outer"
    pretrain = dj.Workers(1).spmd(
        partial(train, graphdef=graphdef, batch=32), shared_argnames=names
    )
    data = split("".join(topics.values()))
    learned, _ = pretrain(scratch, data, PRETRAINING_STEPS, 0, 3e-3, None)
    starts = {"pretrained": jax.tree.map(lambda x: x[0], learned), "random": scratch}

    workers = dj.Workers(WORKERS, jax.devices()[:1])
    names = "params", "data", "steps", "seeds", "rates", "outers"
    run = workers.spmd(partial(sweep, graphdef=graphdef), shared_argnames=names)
    data = split(dj.data.read_text(options.text))
    seeds = jnp.arange(options.seeds)
    for (start, params), steps in itertools.product(starts.items(), options.steps):
        losses = [
            run(params, data, steps, seeds, jnp.array(options.rates), outers)[0]
            for outers in (None, jnp.array(OUTERS))
        ]
        losses = np.nan_to_num(np.concatenate(losses), nan=np.inf)
        reference = losses[0].mean(1).min()
        labels = [
            f"outer rate {rate}, momentum {momentum}" for rate, momentum in OUTERS
        ]
        print_table(
            f"{steps} steps from {start} parameters, {WORKERS} workers",
            ["method", "test loss", "against all-reduce", "best rate"],
            [
                [label, *cells(method_losses, options.rates, reference)]
                for label, method_losses in zip(
                    ["all-reduce", *labels], losses, strict=True
                )
            ],
            [f"Mean ± standard deviation of {options.seeds} seeds."],
        )


if __name__ == "__main__":
    command.run(main)
