"""Fine-tuning of a pretrained language model, with one bit per parameter and exchange.

Four workers train GPT-2 on a text file with DiLoCo: they take AdamW steps alone, and
exchange what they have learned every ten steps. The program saves a folder that other
tools load, such as Transformers and its `AutoModelForCausalLM.from_pretrained(FOLDER)`.

It needs `pip install huggingface_hub safetensors "tokenizers<1"`. If one machine runs
all workers, they need about 15 GB of memory, or about 4 GB with `--lora`, which trains
adapters.
"""

import argparse
import json
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from huggingface_hub import snapshot_download
from safetensors.flax import load_file
from safetensors.numpy import save_file
from tokenizers import Tokenizer

import decentral_jax as dj

NUM_WORKERS, LENGTH, BATCH = 4, 64, 2  # tokens per window, windows per worker and step
STEPS, PERIOD = 60, 10  # in all, and from one exchange to the next
RATE, LORA_RATE, RANK = 1e-4, 3e-3, 8
TEST_WINDOWS = 64


class Block(nnx.Module):
    """Causal attention and a feed-forward network, each on normalized inputs."""

    def __init__(self, config: dict, rngs: nnx.Rngs):
        width, self.heads = config["n_embd"], config["n_head"]
        linear = partial(nnx.Linear, rngs=rngs)
        norm = partial(nnx.LayerNorm, epsilon=config["layer_norm_epsilon"], rngs=rngs)
        self.ln_1, self.ln_2 = norm(width), norm(width)
        self.attn = nnx.Dict(
            c_attn=linear(width, 3 * width), c_proj=linear(width, width)
        )
        self.mlp = nnx.Dict(
            c_fc=linear(width, 4 * width), c_proj=linear(4 * width, width)
        )

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps activations `[batch, length, width]` to the same shape."""
        heads = self.attn.c_attn(self.ln_1(x)).reshape(*x.shape[:2], 3, self.heads, -1)
        query, key, value = jnp.unstack(heads, axis=2)
        found = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attn.c_proj(found.reshape(x.shape))
        return x + self.mlp.c_proj(nnx.gelu(self.mlp.c_fc(self.ln_2(x))))


class GPT2(nnx.Module):
    """GPT-2, whose layers have the names of the published weights."""

    def __init__(self, config: dict, rngs: nnx.Rngs):
        width, epsilon = config["n_embd"], config["layer_norm_epsilon"]
        self.wte = nnx.Embed(config["vocab_size"], width, rngs=rngs)
        self.wpe = nnx.Embed(config["n_positions"], width, rngs=rngs)
        self.h = nnx.List([Block(config, rngs) for _ in range(config["n_layer"])])
        self.ln_f = nnx.LayerNorm(width, epsilon=epsilon, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Maps tokens `[batch, length]` to logits `[batch, length, vocabulary]`."""
        x = self.wte(tokens) + self.wpe(jnp.arange(tokens.shape[1]))
        for block in self.h:
            x = block(x)
        return self.wte.attend(self.ln_f(x))  # the same matrix, transposed


def parameters(model: GPT2) -> dict[str, nnx.Param]:
    """Returns the parameters by published name, such as "h.0.mlp.c_fc.weight"."""
    named = {}
    for path, node in nnx.iter_graph(model):
        if isinstance(node, nnx.Param):
            *layers, last = map(str, path)
            named[".".join([*layers, "bias" if last == "bias" else "weight"])] = node
    return named


def find_model(name: str) -> Path:
    """Returns the folder of a model, which is downloaded if `name` is not a folder."""
    if Path(name).is_dir():
        return Path(name)
    files = ["*.json", "*.txt", "*.safetensors"]
    return Path(snapshot_download(name, allow_patterns=files))


def load_model(folder: Path) -> GPT2:
    """Loads a model in the format of Transformers."""
    config = json.loads(dj.data.read_text(folder / "config.json"))
    if config["model_type"] != "gpt2":
        raise SystemExit(f"{folder} must hold a GPT-2, not a {config['model_type']}.")
    weights = load_file(folder / "model.safetensors")
    weights = {name.removeprefix("transformer."): x for name, x in weights.items()}
    model = nnx.eval_shape(lambda: GPT2(config, nnx.Rngs(0)))  # without arrays
    for name, param in parameters(model).items():
        param.set_value(weights[name].astype(jnp.float32))
    return model


def save_model(model: GPT2, source: Path, folder: Path) -> None:
    """Saves a model with the configuration and the tokenizer of the original."""
    folder.mkdir(parents=True, exist_ok=True)
    for file in (*source.glob("*.json"), *source.glob("*.txt")):
        (folder / file.name).write_bytes(file.read_bytes())
    # safetensors ignores the order in memory, which need not be C's on an accelerator.
    weights = {
        f"transformer.{name}": np.ascontiguousarray(x[...])
        for name, x in parameters(model).items()
    }
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})


def add_adapters(model: GPT2) -> None:
    """Adds a product of two thin matrices, which is 0 at first, to each dense layer."""
    rngs = nnx.Rngs(0)
    for layers in (layers for block in model.h for layers in (block.attn, block.mlp)):
        for name, layer in layers.items():
            sizes = layer.in_features, RANK, layer.out_features
            layers[name] = nnx.LoRA(*sizes, base_module=layer, rngs=rngs)


def merge_adapters(model: GPT2) -> None:
    """Adds the products to the weights, and removes the adapters."""
    for layers in (layers for block in model.h for layers in (block.attn, block.mlp)):
        for name, layer in layers.items():
            layer.base_module.kernel[...] += layer.lora_a @ layer.lora_b
            layers[name] = layer.base_module


def load_windows(text: str, folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Returns windows of tokens `[n, 65]` to train on, and the last ones to test on."""
    tokens = Tokenizer.from_file(str(folder / "tokenizer.json")).encode(text).ids
    windows = len(tokens) // (LENGTH + 1)
    needed = TEST_WINDOWS + NUM_WORKERS * BATCH  # to test on, and for one step
    if windows < needed:
        raise SystemExit(
            f"the text has {len(tokens):,} tokens, but training and testing need at "
            f"least {needed * (LENGTH + 1):,}: pass a longer one."
        )
    tokens = np.array(tokens[: windows * (LENGTH + 1)], np.int32)
    train, test = np.split(tokens.reshape(windows, -1), [-TEST_WINDOWS])
    return train, test


def loss_fn(model: GPT2, windows: jax.Array) -> jax.Array:
    """Returns the mean cross-entropy of the next token, in nats."""
    logits, targets = model(windows[:, :-1]), windows[:, 1:]
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean()


def test_loss(model: GPT2, windows: np.ndarray) -> float:
    """Returns the loss of one model on all windows, in small batches."""
    loss = nnx.jit(loss_fn)
    batches = np.array_split(windows, max(1, len(windows) // 8))
    return float(np.mean([loss(model, batch) for batch in batches]))


def create_optimizer(rate: float) -> optax.GradientTransformation:
    """Returns DiLoCo, whose exchanges send one bit per parameter in each direction."""
    signs = dj.compression.bidirectional(dj.compression.sign())
    return dj.diloco(
        optax.adamw(optax.linear_schedule(rate, 0.0, STEPS)),
        period=PERIOD,
        outer=optax.sgd(1.0),  # momentum is for long runs
        exchange=dj.error_feedback(signs),
    )


def train(model: GPT2, windows: np.ndarray, lora: bool) -> GPT2:
    """Trains all parameters, or only adapters, and returns the averaged model."""
    trained = nnx.LoRAParam if lora else nnx.Param
    tx = create_optimizer(LORA_RATE if lora else RATE)

    def train_step(model, optimizer, windows):  # for one worker
        gradient = nnx.compat.value_and_grad(loss_fn, argnums=nnx.DiffState(0, trained))
        loss, grads = gradient(model, windows)
        optimizer.update(model, grads)
        return loss

    workers = dj.Workers(NUM_WORKERS)
    params = nnx.state(model, trained)
    costs = dj.communication_costs(tx, params, axis_sizes=workers.sizes)
    print(f"each worker sends {costs.bytes_per_step * STEPS / 1e6:.3g} MB")
    optimizer = nnx.Optimizer(model, tx, wrt=trained)
    model, optimizer = workers.replicate((model, optimizer))
    step = workers.spmd(train_step, donate_argnums=(0, 1))
    batches = dj.data.Loader(windows, workers, BATCH)
    for i in range(1, STEPS + 1):
        loss = step(model, optimizer, next(batches))
        if i % PERIOD == 0:
            print(f"step {i}: loss {loss.mean():.3f}", flush=True)
    return workers.model(optimizer, model)


def main(arguments: list[str] | None = None) -> float:
    """Trains, prints and returns the test loss in nats per token."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="or a folder")
    parser.add_argument("--text", type=Path, help="default: Python's documentation")
    parser.add_argument("--lora", action="store_true", help="train only adapters")
    parser.add_argument("--save", type=Path, default="fine_tuned", help="new folder")
    options = parser.parse_args(arguments)

    text = "".join(topics.values())
    if options.text:
        try:
            text = dj.data.read_text(options.text)
        except (OSError, ValueError) as error:
            raise SystemExit(f"--text: {error}") from None
    source = find_model(options.model)
    windows, test_windows = load_windows(text, source)
    model = load_model(source)
    print(f"test loss before training {test_loss(model, test_windows):.3f}")
    if options.lora:
        add_adapters(model)
    model = train(model, windows, options.lora)
    if options.lora:
        merge_adapters(model)
    loss = test_loss(model, test_windows)
    print(f"test loss {loss:.3f}")
    save_model(model, source, options.save)
    return loss


if __name__ == "__main__":
    main()
