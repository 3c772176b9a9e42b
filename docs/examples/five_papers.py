"""A transformer learns a text with AdamW, and a flag chooses among the five papers.

python five_papers.py --method detag --text input.txt --width 144 --rate 0.005
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import decentral_jax as dj

WORKERS = 8
HUBS = {"hub": 4, "worker": 2}
BATCH = 4  # windows per worker and step
CONTEXT = 16
LAYERS = 2
SETTINGS = {"b2": 0.99, "weight_decay": 0.1}  # of AdamW


class Block(nnx.Module):
    """Causal attention and a feed-forward network, each on normalized inputs."""

    def __init__(self, width, rngs):
        self.norm = nnx.RMSNorm(width, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(
            width // 16, width, use_bias=False, decode=False, rngs=rngs
        )
        self.feed_forward = nnx.Sequential(
            nnx.RMSNorm(width, rngs=rngs),
            nnx.Linear(width, 4 * width, use_bias=False, rngs=rngs),
            nnx.relu,
            nnx.Linear(4 * width, width, use_bias=False, rngs=rngs),
        )

    def __call__(self, x):
        """Maps activations `[batch, length, width]` to the same shape."""
        x += self.attention(self.norm(x), mask=nnx.make_causal_mask(x[..., 0]))
        return x + self.feed_forward(x)


class Transformer(nnx.Module):
    """A decoder-only transformer, whose width is a multiple of 16."""

    def __init__(self, vocabulary, width, rngs):
        self.tokens = nnx.Embed(vocabulary, width, rngs=rngs)
        self.positions = nnx.Embed(CONTEXT, width, rngs=rngs)
        self.layers = nnx.Sequential(
            *(Block(width, rngs) for _ in range(LAYERS)),
            nnx.RMSNorm(width, rngs=rngs),
            nnx.Linear(width, vocabulary, rngs=rngs),
        )

    def __call__(self, tokens):
        """Maps tokens `[batch, length]` to logits `[batch, length, vocabulary]`."""
        return self.layers(self.tokens(tokens) + self.positions.embedding[...])


def loss_fn(model, windows):
    """Returns the mean cross-entropy of the next token, in nats."""
    logits, targets = model(windows[:, :-1]), windows[:, 1:]
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()


def schedule(rate, steps):
    """Returns a warm-up and a cosine decay."""
    shape = optax.warmup_cosine_decay_schedule(0.0, 1.0, steps // 10, steps)
    return lambda step: rate * shape(step)


def adamw(rate, steps):
    """Returns the optimizer of an all-reduce."""
    return optax.adamw(schedule(rate, steps), **SETTINGS)


def clipped(optimizer):
    """Limits the norm of the gradients that an optimizer gets."""
    return optax.chain(optax.clip_by_global_norm(1.0), optimizer)


def all_reduce(rate, steps):
    """The baseline averages the gradients in every step."""
    return dj.all_reduce_sgd(clipped(adamw(rate, steps)))


def detag(rate, steps):
    """Workers estimate the mean gradient by gossip with their neighbors."""
    return dj.detag(clipped(adamw(rate, steps)), dj.topology.ring(WORKERS))


def def_a(rate, steps):
    """Workers send one entry in 16. The residual takes the place of the momentum."""
    block = dj.compression.random_block(16)
    optimizer = dj.comparison.without_momentum(clipped(adamw(rate, steps)))
    return dj.detached_sgd(dj.for_workers(optimizer), block, variant="DEF-A")


def d_grab(rate, steps, steps_per_epoch):
    """Workers choose the order of their microbatches, of which a step has two."""
    order = dj.d_grab(2 * steps_per_epoch, WORKERS)
    return optax.chain(order, clipped(adamw(rate, steps)))


def master(rate, steps):
    """The optimizer of an asynchronous master, also for `dj.engine.run`."""
    return dj.comparison.as_master(clipped(adamw(rate, steps)), WORKERS)


def arrivals(steps):
    """Returns the order in which the gradients of equally fast workers arrive."""
    return dj.traces.from_speeds([1] * WORKERS, WORKERS * steps, jitter=0.1)


def apam(rate, steps):
    """Simulates that master, which takes a step for each gradient of each worker."""
    return dj.asynchronous(master(rate, steps), arrivals(steps))


def mll_sgd(rate, steps):
    """Hubs average their models every 2 steps, and gossip every 4."""
    ring = dj.topology.ring(HUBS["hub"])
    return dj.mll_sgd(dj.for_workers(clipped(adamw(rate, steps))), ring, tau=2, q=2)


def hubs(rate, steps):
    """In place of MLL-SGD: hubs average their gradients, and send little to others."""
    between = dj.send_less(clipped(adamw(rate, steps)), ratio=60, axis_name="hub")
    return optax.chain(dj.average_gradients(axis_name="worker"), between)


def train_step(model, optimizer, batch):
    """Takes one worker's step: an ordinary nnx step."""
    optimizer.update(model, nnx.grad(loss_fn)(model, batch))


def d_grab_step(model, optimizer, microbatches):
    """Gives D-GraB the gradients of two microbatches."""
    pair = [nnx.grad(loss_fn)(model, x) for x in microbatches]
    optimizer.update(model, jax.tree.map(lambda *both: jnp.stack(both), *pair))


def apam_step(model, optimizer, batch):
    """Computes only the gradient that reaches the master in this tick."""
    arrives = dj.uses_gradient(optimizer.tx, optimizer)
    gradient = dj.in_turns(nnx.grad(loss_fn), active=arrives)
    optimizer.update(model, gradient(model, batch))


# Each method, and its step.
METHODS = {
    "all_reduce": (all_reduce, train_step),
    "detag": (detag, train_step),
    "def_a": (def_a, train_step),
    "d_grab": (d_grab, d_grab_step),
    "apam": (apam, apam_step),
    "mll_sgd": (mll_sgd, train_step),
    "hubs": (hubs, train_step),
}


def windows_of(tokens):
    """Cuts a text into windows `[count, CONTEXT + 1]`, which overlap by one token."""
    return np.lib.stride_tricks.sliding_window_view(tokens, CONTEXT + 1)[::CONTEXT]


def main(method="detag", text=None, width=32, rate=0.01, steps=640) -> float:
    """Trains, and prints and returns the test loss in nats per byte."""
    workers = dj.Workers(HUBS if method in ("mll_sgd", "hubs") else WORKERS)
    content = (dj.data.read_text(text) if text else "".join(topics.values())).encode()
    alphabet, tokens = np.unique(np.frombuffer(content, np.uint8), return_inverse=True)
    windows = windows_of(np.int32(tokens))
    train, test = np.split(windows, [len(windows) * 9 // 10])

    make, step = METHODS[method]
    if method == "d_grab":
        tx = make(rate, steps, len(train) // (WORKERS * BATCH))
    else:
        tx = make(rate, steps)
    model = Transformer(len(alphabet), width, nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    model, optimizer = workers.replicate((model, optimizer))

    if method == "d_grab":  # The loop below ends before these epochs do.
        batches = dj.data.ordered_batches(
            train, workers, BATCH, optimizer, seed=0, epochs=steps
        )
    else:
        batches = dj.data.Loader(train, workers, BATCH)
    step = workers.spmd(step)
    for _ in range(WORKERS * steps if method == "apam" else steps):
        step(model, optimizer, next(batches))

    loss = float(nnx.jit(loss_fn)(workers.model(optimizer, model), test[:2048]))
    print(f"test loss {loss:.3f}")
    return loss


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, argument_default=argparse.SUPPRESS
    )
    parser.add_argument("--method", choices=METHODS)
    parser.add_argument("--text", type=Path, help="by default, Python's documentation")
    parser.add_argument("--width", type=int, help="a multiple of 16")
    parser.add_argument("--rate", type=float, help="the all-reduce's learning rate")
    parser.add_argument("--steps", type=int, help="gradients per worker")
    main(**vars(parser.parse_args()))
