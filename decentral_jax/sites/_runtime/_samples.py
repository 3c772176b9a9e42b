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


def highest(scores: np.ndarray, count: int) -> list[int]:
    """Returns the indices of the highest scores; of equal ones, from all over."""
    scattered = np.arange(len(scores)) * GOLDEN % 1
    return np.lexsort((scattered, -scores))[:count].tolist()


def first_shard(leaf: Any) -> Any:
    """Returns the part of a leaf that is on this process's first device."""
    if not isinstance(leaf, jax.Array):
        return np.asarray(leaf)
    return leaf if leaf.sharding.num_devices == 1 else leaf.addressable_data(0)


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
        self._pending: list[tuple[list[int], Any]] = []
        places = collections.defaultdict(list)
        for number, shard in enumerate(shards):
            places[getattr(shard, "sharding", None)].append(number)
        for place, numbers in places.items():
            group = [shards[k] for k in numbers]
            if place is None or is_offloaded(place):
                self._rows[numbers] = [row(_on_host(x), width) for x in group]
            else:
                with jax.set_mesh(None):
                    self._pending.append((numbers, _rows(group, width)))

    @property
    def is_ready(self) -> bool:
        return all(rows.is_ready() for _, rows in self._pending)

    @property
    def rows(self) -> np.ndarray:
        """The entries, `[shards, width]`, for which it may wait."""
        for numbers, rows in self._pending:
            self._rows[numbers] = _on_host(rows)
        self._pending = []
        return self._rows

    def keep(self, numbers: list[int]) -> None:
        """Forgets all shards but some. It may wait."""
        self._rows = self.rows[numbers]
        self.shapes = [self.shapes[k] for k in numbers]


def _on_host(array: Any) -> np.ndarray:
    # This runs in every step, and `jax.device_get` takes three times as long.
    with jax.transfer_guard_device_to_host("allow"):
        return np.asarray(array)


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
