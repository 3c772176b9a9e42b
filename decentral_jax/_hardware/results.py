"""Runs each family of algorithms on the devices, and on one CPU for comparison."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax import algorithms, compression, topology, traces, transforms
from decentral_jax._workers import Workers

STEPS = 8
MOST_MATRICES = 64
# Relative to the usual size of an entry.
TOLERANCE = 1e-3

Sizes = dict[str, int]
Family = tuple[str, Sizes, Callable[[], Any]]


def families(n: int) -> Iterator[Family]:
    """Yields the name, the sizes of the worker axes, and a constructor of each one."""
    one_axis, ring, rate = {"workers": n}, topology.ring(n), 0.1
    sign, blocks = compression.sign(), compression.random_block(4)
    yield "all-reduce", one_axis, lambda: algorithms.all_reduce_sgd(rate)
    yield "gossip", one_axis, lambda: algorithms.d_psgd(rate, ring)
    adam = transforms.for_workers(optax.adam(rate))
    yield "for_workers", one_axis, lambda: algorithms.d_psgd(adam, ring)
    yield "gradient tracking", one_axis, lambda: algorithms.dsgt(rate, ring)
    yield "DeTAG", one_axis, lambda: algorithms.detag(rate, ring)
    yield (
        "DeTAG's paper",
        one_axis,
        lambda: algorithms.detag(rate, ring, as_published=True, rounds=2),
    )
    yield (
        "compressed gossip",
        one_axis,
        lambda: algorithms.choco_sgd(rate, ring, sign, consensus_rate=0.5),
    )
    yield (
        "error feedback",
        one_axis,
        lambda: algorithms.detached_sgd(rate, blocks, variant="DEF-A"),
    )
    yield "low rank", one_axis, lambda: algorithms.powersgd(rate, rank=2)
    yield "local steps", one_axis, lambda: algorithms.diloco(optax.sgd(rate), period=2)
    send_less = functools.partial(algorithms.send_less, rate, ratio=30, num_steps=STEPS)
    yield "send_less", one_axis, send_less
    yield "flat rule", one_axis, lambda: send_less(outer="flat")
    yield "flat fragments", one_axis, lambda: send_less(streaming=True)
    hubs = {"hub": 2, "worker": n // 2}
    yield "hubs", hubs, lambda: algorithms.hl_sgd(rate, 2, tau=2, q=2)
    trace = traces.from_speeds(np.linspace(1, 2, n), STEPS)
    yield (
        "asynchronous",
        one_axis,
        lambda: transforms.asynchronous(optax.sgd(rate), trace),
    )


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


def difference(tx: Any, sizes: Sizes) -> float:
    """Returns how far a short run on the devices ends from one on a single CPU."""
    workers, train = _on_workers(**sizes)
    # With the flat rule, each worker merges one of these matrices.
    shapes = (min(workers.num_workers, MOST_MATRICES), 32, 32), (100,)
    rng = np.random.default_rng(0)
    targets = [rng.standard_normal((*workers.shape, *x), np.float32) for x in shapes]
    found = workers.gather(train(tx, workers.shard(targets)))
    on_one: Any = functools.partial(_train, tx)
    for name in reversed(sizes):
        on_one = jax.vmap(on_one, axis_name=name)
    cpu = jax.local_devices(backend="cpu")[0]
    with jax.default_device(cpu):
        expected = jax.device_get(jax.jit(on_one)(jax.device_put(targets, cpu)))
    found, expected = (np.concatenate(x, axis=None) for x in (found, expected))
    # Rounding moves a few entries to another level of a compressor.
    return float(np.quantile(abs(found - expected), 0.99) / abs(expected).mean())
