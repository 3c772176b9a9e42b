"""The model of the compiled programs: a transformer."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.sharding import PartitionSpec

from decentral_jax._core.numbers import PyTree

CONTEXT = 1024
ACTIVATIONS = jnp.bfloat16  # the parameters are float32


class Size(NamedTuple):
    """Sizes of a transformer."""

    vocabulary: int
    width: int
    layers: int
    heads: int
    unroll: bool = False  # whether the program repeats the layers, in place of a loop


SIZES = {
    "tiny": Size(512, 128, 2, 4),  # 0.6 million parameters
    "42M": Size(32_768, 512, 8, 8),
    "124M": Size(50_304, 768, 12, 12),
    "304M": Size(50_304, 1024, 20, 16),
}


class Block(nnx.Module):
    """Causal attention and a feed-forward network, each on normalized inputs."""

    def __init__(self, size: Size, rngs: nnx.Rngs):
        width = size.width
        self.heads = size.heads
        self.norm1 = nnx.LayerNorm(width, dtype=ACTIVATIONS, rngs=rngs)
        self.attention_in = nnx.Linear(width, 3 * width, dtype=ACTIVATIONS, rngs=rngs)
        self.attention_out = nnx.Linear(width, width, dtype=ACTIVATIONS, rngs=rngs)
        self.norm2 = nnx.LayerNorm(width, dtype=ACTIVATIONS, rngs=rngs)
        self.wide = nnx.Linear(width, 4 * width, dtype=ACTIVATIONS, rngs=rngs)
        self.narrow = nnx.Linear(4 * width, width, dtype=ACTIVATIONS, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps activations `[batch, length, width]` to the same shape."""
        batch, length, width = x.shape
        shape = batch, length, 3, self.heads, width // self.heads
        query, key, value = jnp.moveaxis(
            self.attention_in(self.norm1(x)).reshape(shape), 2, 0
        )
        attended = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(attended.reshape(x.shape))
        return x + self.narrow(nnx.gelu(self.wide(self.norm2(x))))


class Decoder(nnx.Module):
    """A transformer whose layers are one scanned block with stacked parameters.

    If a worker has several chips, on the axis "fsdp", they divide its sequences.
    """

    def __init__(self, size: Size, rngs: nnx.Rngs):
        @nnx.split_rngs(splits=size.layers)
        @nnx.vmap(in_axes=0, out_axes=0)
        def blocks(rngs):
            return Block(size, rngs)

        self.tokens = nnx.Embed(
            size.vocabulary, size.width, dtype=ACTIVATIONS, rngs=rngs
        )
        self.positions = nnx.Embed(CONTEXT, size.width, dtype=ACTIVATIONS, rngs=rngs)
        self.blocks = blocks(rngs)
        self.unroll = size.unroll
        self.norm = nnx.LayerNorm(size.width, dtype=ACTIVATIONS, rngs=rngs)

    def __call__(self, tokens: jax.Array) -> jax.Array:
        """Maps tokens `[batch, length]` to logits `[batch, length, vocabulary]`."""

        # The backward pass computes the activations of a layer again.
        @nnx.scan(in_axes=(nnx.Carry, 0), out_axes=nnx.Carry, unroll=self.unroll)
        @nnx.remat(prevent_cse=False)
        def forward(x, block):
            return _by_sequence(block(x))

        x = self.tokens(tokens) + self.positions(jnp.arange(tokens.shape[-1]))
        x = _by_sequence(x)
        return self.tokens.attend(self.norm(forward(x, self.blocks)))


def _by_sequence(x: jax.Array) -> jax.Array:
    """Splits activations like the tokens. XLA could split them like the weights."""
    if "fsdp" not in jax.sharding.get_abstract_mesh().axis_names:
        return x
    return jax.lax.with_sharding_constraint(x, PartitionSpec("fsdp"))


def abstract(size: Size) -> tuple[PyTree, Callable[[PyTree, jax.Array], jax.Array]]:
    """Returns a model without allocating it.

    Returns:
      The shapes of the parameters, and the loss as a function of parameters and tokens
      `[batch, CONTEXT]`.
    """
    model = nnx.eval_shape(lambda: Decoder(size, nnx.Rngs(0)))
    definition, params = nnx.split(model, nnx.Param)

    def loss(params, tokens):
        logits = nnx.merge(definition, params)(tokens)[:, :-1].astype(jnp.float32)
        return optax.softmax_cross_entropy_with_integer_labels(
            logits, tokens[:, 1:]
        ).mean()

    return params, loss


def fsdp(params: PyTree) -> PyTree:
    """Splits the longer dimension of every matrix over the axis "fsdp".

    Other arrays stay whole. The axis of stacked layers is not split, because every
    device needs every layer.
    """

    def split(path, x):
        stacked = "blocks" in jax.tree_util.keystr(path)
        dims = x.shape[stacked:]
        if len(dims) < 2:
            return PartitionSpec()
        entries: list[str | None] = [None] * x.ndim
        entries[stacked + dims.index(max(dims))] = "fsdp"
        return PartitionSpec(*entries)

    return jax.tree.map_with_path(split, params)
