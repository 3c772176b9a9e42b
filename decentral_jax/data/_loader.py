"""Batches of all workers from arrays in memory."""

import logging
import math
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from decentral_jax._core.checks import check_int, check_unmasked
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.wording import counted
from decentral_jax._workers._workers import Workers, check_workers
from decentral_jax.data._examples import (
    as_examples,
    check_equal_in_processes,
    permutation,
    random_bits,
)

logger = logging.getLogger(__package__)

# What a position has as "shards", unless that is the checksum of other shards.
DEALT = "dealt"  # by the seed
IN_TURN = None  # worker i of n has the examples i, i + n, and so on


class Loader(Iterator[PyTree]):
    """Reads batches for all workers from NumPy arrays.

    Each worker has its own *shard* of the examples, and reads it again and again. At
    the end of each pass, it skips any leftover examples that do not fill a batch.

    `next(loader)` returns a pytree like `data`, with NumPy arrays
    `[workers, batch_size, ...]` for the workers of the calling process. Pass it to a
    step of `workers.spmd`, or wrap the loader in `dj.data.prefetch` to put batches on
    the devices ahead of time. :doc:`/training` has the details.

    Args:
      data: A pytree of NumPy arrays `[examples, ...]`, such as `(images, labels)`.
        Memory-mapped arrays (`np.load(path, mmap_mode="r")`) are read batch by batch.
        In a job with several processes, create the loader in each, with the same data.
        With `shards`, a process needs only its own workers' examples, in arrays that
        have the length of the whole data set.
      workers: The workers that receive the batches.
      batch_size: Number of examples per worker in each batch. It must not exceed the
        size of the smallest shard.
      shards: One array of example indices per worker, in the order of the workers'
        indices. Shards may have different sizes, and may overlap. By default, the seed
        deals each n consecutive examples out to the n workers.
      seed: Seed for dealing and shuffling. Each pass has a new order. With None, worker
        i of n by default has the examples i, i + n, and so on, and each worker reads
        its shard in order. In that case, the examples left over after the last full
        batch are the same in every pass, so they are never used.
      epochs: Number of passes over the largest shard after which the iterator ends.
        Each such pass is an epoch. By default, the iterator never ends. A loader does
        not restart after its last epoch: another `for` loop over it yields no batches.

    Attributes:
      batches_per_epoch: Number of batches in an epoch, which is one pass over the
        largest shard.

    Example:
      >>> import decentral_jax as dj, numpy as np
      >>> workers = dj.Workers(2)
      >>> loader = dj.data.Loader(np.arange(10), workers, batch_size=2, seed=None)
      >>> next(loader)
      array([[0, 2],
             [1, 3]])
      >>> loader.get_state()["batches"]
      1
    """

    def __init__(
        self,
        data: PyTree,
        workers: Workers,
        batch_size: int,
        *,
        shards: Sequence[Any] | None = None,
        seed: int | None = 0,
        epochs: int | None = None,
    ):
        self._data, self._num_examples = as_examples(data)
        self._workers = check_workers(workers)
        self._batch_size = check_int("batch_size", batch_size, minimum=1)
        self._seed = None if seed is None else check_int("seed", seed, minimum=0)
        self._epochs = math.inf if epochs is None else check_int("epochs", epochs, 1)
        n = workers.num_workers
        self._shards = None
        self._shards_id: int | str | None = IN_TURN if seed is None else DEALT
        sizes = [len(range(worker, self._num_examples, n)) for worker in range(n)]
        if shards is not None:
            self._shards = _as_shards(shards, n, self._num_examples)
            content = [shard.astype("<i8").tobytes() + b";" for shard in self._shards]
            self._shards_id = zlib.crc32(b"".join(content))
            sizes = list(map(len, self._shards))
        # The number of full batches in one pass of each worker.
        self._passes = [size // self._batch_size for size in sizes]
        if min(self._passes) == 0:
            worker = int(np.argmin(sizes))
            raise ValueError(
                f"batch_size={batch_size} is more than worker {worker}'s "
                f"{counted(sizes[worker], 'example')}: pass a smaller batch_size, or "
                "larger shards."
            )
        self.batches_per_epoch = max(self._passes)
        self._batches = 0  # returned so far
        # The latest pass of each worker in this process, and its order.
        self._orders: dict[int, tuple[int, np.ndarray]] = {}
        if self._shards_id == DEALT:
            remedy = (
                "say which examples each worker has, as in "
                f"shards=[range(i, {self._num_examples}, {n}) for i in range({n})]"
            )
            check_equal_in_processes(self._data, self._num_examples, workers, remedy)

    def __next__(self) -> PyTree:
        """Returns the next batch of the workers in this process.

        Its NumPy arrays are `[workers, batch_size, ...]`, for
        `workers.shard(batch, local=True)`.
        """
        if self._batches >= self._epochs * self.batches_per_epoch:
            raise StopIteration
        local = self._workers.local
        rows = np.stack([self._rows(int(worker)) for worker in local.flat])
        rows = rows.reshape(*local.shape, self._batch_size)
        batch = jax.tree.map(lambda x: x[rows], self._data)
        self._batches += 1
        return batch

    def get_state(self) -> dict[str, Any]:
        """Returns the loader's position in the data, as a dictionary.

        The entry `"batches"` is the index of the next batch, counted from 0. To save
        the position, pass the dictionary as the argument `data` of `Checkpoints.save`.
        """
        return {
            "batches": self._batches,
            "examples": self._num_examples,
            "workers": dict(self._workers.sizes),
            "batch_size": self._batch_size,
            "seed": self._seed,
            "shards": self._shards_id,
        }

    def set_state(self, state: dict[str, Any]) -> None:
        """Continues reading at `state`, a position that `get_state` has returned.

        The position may come from another loader, such as that of an earlier run. Both
        loaders must have the same `data` and `seed`. Their `batch_size` and `shards`
        may differ only if their workers differ too, in number, grouping, or axis names.

        After an allowed change of `batch_size`, `shards`, or the number of workers, the
        loader continues in a new order, after about as many examples as had been read.
        """
        if state is None:
            raise ValueError(
                "state must be a position from get_state, got None: the checkpoint was "
                "saved without one. Pass data=loader.get_state() to save."
            )
        own = self.get_state()
        reset = state.get("workers", own["workers"]) != own["workers"]
        num_saved = math.prod(state.get("workers", {}).values())
        has_same_number = num_saved == self._workers.num_workers
        if has_same_number and "shards" in state and self._can_read(state["shards"]):
            own["shards"] = state["shards"]  # The workers keep their shards.
        free = {"batches", *(("workers", "batch_size", "shards") if reset else ())}
        for name, expected in own.items():
            if name not in state or (name not in free and state[name] != expected):
                raise ValueError(
                    f"state must be of the same loader: it has {name}="
                    f"{state.get(name)!r}, this loader has {expected!r}. Pass the same "
                    "arguments to Loader; or, to continue in a different order, set "
                    "only the position: "
                    'set_state({**loader.get_state(), "batches": ...}).'
                )
        batches = check_int('state["batches"]', state["batches"], minimum=0)
        if _order_of(state) != _order_of(own):
            sizes = [math.prod(x["workers"].values()) for x in (state, own)]
            examples = batches * state["batch_size"] * sizes[0]
            batches = examples // (self._batch_size * sizes[1])
            logger.info(
                "the position is of workers %s, but this loader has %s: it continues "
                "after about as many examples, in a different order",
                state["workers"],
                own["workers"],
            )
        self._batches = batches
        self._shards_id = own["shards"]
        self._orders.clear()

    def _can_read(self, shards_id: int | str | None) -> bool:
        """Returns whether the arguments of this loader allow a position's shards."""
        if self._shards is None:
            return shards_id in (DEALT, IN_TURN)
        n = len(self._shards)
        in_turn = (np.arange(worker, self._num_examples, n) for worker in range(n))
        return shards_id is IN_TURN and all(map(np.array_equal, self._shards, in_turn))

    def _shard(self, worker: int) -> np.ndarray:
        """Returns the numbers of a worker's examples."""
        if self._shards is not None:
            return self._shards[worker]
        n = self._workers.num_workers
        shard = np.arange(worker, self._num_examples, n)
        if self._shards_id == DEALT and self._seed is not None:
            # Each full round of n examples begins at a random worker. So no period in
            # the data reaches a worker, and sorted data are still divided evenly.
            rounds = self._num_examples // n
            shifts = (random_bits(rounds, self._seed) % np.uint64(n)).astype(np.int64)
            shard[:rounds] += (worker + shifts) % n - worker
        return shard

    def _rows(self, worker: int) -> np.ndarray:
        """Returns the numbers of the examples in a worker's next batch."""
        number, batch = divmod(self._batches, self._passes[worker])
        latest, order = self._orders.get(worker, (None, None))
        if order is None or latest != number:
            order = self._shard(worker)
            if self._seed is not None:
                order = order[permutation(len(order), self._seed, worker, number)]
            self._orders[worker] = number, order
        return order[batch * self._batch_size : (batch + 1) * self._batch_size]


def _order_of(position: dict[str, Any]) -> tuple[int, int, Any]:
    """Returns what determines the order of examples, besides the data and the seed."""
    num_workers = math.prod(position["workers"].values())
    return num_workers, position["batch_size"], position["shards"]


def _as_shards(shards: Sequence[Any], n: int, num_examples: int) -> list[np.ndarray]:
    """Returns the shards as arrays of integers."""
    if len(shards) != n:
        raise ValueError(
            f"shards must have one entry per worker, got {len(shards)} for "
            f"{counted(n, 'worker')}."
        )
    arrays = []
    for worker, shard in enumerate(shards):
        check_unmasked("shards", shard, f"[{worker}]")
        shard = np.asarray(shard)
        if shard.ndim != 1 or not np.issubdtype(shard.dtype, np.integer):
            raise TypeError(
                f"shards[{worker}] must be a list of numbers of examples, got dtype "
                f"{shard.dtype} and shape {shard.shape}: pass integers, for example "
                "np.flatnonzero(labels == 3)."
            )
        if shard.size and not 0 <= shard.min() <= shard.max() < num_examples:
            raise ValueError(
                f"shards[{worker}] must hold numbers from 0 to {num_examples - 1}, got "
                f"{shard.min()} to {shard.max()}."
            )
        arrays.append(shard.astype(np.int64))
    return arrays


def split(data: PyTree, workers: Workers) -> tuple[PyTree, np.ndarray]:
    """Divides examples into equally large parts, one for each worker.

    Use it for test data. Worker i of n gets the examples i, i + n, and so on. Parts
    that are one example short are padded with example 0, which then has the weight 0.

    Args:
      data: A pytree of NumPy arrays `[examples, ...]`.
      workers: The workers that receive the examples.

    Returns:
      A pair `(parts, weight)`, for `workers.shard`. `parts` is a pytree like `data`,
      with arrays `[workers, examples_per_worker, ...]`. `weight` is a float32 array
      `[workers, examples_per_worker]`. It is equal for all real examples, and its mean
      is 1, so the mean of `weight * metric` is the metric's mean over `data`. With
      groups of workers, both shapes begin with all worker axes.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, numpy as np
      >>> workers = dj.Workers(2)
      >>> x, weight = dj.data.split(np.array([1.0, 2.0, 6.0], np.float32), workers)
      >>> mean = workers.spmd(lambda x, w: dj.average(jnp.mean(w * x)))
      >>> workers.gather(mean(*workers.shard((x, weight)))).round(3)
      array([3., 3.], dtype=float32)
    """
    data, num_examples = as_examples(data)
    if num_examples == 0:
        raise ValueError("data must hold at least one example, got none.")
    n = check_workers(workers).num_workers
    rows = np.arange(-(-num_examples // n) * n).reshape(-1, n).T
    exists = rows < num_examples
    weight = (exists * (rows.size / num_examples)).astype(np.float32)
    # One row per worker, in the shape of the workers.
    rows = np.where(exists, rows, 0).reshape(*workers.shape, -1)
    return jax.tree.map(lambda x: x[rows], data), weight.reshape(rows.shape)
