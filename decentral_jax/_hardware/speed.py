"""Times steps of a small network beside each other."""

import statistics
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax import algorithms, topology
from decentral_jax._collectives.mixing import mix
from decentral_jax._workers import Workers

LAYERS = 4
REPEATS = 15
RATE = 0.01


def _loss(params: list[jax.Array], batch: jax.Array) -> jax.Array:
    for weights in params:
        batch = jnp.tanh(batch @ weights)
    return jnp.mean(batch**2)


def _step(tx: Any) -> Callable[..., Any]:
    def step(params: Any, batch: jax.Array) -> Any:
        grads = jax.grad(_loss)(params, batch)
        return optax.apply_updates(params, tx.update(grads, tx.init(params), params)[0])

    return step


def _seconds(*calls: Callable[[], Any]) -> list[float]:
    """Returns the median seconds of functions, which take turns."""
    times: list[list[float]] = [[] for _ in calls]
    for _ in range(1 + REPEATS):
        for call, own in zip(calls, times, strict=True):
            start = time.perf_counter()
            jax.block_until_ready(call())
            own.append(time.perf_counter() - start)
    return [statistics.median(own[1:]) for own in times]  # The first call compiles.


def report(workers: Workers) -> list[str]:
    """Returns lines on a step beside plain JAX, and on the overlap of an exchange."""
    width, examples = (256, 256) if jax.default_backend() == "cpu" else (2048, 4096)
    rng = np.random.default_rng(0)
    model = list(rng.standard_normal((LAYERS, width, width), np.float32) / width**0.5)
    rows = rng.standard_normal((examples, width), np.float32)
    batch = workers.shard(np.broadcast_to(rows, (workers.num_workers, *rows.shape)))
    copies, shared = workers.replicate(model), jax.device_put(model, workers.replicated)

    def on_workers(fn: Callable[..., Any], **options: Any) -> Callable[[], Any]:
        run = workers.spmd(fn, **options)
        return lambda: run(copies, batch)

    plain = jax.jit(_step(optax.sgd(RATE)), out_shardings=workers.replicated)
    all_reduce = on_workers(_step(algorithms.all_reduce_sgd(RATE)))
    ours, theirs = _seconds(all_reduce, lambda: plain(shared, batch))
    lines = [
        f"a step with an all-reduce takes {1e3 * ours:.1f} ms, {ours / theirs:.2f} "
        f"times as long as in plain JAX ({LAYERS} layers of {width}, {examples} "
        "examples per device)"
    ]
    if workers.num_devices == 1:
        return [*lines, "overlap: one device exchanges nothing"]
    ring = topology.ring(workers.num_workers)
    alone, exchange, both = _seconds(
        on_workers(_step(optax.sgd(RATE))),
        on_workers(lambda params, _: mix(params, ring)),
        on_workers(_step(algorithms.d_psgd(RATE, ring))),
    )
    hidden = min(max((alone + exchange - both) / min(alone, exchange), 0), 1)
    verdict = "yes" if hidden >= 0.5 else "no"
    if exchange < 0.1 * alone:
        verdict = "the exchange is too short to tell"
    if workers.compiler_options:
        gossip = _step(algorithms.d_psgd(RATE, ring))
        ours, theirs = _seconds(
            on_workers(gossip), on_workers(gossip, compiler_options={})
        )
        lines.append(
            f"with our options for XLA, a step with gossip takes {ours / theirs:.2f} "
            "times as long as with compiler_options={}"
        )
    return [
        *lines,
        f"overlap: {verdict} (computing {1e3 * alone:.1f} ms, gossip "
        f"{1e3 * exchange:.1f} ms, both {1e3 * both:.1f} ms)",
    ]
