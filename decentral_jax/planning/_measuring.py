"""Measures the network between workers, with messages of JAX."""

import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax import lax

from decentral_jax import compression, topology
from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.mixing import mix
from decentral_jax._core.checks import check_int
from decentral_jax._workers import Workers
from decentral_jax.planning._network import Network

# Number of small messages whose mean time is the latency.
HOPS = 17


def _signs(_: WorkerAxis, x: jax.Array) -> jax.Array:
    codec, key = compression.sign(), jax.random.key(0)
    return codec.decompress(key, codec.compress(key, x), x)


def _passed_on(axis: WorkerAxis, x: jax.Array) -> jax.Array:
    own = np.eye(axis.size)
    return mix(
        x, topology.Topology((own + np.roll(own, 1, 0)) / 2), axis_name=axis.name
    )


# What all workers do together, by its name in `Network.measured`: functions of the
# worker axis and an array with one row per worker, and how many times its bytes each of
# n workers sends or compresses.
OTHERS: dict[str, tuple[Callable, Callable[[int], float]]] = {
    "all-reduce": (lambda axis, x: axis.mean(x), lambda n: 2 * (n - 1) / n),
    "all-gather": (lambda axis, x: axis.gather(x[0]), lambda n: (n - 1) / n),
    "all-to-all": (lambda axis, x: axis.all_to_all(x), lambda n: (n - 1) / n),
    "ppermute": (_passed_on, lambda _: 1.0),
    "sign": (_signs, lambda _: 1.0),
}


def measure(workers: Workers, *, size: int = 1_000_000, repeats: int = 3) -> Network:
    """Measures the bandwidths and latencies between workers, with JAX's collectives.

    It times messages between all pairs of workers, four collectives, and compression;
    see :doc:`/slow_networks`. All processes must call this function together.

    Args:
      workers: Exactly one worker per process, as in `dj.Workers(jax.process_count())`,
        even if you train with more. A process cannot time several workers separately.
        `workers.axis_name` must be a single name, not a tuple of names.
      size: Size in bytes of the messages that measure the bandwidth, at least 1024.
      repeats: How often to repeat each measurement. The fastest time counts.

    Returns:
      A `Network` with the measurements, which you can pass to `dj.planning.plan`.
    """
    check_int("size", size, 1024)
    check_int("repeats", repeats, 1)
    n, axis_name = workers.num_workers, workers.axis_name
    if n != jax.process_count() or isinstance(axis_name, tuple):
        raise ValueError(
            f"workers must be one per process, got {workers!r} for "
            f"{jax.process_count()} processes: a process cannot time the messages of "
            "several workers separately. Start several processes, for example with "
            "python -m decentral_jax.launch, call dj.initialize() in each, and pass "
            "dj.Workers(jax.process_count())."
        )
    if n == 1:
        return Network(1.0, 0.0, 1)
    # Each process fills one column: its exchanges with each partner, and the others.
    i, seconds = jax.process_index(), np.zeros((3, n + len(OTHERS), n), np.float32)
    for partners in _pairings(n):
        pairs = topology.Topology((np.eye(n) + np.eye(n)[partners]) / 2)
        exchange = functools.partial(mix, topology=pairs, axis_name=axis_name)
        seconds[:, partners[i], i] = _times(workers, exchange, size, repeats)
    for row, (act, _) in enumerate(OTHERS.values(), n):
        exchange = functools.partial(_on_axis, act, axis_name)
        seconds[:, row, i] = _times(workers, exchange, size, repeats)
    columns = workers.spmd(lambda x: WorkerAxis.bind(axis_name).total(x))(
        workers.shard(np.stack([seconds] * n))
    )
    found = np.asarray(columns.addressable_shards[0].data[0], np.float64)
    # Both workers of a pair time the same exchange. The slower clock was delayed.
    pairs = np.minimum(found[:, :n], found[:, :n].swapaxes(1, 2))
    latency, bandwidth = _speeds(pairs, size)
    others = {}
    for row, (name, (_, copies)) in enumerate(OTHERS.items(), n):
        least, speed = _speeds(found[:, row].mean(-1), copies(n) * size)
        others[name] = float(least), float(speed)
    return Network(bandwidth, latency, n, others)


def _pairings(n: int) -> list[list[int]]:
    """Returns rounds of pairs in which each of `n` workers meets all others once.

    Returns:
      For each round, the partner of each worker: itself if it has none.
    """
    # In round r, the partners i and j satisfy i + j = r modulo an odd number of places.
    # The worker that would meet itself meets the last one, if n is even.
    places = n - 1 + n % 2
    rounds = []
    for r in range(places):
        partners = [(r - i) % places for i in range(places)]
        if n % 2 == 0:
            alone = next(i for i in range(places) if partners[i] == i)
            partners[alone] = n - 1
            partners.append(alone)
        rounds.append(partners)
    return rounds


def _on_axis(act: Callable, axis_name: AxisName, x: jax.Array) -> jax.Array:
    return act(WorkerAxis.bind(axis_name), x)


def _repeated(x: jax.Array, hops: Any, exchange: Callable) -> jax.Array:
    return lax.fori_loop(0, hops, lambda _, x: exchange(x), x)


def _times(
    workers: Workers,
    exchange: Callable[[jax.Array], jax.Array],
    size: int,
    repeats: int,
) -> np.ndarray:
    """Measures an exchange of arrays with one row per worker, on this process.

    Returns:
      The seconds, shape `[3]`: of a small array, of `HOPS` small ones in turn, and of a
      large one. The differences exclude the start of the program.
    """
    run = workers.spmd(_repeated, shared_argnames="hops", static_argnames="exchange")
    barrier = functools.partial(_on_axis, OTHERS["all-reduce"][0], workers.axis_name)
    n = workers.num_workers
    small, large = (
        workers.replicate(np.zeros((n, entries), np.float32))
        for entries in (1, max(1, size // 4 // n))
    )
    # The first turn compiles, and opens the connections. Take turns, so that a busy
    # moment does not delay only one kind.
    times = np.empty((1 + repeats, 3))
    for turn in times:
        for kind, (x, hops) in enumerate([(small, 1), (small, HOPS), (large, 1)]):
            jax.block_until_ready(run(small, 1, barrier))
            start = time.perf_counter()
            jax.block_until_ready(run(x, hops, exchange))
            turn[kind] = time.perf_counter() - start
    return times[1:].min(0)


def _speeds(seconds: np.ndarray, size: float) -> tuple[np.ndarray, np.ndarray]:
    """Returns latencies and bandwidths, from results of `_times`, `[3, ...]`."""
    one, many, large = seconds

    def beyond(longer):
        # On a busy machine, the small message may take longest. Then count the whole
        # time, because no link is free.
        return np.where(longer > one, longer - one, longer)

    time = beyond(large)
    bandwidth = np.divide(size, time, out=np.zeros_like(time), where=time > 0)
    return beyond(many) / (HOPS - 1), bandwidth
