"""The streaming rule, compiled for one piece of a model, and run on all cores.

All arrays are on the host, so that a site needs no memory on its accelerators.
"""

import concurrent.futures
import functools
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._rules import block_rule as rule
from decentral_jax._rules.block_rule import BITS, Message
from decentral_jax.sites._arrays._fragments import BlockPiece
from decentral_jax.sites._arrays._host import FLOAT, on_host
from decentral_jax.sites._files import Body

Result = TypeVar("Result")

HALF = np.dtype(jnp.bfloat16)
# More threads would mostly wait for the memory.
MOST_THREADS = 16


class Merged(NamedTuple):
    """The compressed mean of a piece."""

    message: Message
    agreement: Any  # shape=(blocks, 1), dtype=bfloat16


class Step(NamedTuple):
    """The arguments of `outer_step` that all pieces of a round share."""

    rule: rule.Rule
    steps: float
    remaining: float
    stretch: float


@functools.cache
def _pool(process: int) -> concurrent.futures.Executor:
    """Returns the threads of a process. A forked one does not have its parent's."""
    cores = len(getattr(os, "sched_getaffinity", lambda _: ())(0)) or os.cpu_count()
    return concurrent.futures.ThreadPoolExecutor(min(cores or 1, MOST_THREADS))


def for_each(
    function: Callable[..., Result], *arguments: Iterable[Any]
) -> list[Result]:
    """Maps a function that calls the kernels below, in several threads."""

    def call(*own: Any) -> Result:
        with on_host():
            return function(*own)

    return list(_pool(os.getpid()).map(call, *arguments))


def to_bytes(tree: Any) -> bytes:
    """Returns a list of `Message` or `Merged` as a part."""
    return b"".join(np.asarray(x).tobytes() for x in jax.tree.leaves(tree))


def from_bytes(
    pieces: Sequence[BlockPiece], body: Body, *, is_mean: bool = False
) -> list:
    """Returns views of a part: one `Message` per piece, or one `Merged`."""
    content: Any = np.frombuffer(body, np.uint8)
    end, found = 0, []
    for piece in pieces:
        start, end = end, end + piece.nbytes(is_mean=is_mean)
        middle = end - HALF.itemsize * piece.blocks * (BITS + is_mean)
        numbers = content[middle:end].view(HALF).reshape(-1, piece.blocks, 1)
        message = Message(content[start:middle].reshape(BITS, -1), numbers[:BITS])
        found.append(Merged(message, numbers[BITS]) if is_mean else message)
    return found


def _like(piece: BlockPiece) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct((piece.blocks, piece.length), FLOAT)


@jax.jit
def compress(start: Any, sent: Any, residual: Any) -> tuple[Message, Any, Any]:
    """Returns the message, the next residual, and the squared norm."""
    change = start - sent
    pending = change + residual.astype(FLOAT)
    message = rule.encode(pending)
    left = pending - rule.decode(message, pending)
    return message, left.astype(residual.dtype), jnp.sum(rule.squared_norms(change))


def average(
    piece: BlockPiece, messages: Sequence[Message], shares: Sequence[float]
) -> tuple[Any, Any]:
    """Returns the weighted mean of messages, and its agreement."""
    sums = _zeros(_like(piece))
    for message, share in zip(messages, shares, strict=True):
        sums = _add(sums, message, np.float32(share))
    return sums[0], _agreement(*sums, np.float32(np.linalg.norm(shares)))


@functools.partial(jax.jit, static_argnums=0)
def _zeros(like: jax.ShapeDtypeStruct) -> tuple[Any, Any]:
    return jnp.zeros(like.shape, FLOAT), jnp.zeros((like.shape[0], 1), FLOAT)


@jax.jit(donate_argnums=0)
def _add(sums: tuple[Any, Any], message: Message, share: Any) -> tuple[Any, Any]:
    change = rule.decode(message, sums[0])
    return sums[0] + share * change, sums[1] + share * rule.squared_norms(change)


# Only the norm of the shares matters, which one program takes for any number of them.
_agreement = jax.jit(rule.agreement_of)


@jax.jit
def compress_mean(mean: Any, agreement: Any) -> Merged:
    return Merged(rule.encode(mean), agreement.astype(HALF))


def decode_mean(piece: BlockPiece, merged: Merged) -> tuple[Any, Any]:
    """Returns the same as `average`, from a result of `compress_mean`."""
    return _decode_mean(_like(piece), merged)


@functools.partial(jax.jit, static_argnums=0)
def _decode_mean(like: jax.ShapeDtypeStruct, merged: Merged) -> tuple[Any, Any]:
    return rule.decode(merged.message, like), merged.agreement.astype(FLOAT)


@jax.jit
def outer_step(
    params: Any, momentum: Any, mean: Any, agreement: Any, step: Step
) -> tuple[Any, Any, Any]:
    """Returns the next params and momentum, and sums for the mean agreement."""
    results = rule.outer_step(params, momentum, mean, agreement, **step._asdict())
    moves = (rule.squared_norms(mean) > 0).astype(FLOAT)
    return *results, jnp.stack([jnp.sum(moves * agreement), jnp.sum(moves)])


def compile_for(piece: BlockPiece) -> None:
    """Compiles all that an exchange needs for pieces of one shape."""
    zeros = np.zeros((piece.blocks, piece.length), FLOAT)
    message, _, _ = jax.device_get(compress(zeros, zeros, zeros.astype(HALF)))
    merged = jax.device_get(compress_mean(*average(piece, [message], [1.0])))
    step = jax.tree.map(np.float32, Step(rule.Rule(), 1.0, 1.0, 1.0))
    outer_step(zeros, zeros, *decode_mean(piece, merged), step)
