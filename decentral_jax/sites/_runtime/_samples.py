"""A few entries from all over a model, which can be taken without waiting for it."""

import collections
import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax.sites._runtime._leaves import is_offloaded

MOST_LEAVES = 128
ENTRIES = 4096  # of a sample, which its leaves share equally
GOLDEN = (math.sqrt(5) - 1) / 2


def _spread(length: int, count: int) -> np.ndarray:
    """Returns indices that cover a range evenly, without meeting any of its strides."""
    return (np.arange(count) * GOLDEN % 1 * length).astype(np.int64)


def sampled_names(sizes: dict[str, int]) -> list[str]:
    """Returns the leaves to sample, given the sizes of all."""
    names = [name for name, size in sizes.items() if size]
    if len(names) <= MOST_LEAVES:
        return names
    chosen = [names[k] for k in _spread(len(names), MOST_LEAVES - 1)]
    return list(dict.fromkeys([max(names, key=sizes.__getitem__), *chosen]))


def first_shard(leaf: Any) -> Any:
    """Returns the part of a leaf that is on this process's first device."""
    return leaf.addressable_data(0) if isinstance(leaf, jax.Array) else np.asarray(leaf)


def first_shard_of(whole: np.ndarray, like: Any) -> np.ndarray:
    """Returns the part of an array that `first_shard` takes of another one."""
    if not isinstance(like, jax.Array):
        return whole
    return whole[like.addressable_shards[0].index]


class Sample:
    """A row of entries from each of some shards. It outlives their donation.

    Attributes:
      shapes: Of the shards. Only samples with equal ones can be compared.
    """

    def __init__(self, shards: Sequence[Any], width: int):
        self.shapes = [shard.shape for shard in shards]
        self._rows = np.empty((len(shards), width), np.float32)
        on_devices = collections.defaultdict(list)
        with jax.set_mesh(None), jax.transfer_guard("allow"):
            for number, shard in enumerate(shards):
                if isinstance(shard, jax.Array) and not is_offloaded(shard.sharding):
                    on_devices[shard.sharding].append(number)
                else:
                    self._rows[number] = row(np.asarray(shard), width)
            self._pending = [
                (numbers, _rows([shards[k] for k in numbers], width))
                for numbers in on_devices.values()
            ]

    @property
    def is_ready(self) -> bool:
        return all(rows.is_ready() for _, rows in self._pending)

    @property
    def rows(self) -> np.ndarray:
        """The entries, `[shards, width]`, for which it may wait."""
        for numbers, rows in self._pending:
            self._rows[numbers] = jax.device_get(rows)
        self._pending = []
        return self._rows


@functools.cache
def _indices(shape: tuple[int, ...], width: int) -> tuple[np.ndarray, ...]:
    indices = np.unravel_index(_spread(math.prod(shape), width), shape)
    return tuple(x.astype(np.int32) if max(shape) < 2**31 else x for x in indices)


def row(shard: Any, width: int) -> Any:
    """Returns the entries that a sample has of a shard."""
    shard = shard.reshape(shard.shape or (1,))
    return shard[_indices(shard.shape, width)]


@jax.jit(static_argnums=1)
def _rows(shards: list[jax.Array], width: int) -> jax.Array:
    return jnp.stack([row(shard, width).astype(jnp.float32) for shard in shards])
