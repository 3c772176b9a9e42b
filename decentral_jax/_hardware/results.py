"""Runs each family of algorithms on the devices, and on one CPU for comparison."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax import algorithms, compression, topology, traces, transforms
from decentral_jax._data_parallel import data_parallel
from decentral_jax._workers import Workers
from decentral_jax.comparison import as_master, without_momentum

STEPS = 8
DRAWS = 5  # of the data
MOST_MATRICES = 64
# Relative to the usual size of an entry.
TOLERANCE = 1e-3
# `send_less` then has a period of eight steps, with which it flattens even the mean
# change of four workers.
FLATTENING_RATIO = 120

Sizes = dict[str, int]
# A name, the sizes of the worker axes, and a constructor.
Family = tuple[str, Sizes, Callable[[], optax.GradientTransformation]]


def comparisons(n: int) -> Iterator[tuple[str, Callable[[], float]]]:
    """Yields the name of each call, and what finds its difference from one CPU."""
    yield "data_parallel", _difference_under_jit
    for name, sizes, make in families(n):
        yield name, functools.partial(_difference, make, sizes)


def families(n: int) -> Iterator[Family]:
    """Yields the transformations, for `n` workers."""
    yield from _advised_calls(n)
    yield from _other_families(n)


def _advised_calls(n: int) -> Iterator[Family]:
    """Yields the calls that docs/choosing.md advises."""
    one_axis = {"workers": n}
    hubs = {"hub": 2, "worker": n // 2}
    ring = topology.ring(n)
    adamw = optax.adamw(0.1)
    local_adamw = transforms.for_workers(adamw)
    # Calls that round take SGD. Adam's first steps all have the same length, so that
    # the last bit would often decide the level of their mean.
    sgd = optax.sgd(0.1, momentum=0.5)

    def def_a() -> optax.GradientTransformation:
        local = transforms.for_workers(without_momentum(adamw))
        blocks = compression.random_block(16)
        return algorithms.detached_sgd(local, blocks, variant="DEF-A")

    def racks() -> optax.GradientTransformation:
        between = algorithms.send_less(sgd, ratio=60, axis_name="hub")
        return optax.chain(transforms.average_gradients(axis_name="worker"), between)

    def mll_sgd() -> optax.GradientTransformation:
        return algorithms.mll_sgd(local_adamw, topology.ring(2), tau=2, q=2)

    def apam() -> optax.GradientTransformation:
        trace = traces.from_speeds(np.linspace(1, 2, n), STEPS)
        return transforms.asynchronous(as_master(adamw, n), trace)

    all_reduce = functools.partial(algorithms.all_reduce_sgd, sgd)
    send_less = functools.partial(algorithms.send_less, sgd)
    yield "all-reduce", one_axis, all_reduce
    yield "int4 all-reduce", one_axis, lambda: all_reduce(wire_dtype="int4")
    yield "int8 all-reduce", one_axis, lambda: all_reduce(wire_dtype="int8")
    yield "send_less", one_axis, lambda: send_less(ratio=30)
    yield "flattened mean", one_axis, lambda: send_less(ratio=FLATTENING_RATIO)
    yield "different data", one_axis, lambda: send_less(ratio=30, different_data=True)
    yield "DeTAG", one_axis, lambda: algorithms.detag(sgd, ring)
    yield "D2", one_axis, lambda: algorithms.d2(local_adamw, ring.lazy(0.75))
    yield "DEF-A", one_axis, def_a
    yield "racks", hubs, racks
    yield "MLL-SGD", hubs, mll_sgd
    yield "APAM", one_axis, apam


def _other_families(n: int) -> Iterator[Family]:
    """Yields one call of each family that the advice leaves out."""
    one_axis = {"workers": n}
    ring = topology.ring(n)
    rate = 0.1
    yield "gossip", one_axis, lambda: algorithms.d_psgd(rate, ring)
    yield "gradient tracking", one_axis, lambda: algorithms.dsgt(rate, ring)
    yield (
        "DeTAG's paper",
        one_axis,
        lambda: algorithms.detag(rate, ring, as_published=True, rounds=2),
    )
    sign = compression.sign()
    yield (
        "compressed gossip",
        one_axis,
        lambda: algorithms.choco_sgd(rate, ring, sign, consensus_rate=0.5),
    )
    yield "low rank", one_axis, lambda: algorithms.powersgd(rate, rank=2)
    yield "local steps", one_axis, lambda: algorithms.diloco(optax.sgd(rate), period=2)
    send_less = functools.partial(algorithms.send_less, rate, ratio=30, num_steps=STEPS)
    yield "flat rule", one_axis, lambda: send_less(outer="flat")
    yield "flat fragments", one_axis, lambda: send_less(streaming=True)


def _train(tx: Any, targets: list[jax.Array]) -> list[jax.Array]:
    """Takes a few steps on half the squared distance from the targets."""

    def step(carry: Any, _: None) -> tuple[Any, None]:
        params, opt_state = carry
        grads = jax.tree.map(jnp.subtract, params, targets)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), None

    params = [jnp.ones(target.shape) for target in targets]
    (params, _), _ = jax.lax.scan(step, (params, tx.init(params)), length=STEPS)
    return params


@functools.cache
def _on_workers(**sizes: int) -> tuple[Workers, Any]:
    workers = Workers(sizes)
    return workers, workers.spmd(_train, static_argnames="tx")


def _difference(make: Callable[[], Any], sizes: Sizes) -> float:
    """Returns how far a short run on the devices ends from one on a single CPU.

    The last bit can move an entry to another level of a compressor, and flattening
    spreads that over its matrix. That is rare, so the median over some data counts.
    """
    tx = make()
    workers, train = _on_workers(**sizes)
    on_one: Any = functools.partial(_train, tx)
    for name in reversed(sizes):
        on_one = jax.vmap(on_one, axis_name=name)
    on_one = jax.jit(on_one)
    cpu = jax.local_devices(backend="cpu")[0]
    # With the flat rule, each worker merges one of these matrices.
    shapes = (min(workers.num_workers, MOST_MATRICES), 32, 32), (100,)

    def with_data(seed: int) -> float:
        draw = np.random.default_rng(seed).standard_normal
        targets = [draw((*workers.shape, *x), np.float32) for x in shapes]
        found = workers.gather(train(tx, workers.shard(targets)))
        with jax.default_device(cpu):
            expected = jax.device_get(on_one(jax.device_put(targets, cpu)))
        return _distance(found, expected)

    return float(np.median([with_data(seed) for seed in range(DRAWS)]))


def _difference_under_jit() -> float:
    """Compares a gradient of `dj.data_parallel` with an all-reduce on a single CPU."""
    mesh = jax.sharding.Mesh(jax.devices(), "workers")
    whole, by_rows = (jax.NamedSharding(mesh, x) for x in (jax.P(), jax.P("workers")))
    rows = np.random.default_rng(0).standard_normal((mesh.size, 4096), np.float32)
    apply = data_parallel(lambda params, x: (params * x).sum(1), wire_dtype="int8")
    step = jax.jit(jax.grad(lambda *args: apply(*args).mean()), out_shardings=whole)
    found = step(jax.device_put(rows[0], whole), jax.device_put(rows, by_rows))
    # Its first step has no residual. A single worker sends nothing.
    tx = transforms.average_gradients(wire_dtype="int8" if mesh.size > 1 else None)
    mean = jax.vmap(lambda x: tx.update(x, tx.init(x))[0], axis_name="workers")
    with jax.default_device(jax.local_devices(backend="cpu")[0]):
        expected = jax.device_get(jax.jit(mean)(rows / mesh.size))[0] * mesh.size
    return _distance([jax.device_get(found)], [expected])


def _distance(found: Any, expected: Any) -> float:
    """Compares lists of arrays. A few entries may be on another level."""
    found, expected = (np.concatenate(x, axis=None) for x in (found, expected))
    return float(np.quantile(abs(found - expected), 0.99) / abs(expected).mean())
