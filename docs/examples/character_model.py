"""A character-level language model: a Flax nnx transformer and `dj.send_less`.

Eight workers share Python's documentation as training text. Each step accumulates the
gradients of two micro-batches, and each worker keeps a moving average of its model.
"""

from pydoc_data.topics import topics

import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import decentral_jax as dj

NUM_WORKERS, CONTEXT, BATCH = 8, 32, 4
STEPS, ACCUMULATE = 300, 2  # micro-batches per step
RATE, RATIO = 1e-2, 30
EMA_PERIOD, EMA_DECAY = 10, 0.5  # steps between updates of the moving average
WIDTH, HEADS, LAYERS = 64, 4, 2
# Activations and gradients of activations are bfloat16, parameters float32.
# bfloat16 has the range of float32, so the loss needs no scaling.
DTYPES = {"dtype": jnp.bfloat16, "param_dtype": jnp.float32}


class Block(nnx.Module):
    """Causal attention and a feed-forward network, each on normalized inputs."""

    def __init__(self, rngs: nnx.Rngs):
        self.norm1 = nnx.LayerNorm(WIDTH, **DTYPES, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(
            HEADS, WIDTH, use_bias=False, decode=False, **DTYPES, rngs=rngs
        )
        self.norm2 = nnx.LayerNorm(WIDTH, **DTYPES, rngs=rngs)
        self.wide = nnx.Linear(WIDTH, 4 * WIDTH, **DTYPES, rngs=rngs)
        self.narrow = nnx.Linear(4 * WIDTH, WIDTH, **DTYPES, rngs=rngs)

    def __call__(self, x, mask):
        """Maps activations `[batch, length, width]` to the same shape."""
        x = x + self.attention(self.norm1(x), mask=mask)
        return x + self.narrow(nnx.gelu(self.wide(self.norm2(x))))


class Transformer(nnx.Module):
    """A decoder-only transformer."""

    def __init__(self, vocabulary: int, rngs: nnx.Rngs):
        self.tokens = nnx.Embed(vocabulary, WIDTH, **DTYPES, rngs=rngs)
        self.positions = nnx.Embed(CONTEXT, WIDTH, **DTYPES, rngs=rngs)
        self.blocks = nnx.List([Block(rngs) for _ in range(LAYERS)])
        self.norm = nnx.LayerNorm(WIDTH, **DTYPES, rngs=rngs)
        self.logits = nnx.Linear(WIDTH, vocabulary, **DTYPES, rngs=rngs)

    def __call__(self, tokens):
        """Maps characters `[batch, length]` to logits `[batch, length, vocabulary]`."""
        x = self.tokens(tokens) + self.positions(jnp.arange(tokens.shape[-1]))
        mask = nnx.make_causal_mask(tokens)
        for block in self.blocks:
            x = block(x, mask)
        return self.logits(self.norm(x)).astype(jnp.float32)


def load_text():
    """Returns the training text `[8, n]`, test windows `[8, m, 33]`, and characters."""
    text = "".join(topics.values())
    characters = sorted(set(text))
    tokens = np.searchsorted(characters, list(text)).astype(np.int32)
    train, test = np.split(tokens, [len(tokens) // 10 * 9])
    # Every worker holds its own part of the text, and of the windows to test on.
    train = train[: len(train) // NUM_WORKERS * NUM_WORKERS].reshape(NUM_WORKERS, -1)
    per_worker = len(test) // (NUM_WORKERS * (CONTEXT + 1))
    test = test[: NUM_WORKERS * per_worker * (CONTEXT + 1)]
    return train, test.reshape(NUM_WORKERS, per_worker, CONTEXT + 1), characters


def batches(text, seed=0):
    """Yields random windows `[8, batch, 33]` of the workers' texts, without end."""
    rng = np.random.default_rng(seed)
    worker = np.arange(NUM_WORKERS)[:, None, None]
    while True:
        start = rng.integers(text.shape[1] - CONTEXT, size=(NUM_WORKERS, BATCH, 1))
        yield text[worker, start + np.arange(CONTEXT + 1)]


def loss_fn(model, windows):
    """Returns the mean cross-entropy of the next character, in nats."""
    logits, targets = model(windows[:, :-1]), windows[:, 1:]
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()


def train_step(model, optimizer, windows):
    """Trains one worker on one micro-batch: an ordinary nnx step."""
    loss, grads = nnx.value_and_grad(loss_fn)(model, windows)
    optimizer.update(model, grads)
    return loss


def update_ema(ema, model):
    """Moves the average of this worker's past models toward its model.

    It sends nothing: only the evaluation averages over workers.
    """
    params = nnx.state(model, nnx.Param)
    return optax.incremental_update(params, ema, 1 - EMA_DECAY)


def local_optimizer():
    """Returns the optimizer of each worker; its schedule counts steps."""
    rate = optax.warmup_cosine_decay_schedule(0.0, RATE, STEPS // 10, STEPS, RATE / 10)
    return optax.adamw(rate, weight_decay=0.1)


def create(workers, vocabulary):
    """Returns the initial model and optimizer of every worker, and the average."""
    clipped = optax.chain(optax.clip_by_global_norm(1.0), local_optimizer())
    tx = dj.accumulate(dj.send_less(clipped, ratio=RATIO), ACCUMULATE)
    model = Transformer(vocabulary, nnx.Rngs(0))
    params = nnx.state(model, nnx.Param)
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    return workers.replicate((model, optimizer, params))


def test_loss(model, optimizer, ema, windows):
    """Returns the loss of the averaged past models, and of the last models' mean.

    Each worker evaluates its part of the test text.
    """
    params = dj.eval_params(optimizer.opt_state, nnx.state(model, nnx.Param))
    nnx.update(model, params)
    last = dj.average(loss_fn(model, windows))
    nnx.update(model, dj.average(ema))
    return dj.average(loss_fn(model, windows)), last


def main() -> float:
    """Trains, prints and returns the test loss in nats per character."""
    text, test_windows, characters = load_text()
    workers = dj.Workers(NUM_WORKERS)  # on the available devices
    model, optimizer, ema = create(workers, len(characters))
    micro_step = workers.spmd(train_step, donate_argnums=(0, 1))
    average = workers.spmd(update_ema, donate_argnums=0)
    stream = batches(text)
    for step in range(1, STEPS + 1):
        for _ in range(ACCUMULATE):
            loss = micro_step(model, optimizer, workers.shard(next(stream)))
        if step % EMA_PERIOD == 0:
            ema = average(ema, model)
        if step % (STEPS // 5) == 0:
            print(f"step {step}: loss {workers.gather(loss).mean():.3f}", flush=True)
    evaluate = workers.spmd(test_loss, in_place=False)  # overwrites only its copy
    losses = evaluate(model, optimizer, ema, workers.shard(test_windows))
    averaged, last = (values[0] for values in workers.gather(losses))
    print(f"test loss {averaged:.3f}; without averaging {last:.3f}")
    return float(averaged)


if __name__ == "__main__":
    main()
