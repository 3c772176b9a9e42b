"""The flat rule, compiled for one piece of a model; see `_bands`."""

import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._rules import flat_rule as rule
from decentral_jax._rules.block_rule import BITS, Message
from decentral_jax._rules.flat_rule import Change, Mean, Move, Rule, Sums
from decentral_jax.sites._arrays._bands import BandPiece
from decentral_jax.sites._arrays._block_kernels import HALF
from decentral_jax.sites._arrays._host import FLOAT
from decentral_jax.sites._files import Body


def from_bytes(
    pieces: Sequence[BandPiece], body: Body, *, is_mean: bool = False
) -> list[Any]:
    """Returns views of a part: for each piece its tiles' `Change`, or their `Mean`."""
    rest, found = np.frombuffer(body, np.uint8), []

    def take(dtype: Any, *shape: int) -> Any:
        nonlocal rest
        content, rest = np.split(rest, [np.dtype(dtype).itemsize * math.prod(shape)])
        return content.view(dtype).reshape(shape)

    for piece in pieces:
        tiles, (height, width) = piece.tiles, piece.band.tile
        planes = take(np.uint8, tiles, BITS, math.ceil(height * width / 8))
        turns = Message(planes, take(HALF, tiles, BITS, height, 1))
        change = Change(turns, take(HALF, tiles, height, 1))
        found.append(Mean(change, take(HALF, tiles)) if is_mean else change)
    return found


def _tiles(bands: jax.Array) -> jax.Array:
    _, height, _, width = bands.shape
    return bands.swapaxes(1, 2).reshape(-1, height, width)


def _like(piece: BandPiece) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(piece.band.tile, FLOAT)


@jax.jit
def compress(start: Any, sent: Any) -> tuple[Change, jax.Array]:
    """Returns the change of a piece, and its squared norm."""
    difference = start - sent
    change = jax.vmap(rule.change)(_tiles(start), _tiles(difference))
    return change, jnp.sum(difference**2)


def average(
    piece: BandPiece, changes: Sequence[Change], shares: Sequence[float], numbers: Rule
) -> Move:
    """Returns the flattened mean of any number of changes, with the same programs."""
    tiles, like = piece.tiles, _like(piece)
    sums = _zeros(tiles, like)
    for change, share in zip(changes, shares, strict=True):
        sums = _add(sums, change, np.float32(share), like)
    return _move(sums, np.float32(np.linalg.norm(shares)), numbers)


@functools.partial(jax.jit, static_argnums=(0, 1))
def _zeros(tiles: int, like: jax.ShapeDtypeStruct) -> Sums:
    rows = tiles, like.shape[0], 1
    shapes = (tiles, *like.shape), (tiles, *like.shape), rows, rows
    return Sums(*(jnp.zeros(shape, FLOAT) for shape in shapes))


@functools.partial(jax.jit, static_argnums=3, donate_argnums=0)
def _add(sums: Sums, change: Change, share: Any, like: jax.ShapeDtypeStruct) -> Sums:
    terms = jax.vmap(lambda x: rule.terms_of(x, like))(change)
    return jax.tree.map(lambda total, term: total + share * term, sums, terms)


@functools.partial(jax.jit, static_argnums=2)
def _move(sums: Sums, norm_of_shares: Any, numbers: Rule) -> Move:
    return jax.vmap(lambda x: rule.move_of(x, norm_of_shares, numbers))(sums)


compress_move = jax.jit(jax.vmap(rule.compressed))


def decode_mean(piece: BandPiece, mean: Mean) -> Move:
    """Returns the same as `average`, from a result of `compress_move`."""
    return _decode_mean(mean, _like(piece))


@functools.partial(jax.jit, static_argnums=1)
def _decode_mean(mean: Mean, like: jax.ShapeDtypeStruct) -> Move:
    return jax.vmap(lambda x: rule.decoded(x, like))(mean)


@functools.partial(jax.jit, static_argnums=3)
def outer_step(
    params: Any,
    momentum: Any,
    move: Move,
    numbers: Rule,
    steps: Any,
    remaining: Any,
    negligible: Any,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the next params and momentum, and sums for the mean agreement."""
    bands, height, across, width = params.shape
    take_step = functools.partial(
        rule.outer_step,
        rule=numbers,
        steps=steps,
        remaining=remaining,
        negligible=negligible,
    )
    step, momentum = (
        x.reshape(bands, across, height, width).swapaxes(1, 2)
        for x in jax.vmap(take_step)(_tiles(params), _tiles(momentum), move)
    )
    sizes = height * width * jnp.any(move.turn != 0, (1, 2)).astype(FLOAT)
    return params - step, momentum, jnp.stack([sizes @ move.agreement, sizes.sum()])


def compile_for(numbers: Rule, piece: BandPiece) -> None:
    """Compiles all that an exchange needs for pieces of one shape."""
    zeros = piece.in_vector(np.zeros(piece.bands * piece.band.size, FLOAT))
    change, _ = jax.device_get(compress(zeros, zeros))
    mean = jax.device_get(compress_move(average(piece, [change], [1.0], numbers)))
    one = np.float32(1)
    outer_step(zeros, zeros, decode_mean(piece, mean), numbers, one, one, one)
