"""The calls that the manual recommends, for benchmarks that need no data."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

import decentral_jax as dj
from benchmarks.support.master_weights import with_master_weights
from decentral_jax._core.numbers import PyTree

Optimizer = optax.GradientTransformation
STEPS = 10_000
BASELINE = "pmean"


class Job(NamedTuple):
    """How the workers hold and train their model.

    Attributes:
      workers: Number of workers.
      specs: How a worker's devices split the parameters, or None for one device.
      has_masters: Whether the optimizer trains a float32 copy of the parameters.
      worker_adamw: Whether `dj.worker_adamw` takes the place of `dj.for_workers` around
        `optax.adamw`, to save memory.
      clips: Whether the optimizer clips the norm of its gradient.
    """

    workers: int = 8
    specs: PyTree = None
    has_masters: bool = False
    worker_adamw: bool = False
    clips: bool = True

    @property
    def hubs(self) -> dict[str, int]:
        """The same workers in groups of two."""
        return {"hub": self.workers // 2, "worker": 2}

    def adamw(self, **options: Any) -> Optimizer:
        """Returns the optimizer as the all-reduce has it."""
        return self._optimizer(optax.adamw, **options)

    def local_adamw(self, axis_name: str | None = None, **options: Any) -> Optimizer:
        """Returns the optimizer of a worker's own gradients."""
        if self.worker_adamw:
            return self._optimizer(dj.worker_adamw, axis_name=axis_name, **options)
        return dj.for_workers(self.adamw(**options), axis_name=axis_name)

    def _optimizer(self, make: Callable[..., Any], **options: Any) -> Optimizer:
        schedule = optax.warmup_cosine_decay_schedule(0, 0.005, 40, STEPS)
        optimizer = make(schedule, b2=0.99, weight_decay=0.1, **options)
        if self.has_masters:
            optimizer = with_master_weights(optimizer)
        if not self.clips:
            return optimizer
        return optax.chain(optax.clip_by_global_norm(1.0), optimizer)

    def split(self, algorithm: Optimizer) -> Optimizer:
        """Lets each device of a worker run an algorithm on its own part."""
        return algorithm if self.specs is None else dj.sharded(algorithm, self.specs)


class Call(NamedTuple):
    """An algorithm with its settings."""

    make: Callable[[Job], Optimizer]
    has_hubs: bool = False
    microbatches: int = 1  # the number of gradients that it takes in a step

    def shape(self, job: Job) -> int | dict[str, int]:
        """Returns the first argument of `dj.Workers`."""
        return job.hubs if self.has_hubs else job.workers

    def step(self, tx: Optimizer) -> Callable[..., Any]:
        """Returns a step whose gradients are the parameters times some numbers.

        XLA can reuse the memory of such gradients, as it can in a real step.
        """

        def step(params: PyTree, state: PyTree, numbers: jax.Array) -> Any:
            def gradient(x: jax.Array) -> jax.Array:
                each = [x * number.astype(x.dtype) for number in numbers]
                return jnp.stack(each) if self.microbatches > 1 else each[0]

            grads = jax.lax.optimization_barrier(jax.tree.map(gradient, params))
            updates, state = tx.update(grads, state, params)
            return optax.apply_updates(params, updates), state

        return step


def _pmean(job: Job) -> Optimizer:
    mean = optax.stateless(lambda grads, _: jax.lax.pmean(grads, "workers"))
    return optax.chain(mean, job.adamw())


def _four_bits(job: Job) -> Optimizer:
    return job.split(dj.all_reduce_sgd(job.adamw(), wire_dtype="int4"))


def _detag(job: Job, **options: Any) -> Optimizer:
    return job.split(dj.detag(job.adamw(), dj.topology.ring(job.workers), **options))


def _gossip(job: Job) -> Optimizer:
    gossip = dj.gossip(dj.topology.ring(job.workers))
    return job.split(optax.chain(job.local_adamw("workers"), gossip))


def _d2(job: Job) -> Optimizer:
    ring = dj.topology.ring(job.workers).lazy(0.75)
    return job.split(dj.d2(job.local_adamw(), ring))


def _def_a(job: Job) -> Optimizer:
    block = dj.compression.random_block(16)
    return job.split(dj.detached_sgd(job.local_adamw(b1=0.0), block, variant="DEF-A"))


def _d_grab(job: Job) -> Optimizer:
    return optax.chain(job.split(dj.d_grab(100, job.workers)), job.adamw())


def _master(job: Job) -> Optimizer:
    n = job.workers
    ahead = dj.weight_prediction(job.adamw(b1=0.9 ** (1 / n)), steps=4 * (n - 1))
    return job.split(dj.asynchronous(ahead, dj.traces.round_robin(n, STEPS)))


def _mll_sgd(job: Job) -> Optimizer:
    ring = dj.topology.ring(job.hubs["hub"])
    return job.split(dj.mll_sgd(job.local_adamw(), ring, tau=2, q=2))


def _send_less(job: Job, **options: Any) -> Optimizer:
    optimizer = job.local_adamw() if job.worker_adamw else job.adamw()
    return job.split(dj.send_less(optimizer, **options))


def _hubs(job: Job) -> Optimizer:
    between = _send_less(job, ratio=60, axis_name="hub")
    return optax.chain(dj.average_gradients(axis_name="worker"), between)


def _flat_rule(job: Job, **options: Any) -> Optimizer:
    return job.split(dj.send_less(job.adamw(), ratio=90, num_steps=STEPS, **options))


PAPERS = {
    "DeTAG": Call(_detag),
    "DEF-A": Call(_def_a),
    "D-GraB": Call(_d_grab, microbatches=2),
    "master": Call(_master),
    "MLL-SGD": Call(_mll_sgd, has_hubs=True),
}
CALLS = {
    BASELINE: Call(_pmean),
    **PAPERS,
    "all-reduce-int4": Call(_four_bits),
    "DeTAG-float32": Call(functools.partial(_detag, wire_dtype="float32")),
    "gossip": Call(_gossip),
    "D2": Call(_d2),
    "send_less-30": Call(functools.partial(_send_less, ratio=30)),
    "send_less-200": Call(functools.partial(_send_less, ratio=200)),
    "hubs": Call(_hubs, has_hubs=True),
    "flat-90": Call(functools.partial(_flat_rule, outer="flat")),
    "streaming-90": Call(functools.partial(_flat_rule, streaming=True)),
}
