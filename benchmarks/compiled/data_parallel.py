"""What `dj.data_parallel` adds to a whole step under `jax.jit`, with clipped AdamW.

It compiles from shapes alone, and runs nothing. The transformer has 154 leaves, and
eight fake CPU devices are four workers. Llama 8B has scanned layers with remat, and
8,192 tokens per worker, on eight workers of eight H100s; that needs the extra
`gpu-compiler`, but no GPU. Its workers split the weights, as in FSDP.
"""

import functools
import math
import os
from collections.abc import Callable
from typing import Any, NamedTuple

os.environ["JAX_PLATFORMS"] = "cpu"

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj
from benchmarks.compiled import gpu
from benchmarks.compiled.real_shapes import cpu_seconds
from benchmarks.support.memory import peak_bytes
from experiments.support import command
from experiments.support.tables import print_table
from experiments.training.models import Transformer

WIDTH, HIDDEN, HEAD, SHARED_HEADS, LAYERS, VOCABULARY = 4096, 14336, 128, 8, 32, 128_256
BYTES_OF_64_ENTRIES = {"bfloat16": 128, "int8": 66, "int4": 35}


class Trainer(NamedTuple):
    """A model, and where it trains."""

    apply: Callable[[Any, jax.Array], jax.Array]  # from parameters and tokens to logits
    shapes: Any  # of the parameters
    devices: np.ndarray  # shape=(workers, devices of one)
    length: int  # of a device's sequence
    splits_weights: bool = False


def transformer() -> Trainer:
    """Returns one of 12 million parameters, whose layers are not stacked."""
    model = Transformer(1024, 256, 15)
    shapes = jax.eval_shape(model.init, jax.random.key(0), np.zeros((1, 256), "int32"))
    apply: Any = model.apply
    return Trainer(apply, shapes, np.reshape(jax.devices(), (4, 2)), 256)


def llama() -> Trainer:
    """Returns one that computes in bfloat16, without the rotations of positions."""

    def normalized(x: jax.Array, scale: jax.Array) -> jax.Array:
        return scale * x * jax.lax.rsqrt((x**2).mean(-1, keepdims=True) + 1e-6)

    def layer(x: jax.Array, w: Any) -> tuple[jax.Array, None]:
        y = normalized(x, w["norm1"])
        heads = [(y @ w[name]).reshape(*x.shape[:2], -1, HEAD) for name in "qkv"]
        attended = jax.nn.dot_product_attention(*heads, is_causal=True)
        x += attended.reshape(x.shape) @ w["o"]
        y = normalized(x, w["norm2"])
        x += jax.nn.silu(y @ w["gate"]) * (y @ w["up"]) @ w["down"]
        return x, None

    def apply(params: Any, tokens: jax.Array) -> jax.Array:
        w: Any = optax.tree.cast(params, jnp.bfloat16)
        x, _ = jax.lax.scan(jax.checkpoint(layer), w["embed"][tokens], w["layers"])
        return normalized(x, w["norm"]) @ w["head"]

    def array(*shape: int) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(shape, "float32")

    stack = functools.partial(array, LAYERS)
    layers = dict.fromkeys(["norm1", "norm2"], stack(WIDTH))
    layers |= dict.fromkeys("qo", stack(WIDTH, WIDTH))
    layers |= dict.fromkeys("kv", stack(WIDTH, SHARED_HEADS * HEAD))
    layers |= dict.fromkeys(["gate", "up"], stack(WIDTH, HIDDEN))
    shapes = {
        "layers": layers | {"down": stack(HIDDEN, WIDTH)},
        "embed": array(VOCABULARY, WIDTH),
        "norm": array(WIDTH),
        "head": array(WIDTH, VOCABULARY),
    }
    return Trainer(
        apply, shapes, np.reshape(gpu.devices("h100:8x8"), (8, 8)), 1024, True
    )


TRAINERS = {"transformer": transformer, "llama-8b": llama}


def compiled(trainer: Trainer, wire_dtype: str | None) -> tuple[Any, float]:
    """Returns the step, and the CPU seconds for it. None stands for the original."""
    mesh = jax.sharding.Mesh(trainer.devices, ("replica", "fsdp"))
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
    apply = trainer.apply
    if wire_dtype:
        apply = dj.data_parallel(apply, axis_name="replica", wire_dtype=wire_dtype)

    def step(params: Any, opt_state: Any, tokens: jax.Array) -> Any:
        def loss_fn(params: Any) -> jax.Array:
            logits = apply(params, tokens[:, :-1]).astype("float32")
            cross_entropy = optax.softmax_cross_entropy_with_integer_labels
            return cross_entropy(logits, tokens[:, 1:]).mean()

        loss, grads = jax.value_and_grad(loss_fn)(params)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, loss

    def split(x: Any) -> Any:
        is_split = trainer.splits_weights and x.ndim > 1
        spec = jax.P(*[None] * (x.ndim - 1), "fsdp") if is_split else jax.P()
        return x.update(sharding=jax.NamedSharding(mesh, spec))

    state = jax.tree.map(
        split, (trainer.shapes, jax.eval_shape(tx.init, trainer.shapes))
    )
    by_rows = jax.NamedSharding(mesh, jax.P(mesh.axis_names))
    shape = mesh.size, trainer.length + 1
    tokens = jax.ShapeDtypeStruct(shape, "int32", sharding=by_rows)
    jax.clear_caches()
    start = cpu_seconds()
    program = jax.jit(step, donate_argnums=(0, 1)).lower(*state, tokens).compile()
    return program, cpu_seconds() - start


def row(trainer: Trainer, wire_dtype: str | None, repeats: int) -> list[str]:
    """Returns the costs of one step."""
    programs, seconds = zip(
        *(compiled(trainer, wire_dtype) for _ in range(repeats)), strict=True
    )
    peak = peak_bytes(programs[0])
    work = programs[0].cost_analysis()  # None for GPUs that are not there
    sent = dj.communication_cost(programs[0]).bytes_by_axis
    across = sum(size for axes, size in sent.items() if "replica" in axes)
    workers, devices = trainer.devices.shape
    entries = sum(math.prod(x.shape) for x in jax.tree.leaves(trainer.shapes)) / devices
    per_entry = BYTES_OF_64_ENTRIES[wire_dtype] / 64 if wire_dtype else 4
    return [
        wire_dtype or "original",
        f"{np.median(seconds):.1f}",
        f"{work['flops'] / 1e9:.4g}" if work else "",
        f"{peak / 1e9:.3g}",
        f"{across / 1e6:.4g}",
        f"{2 * (workers - 1) / workers * entries * per_entry / 1e6:.4g}",
        f"{(sum(sent.values()) - across) / 1e6:.4g}",
    ]


def main() -> None:
    """Runs the benchmark and prints one table per model."""
    parser = command.parser(__doc__)
    add = parser.add_argument
    add("--models", nargs="+", choices=TRAINERS, default=[*TRAINERS])
    add(
        "--wire-dtypes",
        nargs="+",
        choices=BYTES_OF_64_ENTRIES,
        default=["int8", "int4"],
    )
    add("--repeats", type=int, default=3, help="of each compilation")
    options = parser.parse_args()
    jax.config.update("jax_num_cpu_devices", 8)
    header = "step", "seconds to compile", "GFLOP", "peak GB"
    header += "MB between workers", "by the formula", "MB within a worker"
    for name in options.models:
        trainer = TRAINERS[name]()
        rows = (row(trainer, x, options.repeats) for x in (None, *options.wire_dtypes))
        print_table(name, header, rows, ["Per device. Compiled, and not run."])


if __name__ == "__main__":
    command.run(main)
