"""A language model to scale up: scanned Flax nnx layers and `dj.send_less`.

Four workers share Python's documentation as training text.
A worker is one device, or a block of `DEVICES` devices that share its arrays and batch.
"""

from functools import partial
from pydoc_data.topics import topics

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import decentral_jax as dj

NUM_WORKERS, DEVICES = 4, 1  # devices per worker
VOCABULARY, WIDTH, HEADS, LAYERS = 128, 128, 4, 4  # ASCII characters
LENGTH, BATCH, ACCUMULATE = 65, 4, 2  # micro-batches per step
STEPS, RATE, MAX_NORM, EMA_DECAY = 150, 4e-3, 1.0, 0.9
RATIO = 30  # times fewer bytes than with an all-reduce; an exchange every second step
# Activations and gradients of activations are bfloat16, parameters float32.
# bfloat16 has the range of float32, so the loss needs no scaling.
DTYPES = {"dtype": jnp.bfloat16, "param_dtype": jnp.float32}


def attention(query, key, value, **options):
    """Attends to the characters so far, and prefers the last ones: ALiBi."""
    position, head = jnp.arange(query.shape[-3]), jnp.arange(HEADS)
    distance = position[:, None] - position
    bias = jnp.where(
        distance < 0, -jnp.inf, -distance * 4.0 ** (1 - head[:, None, None])
    )
    options["bias"] = bias.astype(query.dtype)
    return nnx.dot_product_attention(query, key, value, **options)


class Block(nnx.Module):
    """Causal attention and a feed-forward network, each on normalized inputs."""

    def __init__(self, rngs: nnx.Rngs):
        options = {"use_bias": False, "decode": False, "attention_fn": attention}
        self.norm1 = nnx.LayerNorm(WIDTH, **DTYPES, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(
            HEADS, WIDTH, **options, **DTYPES, rngs=rngs
        )
        self.norm2 = nnx.LayerNorm(WIDTH, **DTYPES, rngs=rngs)
        self.wide = nnx.Linear(WIDTH, 4 * WIDTH, **DTYPES, rngs=rngs)
        self.narrow = nnx.Linear(4 * WIDTH, WIDTH, **DTYPES, rngs=rngs)

    def __call__(self, x):
        """Maps activations `[batch, length, width]` to the same shape."""
        x = x + self.attention(self.norm1(x))
        return x + self.narrow(nnx.gelu(self.wide(self.norm2(x))))


class Transformer(nnx.Module):
    """A decoder whose layers are one block: its parameters have an axis of layers."""

    def __init__(self, rngs: nnx.Rngs):
        self.embed = nnx.Embed(VOCABULARY, WIDTH, **DTYPES, rngs=rngs)
        self.blocks = nnx.split_rngs(splits=LAYERS)(nnx.vmap(Block))(rngs)
        self.norm = nnx.LayerNorm(WIDTH, **DTYPES, rngs=rngs)
        self.logits = nnx.Linear(WIDTH, VOCABULARY, **DTYPES, rngs=rngs)

    def __call__(self, tokens):
        """Maps characters `[batch, length]` to logits `[batch, length, vocabulary]`."""
        # XLA compiles one layer, whatever their number.
        layers = nnx.scan(Block.__call__, in_axes=(0, nnx.Carry), out_axes=nnx.Carry)
        x = layers(self.blocks, self.embed(tokens) * WIDTH**0.5)
        return self.logits(self.norm(x)).astype(jnp.float32)


def load_text():
    """Returns the workers' parts of the training text, `[4, n]`, and of the test text.

    The test text is divided into windows of the length of training, `[4, m, 65]`.
    """
    text = "".join(topics.values()).encode("ascii", "replace")
    tokens = np.frombuffer(text, np.uint8).astype(np.int32)
    train, test = np.split(tokens, [len(tokens) // 10 * 9])
    train = train[: len(train) // NUM_WORKERS * NUM_WORKERS].reshape(NUM_WORKERS, -1)
    shape = NUM_WORKERS, len(test) // (NUM_WORKERS * BATCH * LENGTH) * BATCH, LENGTH
    return train, test[: np.prod(shape)].reshape(shape)


def batches(text, seed=0):
    """Yields random windows `[4, batch, 65]` of the workers' texts, without end."""
    rng = np.random.default_rng(seed)
    worker = np.arange(NUM_WORKERS)[:, None, None]
    while True:
        start = rng.integers(text.shape[1] - LENGTH, size=(NUM_WORKERS, BATCH, 1))
        yield text[worker, start + np.arange(LENGTH)]


def loss_fn(model, windows):
    """Returns the mean cross-entropy of the next character, in nats."""
    logits, targets = model(windows[:, :-1]), windows[:, 1:]
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()


def train_step(model, opt_state, windows, tx):
    """Trains one worker on one micro-batch. The model changes in place."""
    loss, grads = nnx.compat.value_and_grad(loss_fn)(model, windows)
    params = nnx.state(model, nnx.Param)
    updates, opt_state = tx.update(grads, opt_state, params)
    nnx.update(model, optax.apply_updates(params, updates))
    return opt_state, loss


def update_ema(ema, model):
    """Moves the average of this worker's past models toward its model.

    It sends nothing: only the evaluation averages over workers. The lower the learning
    rate ends, the less such an average gains.
    """
    params = nnx.state(model, nnx.Param)
    return optax.incremental_update(params, ema, 1 - EMA_DECAY)


def split(x):
    """Returns how the devices of a worker share an array: by its last axis."""
    return jax.P(*[None] * (x.ndim - 1), "fsdp")


def local_optimizer():
    """Returns the optimizer of each worker; its schedule counts steps."""
    rate = optax.warmup_cosine_decay_schedule(0.0, RATE, STEPS // 10, STEPS, RATE / 10)
    return optax.adamw(rate, weight_decay=0.1)


def create(workers):
    """Returns the initial state and average of every worker, and the algorithm."""
    clipped = optax.chain(optax.clip_by_global_norm(MAX_NORM), local_optimizer())
    # In `sharded`, each device exchanges its part of the arrays with the same device of
    # other workers. The norm is still that of the worker's whole gradient.
    algorithm = dj.sharded(dj.send_less(clipped, ratio=RATIO), split)
    tx = dj.accumulate(algorithm, ACCUMULATE)
    model = Transformer(nnx.Rngs(0))
    model, ema = workers.replicate((model, nnx.state(model, nnx.Param)), specs=split)
    opt_state = workers.spmd(tx.init)(ema)
    return (model, opt_state), ema, tx


def test_loss(model, opt_state, ema, windows):
    """Returns the loss of the averaged past models, and of the last models' mean.

    Each worker evaluates its part of the test text.
    """
    nnx.update(model, dj.eval_params(opt_state, nnx.state(model, nnx.Param)))
    last = dj.average(loss_fn(model, windows))
    nnx.update(model, dj.average(ema))
    return dj.average(loss_fn(model, windows)), last


def main() -> float:
    """Trains, prints and returns the test loss in nats per character."""
    text, test_windows = load_text()
    workers = dj.Workers(NUM_WORKERS, inner={"fsdp": DEVICES})
    (model, opt_state), ema, tx = create(workers)
    micro_step = workers.spmd(partial(train_step, tx=tx), donate_argnums=(0, 1))
    average = workers.spmd(update_ema, donate_argnums=0)
    # The devices of a worker share its batch, too.
    shard = partial(workers.shard, specs=jax.P("fsdp"))
    stream = batches(text)
    for step in range(1, STEPS + 1):
        for _ in range(ACCUMULATE):
            opt_state, loss = micro_step(model, opt_state, shard(next(stream)))
        ema = average(ema, model)
        if step % (STEPS // 5) == 0:
            print(f"step {step}: loss {workers.gather(loss).mean():.3f}", flush=True)
    evaluate = workers.spmd(test_loss, in_place=False)  # overwrites only its copy
    losses = evaluate(model, opt_state, ema, shard(test_windows))
    averaged, last = (values[0] for values in workers.gather(losses))
    print(f"test loss {averaged:.3f}; without averaging {last:.3f}")
    return float(averaged)


if __name__ == "__main__":
    main()
