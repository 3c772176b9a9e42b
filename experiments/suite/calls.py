"""The calls that the suite compares: those of the manual, and their rivals."""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import optax

import decentral_jax as dj
from experiments.suite.accum_adam import accum_adamw
from experiments.suite.tasks import EPOCHS, Optimizer, Task

MOMENTUM = 0.9  # of SGD
SGD_DECAY = 5e-4
WINDOW = 4  # of AccumAdam: its authors' default, which did better than 8
# From a schedule, the keyword `num_workers`, and the arguments of `optax.adamw`.
AdamW = Callable[..., Optimizer]


@dataclasses.dataclass(frozen=True)
class Job:
    """A task on some workers."""

    task: Task
    workers: int = 8

    @property
    def hubs(self) -> dict[str, int]:
        """The same workers in groups: four of two, or eight of four."""
        size = math.isqrt(self.workers // 2)
        return {"hub": self.workers // size, "worker": size}


class Call(NamedTuple):
    """An algorithm with all its settings but the all-reduce's learning rate."""

    make: Callable[[Job, float], Optimizer]
    has_hubs: bool = False
    orders_examples: bool = False
    # A call that differs only in Adam, and whose runs serve for a task with SGD.
    with_sgd: str | None = None


def _optax(schedule: optax.Schedule, num_workers: int, **options: Any) -> Optimizer:
    return optax.adamw(schedule, **options)


def _accum(schedule: optax.Schedule, num_workers: int, **options: Any) -> Optimizer:
    """Its momentum lasts as many steps as AdamW's. The same `b1` did worse."""
    options["b1"] = options.get("b1", 0.9) ** WINDOW
    return accum_adamw(schedule, window=WINDOW, **options)


def _faster(schedule: optax.Schedule, num_workers: int, **options: Any) -> Optimizer:
    """AdamW at a higher rate, with the same weight decay per step."""
    factor = math.sqrt(num_workers)
    options["weight_decay"] = options.get("weight_decay", 1e-4) / factor
    return optax.adamw(lambda step: factor * schedule(step), **options)


def _doubled(schedule: optax.Schedule, num_workers: int, **options: Any) -> Optimizer:
    return optax.adamw(lambda step: 2 * schedule(step), **options)


def _clipped(job: Job, optimizer: Optimizer) -> Optimizer:
    if not job.task.clips:
        return optimizer
    return optax.chain(optax.clip_by_global_norm(1.0), optimizer)


def _sgd(schedule: optax.Schedule, momentum: float = MOMENTUM) -> Optimizer:
    sgd = optax.sgd(schedule, momentum, nesterov=True)
    return optax.chain(optax.add_decayed_weights(SGD_DECAY), sgd)


def _unclipped(job: Job, rate: float, adamw: AdamW, **changes: Any) -> Optimizer:
    task = job.task
    schedule = task.schedule(rate, task.steps)
    if task.adamw is None:
        return _sgd(schedule)
    return adamw(schedule, **{"num_workers": job.workers, **task.adamw, **changes})


def plain(job: Job, rate: float, adamw: AdamW = _optax, **changes: Any) -> Optimizer:
    """Returns the task's own optimizer. Only AdamW is replaced, and gets changes."""
    return _clipped(job, _unclipped(job, rate, adamw, **changes))


def detag(job: Job, rate: float, adamw: AdamW, **options: Any) -> Optimizer:
    """DeTAG with local steps on a ring."""
    ring = dj.topology.ring(job.workers)
    options.setdefault("local_steps", 2)
    return dj.detag(plain(job, rate, adamw), ring, **options)


def d2(job: Job, rate: float, adamw: AdamW) -> Optimizer:
    """D2 on a ring in which a worker keeps half of its own model."""
    return dj.d2(plain(job, rate, adamw), dj.topology.ring(job.workers).lazy(0.75))


def gossip(job: Job, rate: float, adamw: AdamW) -> Optimizer:
    """A step, and then the mean with both neighbors."""
    mixing = dj.gossip(dj.topology.ring(job.workers))
    return optax.chain(plain(job, rate, adamw), mixing)


def send_less(
    job: Job,
    rate: float,
    adamw: AdamW,
    outer: Any = "mean",
    ratio: int = 30,
    different_data: bool = False,
    **changes: float,
) -> Optimizer:
    """Compressed changes of the models, every few steps."""
    optimizer = _unclipped(job, rate, adamw, **changes)
    tx = dj.send_less(
        optimizer,
        ratio=ratio,
        num_steps=job.task.steps,
        different_data=different_data,
        outer=outer,
    )
    return _clipped(job, tx)


def without_momentum(job: Job, rate: float, adamw: AdamW = _optax) -> Optimizer:
    """Returns the task's optimizer without its momentum, and with steps as long."""
    if job.task.adamw is not None:
        return plain(job, rate, adamw, b1=0.0)
    schedule = job.task.schedule(rate / (1 - MOMENTUM), job.task.steps)
    return _clipped(job, _sgd(schedule, momentum=0.0))


def def_a(
    job: Job,
    rate: float,
    adamw: AdamW,
    optimizer: Callable[[Job, float, AdamW], Optimizer] = without_momentum,
    **options: Any,
) -> Optimizer:
    """DEF-A with a sixteenth. The residual takes the place of the momentum."""
    block = dj.compression.random_block(16)
    local = optimizer(job, rate, adamw)
    return dj.detached_sgd(local, block, variant="DEF-A", **options)


def mll_sgd(job: Job, rate: float, adamw: AdamW, tau: int = 2, q: int = 2) -> Optimizer:
    """Multi-Level Local SGD on a ring of hubs."""
    ring = dj.topology.ring(job.hubs["hub"])
    return dj.mll_sgd(plain(job, rate, adamw), ring, tau=tau, q=q)


def hubs(
    job: Job, rate: float, adamw: AdamW, outer: Any = "mean", **changes: float
) -> Optimizer:
    """An all-reduce within hubs, and `send_less` every fourth step between them."""
    optimizer = _unclipped(job, rate, adamw, num_workers=job.hubs["hub"], **changes)
    between = dj.send_less(
        optimizer, ratio=60, num_steps=job.task.steps, outer=outer, axis_name="hub"
    )
    within = dj.average_gradients(axis_name="worker")
    return optax.chain(within, _clipped(job, between))


def master(job: Job, rate: float) -> Optimizer:
    """A master that takes n steps for one of the all-reduce, and predicts its model.

    Its momenta last as many gradients as the all-reduce's, and its n steps are as long
    as the all-reduce's one.
    """
    task, n = job.task, job.workers
    if task.adamw is None:
        momentum = MOMENTUM ** (1 / n)
        rate *= (1 - momentum) / (1 - MOMENTUM) / n
        optimizer = _sgd(task.schedule(rate, n * task.steps), momentum)
    else:
        settings = {"b1": 0.9, "b2": 0.999, "weight_decay": 1e-4} | task.adamw
        optimizer = optax.adamw(
            task.schedule(rate / math.sqrt(n), n * task.steps),
            b1=settings["b1"] ** (1 / n),
            b2=settings["b2"] ** (1 / n),
            weight_decay=settings["weight_decay"] / math.sqrt(n),
        )
    return _predicting(job, optimizer)


def _master_of_0_7(job: Job, rate: float) -> Optimizer:
    n = job.workers
    longer = Job(dataclasses.replace(job.task, steps=n * job.task.steps), n)
    return _predicting(job, _unclipped(longer, rate / 4, _optax, b1=0.9 ** (1 / n)))


def _predicting(job: Job, optimizer: Optimizer) -> Optimizer:
    """Simulates equally fast workers. In one step, all their gradients arrive."""
    n = job.workers
    ahead = dj.weight_prediction(_clipped(job, optimizer), steps=4 * (n - 1))
    tx = dj.asynchronous(ahead, dj.traces.round_robin(n, n * job.task.steps))

    def update(updates: Any, state: Any, params: Any = None) -> Any:
        def tick(carry: Any, _: None) -> Any:
            step, state = tx.update(updates, carry[1], carry[0])
            return (optax.apply_updates(carry[0], step), state), None

        (received, state), _ = dj.scan(tick, (params, state), None, length=n)
        return optax.tree.sub(received, params), state

    return optax.GradientTransformation(tx.init, update)


def d_grab(job: Job, rate: float) -> Optimizer:
    """An all-reduce whose workers order their microbatches, two in each step."""
    order = dj.d_grab(2 * (job.task.steps // EPOCHS), job.workers)
    return optax.chain(order, plain(job, rate))


def _all_reduce_without_momentum(job: Job, rate: float) -> Optimizer:
    return dj.all_reduce_sgd(without_momentum(job, rate))


def _call(
    make: Callable[..., Optimizer],
    adamw: AdamW,
    with_sgd: str | None = None,
    **settings: Any,
) -> Call:
    made = functools.partial(make, adamw=adamw, **settings)
    return Call(made, has_hubs=make in (mll_sgd, hubs), with_sgd=with_sgd)


_ADAM_WITHOUT_B1 = functools.partial(plain, b1=0.0)  # SGD keeps its momentum
_AROUND_ADAM = {
    "DeTAG": detag,
    "D2": d2,
    "send_less": send_less,
    "DEF-A": def_a,
    "MLL-SGD": mll_sgd,
}
# With `dj.worker_adamw` wherever Adam gets a worker's own gradient.
OURS = {
    **{name: _call(make, dj.worker_adamw) for name, make in _AROUND_ADAM.items()},
    "gossip": _call(gossip, dj.worker_adamw),
    "hubs": _call(hubs, dj.worker_adamw),
    "master": Call(master),
}
RIVALS = {
    "all-reduce, no momentum": Call(_all_reduce_without_momentum),
    "DEF-A, with momentum": _call(def_a, dj.worker_adamw, optimizer=plain, detach=0.5),
    **{f"{x}, AccumAdam": _call(make, _accum, x) for x, make in _AROUND_ADAM.items()},
    **{
        f"{x}, higher rate": _call(make, _faster, x) for x, make in _AROUND_ADAM.items()
    },
    # As the manual of version 0.7 recommends them.
    "DeTAG, 0.7": _call(detag, _doubled, rounds=4, local_steps=4),
    "D2, 0.7": _call(d2, _doubled, "D2"),
    "send_less, 0.7": _call(send_less, _optax, outer="adaptive", b1=0.5),
    "DEF-A, 0.7": _call(def_a, _doubled, optimizer=_ADAM_WITHOUT_B1, detach=0.15),
    "MLL-SGD, 0.7": _call(mll_sgd, _optax, tau=8, q=4),
    "hubs, 0.7": _call(hubs, _optax, outer="adaptive", b1=0.5),
    "master, 0.7": Call(_master_of_0_7, with_sgd="master"),
}
D_GRAB = {"D-GraB": Call(d_grab, orders_examples=True)}
DIFFERENT_DATA = {
    "mean, different data": _call(send_less, dj.worker_adamw, different_data=True),
    "adaptive, different data": _call(
        send_less, _optax, outer="adaptive", different_data=True
    ),
}
# The outer steps of `send_less`, each with the AdamW that it is made for.
RULES = {
    f"{outer}, ratio {ratio}": _call(send_less, adamw, outer=outer, ratio=ratio)
    for ratio in (30, 200)
    for outer, adamw in (
        ("mean", dj.worker_adamw),
        ("adaptive", _optax),
        ("flat", _optax),
    )
}
