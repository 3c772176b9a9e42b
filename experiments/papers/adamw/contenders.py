"""The methods of the comparison. The recommended ones are the example's own calls."""

from collections.abc import Callable
from typing import Any, NamedTuple

import optax

import decentral_jax as dj
from experiments.support.examples import load

example: Any = load("five_papers")

RING = dj.topology.ring(example.WORKERS)
EPOCHS = 8  # of the runs that repeat their text
MOMENTA = 0.9, 0.5, 0.0

Optimizer = optax.GradientTransformation


class Contender(NamedTuple):
    """An algorithm, and the settings to search."""

    # From a learning rate, the number of gradients per worker, and Adam's `b1`.
    make: Callable[[Any, int, Any], Optimizer]
    factor: float = 1  # The search begins at this multiple of the all-reduce's rate,
    momenta: tuple[float | None, ...] = MOMENTA  # and at the first of these, if any.
    workers: int | dict[str, int] = example.WORKERS
    step: Callable[..., None] = example.train_step

    @property
    def is_asynchronous(self) -> bool:
        """Whether a step uses the gradient of only one worker."""
        return self.step is example.apam_step

    @property
    def orders_examples(self) -> bool:
        """Whether a step takes the two microbatches that the optimizer names."""
        return self.step is example.d_grab_step


def _of_example(method: str, **fields: Any) -> Contender:
    make, factor, step = example.METHODS[method]
    return Contender(
        lambda rate, steps, _: make(rate, steps),
        factor=factor,
        momenta=(None,),
        step=step,
        **fields,
    )


def _adamw(rate: Any, steps: int, b1: Any) -> Optimizer:
    return example.clipped(example.adamw(rate, steps, b1))


def _around_adamw(wrap: Callable[[Optimizer], Optimizer], **fields: Any) -> Contender:
    return Contender(lambda *settings: wrap(_adamw(*settings)), **fields)


def _detag(rate: Any, steps: int, b1: Any) -> Optimizer:
    """The optimizer's schedule counts phases."""
    return dj.detag(_adamw(rate, steps // 4, b1), RING, rounds=4)


def _def_a(adamw: Optimizer) -> Optimizer:
    return dj.detached_sgd(adamw, dj.compression.random_block(16), variant="DEF-A")


def _send_less(ratio: int) -> Contender:
    def make(rate: Any, steps: int, b1: Any) -> Optimizer:
        adamw = example.adamw(rate, steps, b1)
        return example.clipped(dj.send_less(adamw, ratio=ratio, num_steps=steps))

    return Contender(make, factor=2, momenta=(0.5, 0.9, 0.0))


def _apam(rate: Any, steps: int, b1: Any) -> Optimizer:
    """`dj.apam` with clipping, and without its weight decay, which is not AdamW's."""
    trace = example.arrivals(steps)
    amsgrad = dj.amsgrad(example.schedule(rate, len(trace)), b1=b1, b2=0.99)
    return dj.asynchronous(example.clipped(amsgrad), trace)


def _predicting_all_reduce(adamw: Optimizer) -> Optimizer:
    """Predicts as far as the asynchronous master does, in gradients."""
    return dj.all_reduce_sgd(dj.weight_prediction(adamw, 3.5))


ALONE = "one worker"
ALL_REDUCE = "all-reduce"
CONTENDERS = {
    ALL_REDUCE: _of_example("all_reduce"),
    ALONE: _around_adamw(lambda x: x, factor=0.5, momenta=(0.9,), workers=1),
    "all-reduce, tuned b1": _around_adamw(dj.all_reduce_sgd),
    "all-reduce, predicted": _around_adamw(_predicting_all_reduce, momenta=(0.9,)),
    "DeTAG, listing": Contender(_detag, momenta=(0.0,)),
    "DeTAG, local steps": _of_example("detag"),
    "gossip": _around_adamw(lambda x: optax.chain(x, dj.gossip(RING)), factor=2),
    "D2": _around_adamw(lambda x: dj.d2(x, RING.lazy(0.75)), factor=2),
    "DEF-A, listing": _around_adamw(_def_a, momenta=(0.9,)),
    "DEF-A, no momentum": _of_example("def_a"),
    "PowerSGD": _around_adamw(lambda x: dj.powersgd(x, rank=1), momenta=MOMENTA[::-1]),
    "send_less, ratio 16": _send_less(16),
    "APAM": Contender(_apam, 0.25, (0.9,), step=example.apam_step),
    "master with AdamW, predicted": _of_example("apam"),
    "MLL-SGD": _of_example("mll_sgd", workers=example.HUBS),
    "hubs with send_less": Contender(example.hubs, 2, (0.5, 0.9, 0.0), example.HUBS),
    "send_less, ratio 60": _send_less(60),
    "D-GraB": Contender(
        lambda rate, steps, _: example.d_grab(rate, steps, steps // EPOCHS),
        momenta=(None,),
        step=example.d_grab_step,
    ),
}


class Situation(NamedTuple):
    """The workers' data, and the methods that compete on it."""

    names: tuple[str, ...]
    is_sorted: bool = False
    epochs: int = 1


_BASELINES = ALL_REDUCE, ALONE
SITUATIONS = {
    "similar": Situation(tuple(x for x in CONTENDERS if x != "D-GraB")),
    "dissimilar": Situation(
        (*_BASELINES, "DeTAG, listing", "DeTAG, local steps", "gossip", "D2"),
        is_sorted=True,
    ),
    "epochs": Situation((*_BASELINES, "D-GraB"), epochs=EPOCHS),
}
