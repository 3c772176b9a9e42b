"""The rows of a comparison: baselines, recommended calls, and the user's own."""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import optax

from decentral_jax import topology
from decentral_jax._collectives.axis import AxisName
from decentral_jax._core.checks import as_transformation, check_int, check_interval
from decentral_jax._workers import Workers
from decentral_jax.algorithms import all_reduce_sgd, detag, send_less

ALONE = "one worker"
ONE_MACHINE = "one machine"  # which computes the whole batch
ALL_REDUCE = "all-reduce"
RATIO = 30  # of `send_less`, if the user names no methods

Rate = float | None  # None stands for an optimizer that the user has built.
Transformation = optax.GradientTransformation
# One for each kind of optimizer in the program.
Transformations = (
    Transformation | Sequence[Transformation] | Mapping[Any, Transformation]
)
FromRate = Callable[[float], Transformations]
Optimizer = Transformations | FromRate


@dataclasses.dataclass(frozen=True)
class Method:
    """A function from a learning rate to an algorithm, and how to train with that."""

    make: Callable[[Rate], Transformations]
    call: str | None = None  # the algorithm as code, if it only replaces `optimizer`
    sizes: Mapping[str, int] | None = None  # of its own workers, if it needs others
    compresses: bool = False  # whether it sends two or four bits in two hops
    has_all_ticks: bool = False  # whether its master takes n gradients in one `update`
    orders_examples: bool = False

    def __call__(self, rate: Rate) -> Transformations:
        return self.make(rate)


def recommended(
    optimizer: Optimizer, num_workers: int = 8, *, ratios: Iterable[float] = (RATIO,)
) -> dict[str, FromRate]:
    """Returns the calls of :doc:`/choosing`, as `methods` for `dj.compare`.

    "all-reduce int4" is `dj.all_reduce_sgd` with that `wire_dtype`, "DeTAG" is
    `dj.detag` on a ring, and "send_less" is `dj.send_less` with `ratio=30`. Add your
    own to the dictionary. Without `methods`, `dj.compare` takes these calls.

    Args:
      optimizer: Your optimizer, as for `dj.compare`.
      num_workers: Number of workers.
      ratios: The ratios of `dj.send_less`. Any other than 30 is a part of the name.

    Example:
      >>> import decentral_jax as dj, optax
      >>> list(dj.comparison.recommended(optax.adamw, ratios=(30, 60)))
      ['all-reduce int4', 'DeTAG', 'send_less', 'send_less 60']
    """
    n = check_int("num_workers", num_workers, minimum=1)
    if not isinstance(ratios, Iterable):
        raise TypeError(f"ratios must be a list, got {ratios!r}: pass [{ratios!r}].")
    return dict(recommended_on(optimizer, n, "workers", ratios))


def recommended_on(
    optimizer: Optimizer, num_workers: int, axis_name: AxisName, ratios: Iterable[float]
) -> dict[str, Method]:
    """Performs `recommended` for any axis."""
    ring, axis = topology.ring(num_workers), axis_argument(axis_name)

    def with_ratio(ratio: float) -> Method:
        return Method(
            around(optimizer, lambda x: send_less(x, ratio=ratio, axis_name=axis_name)),
            f"dj.send_less(optimizer, ratio={ratio:g}{axis})",
            compresses=True,
        )

    methods = {
        f"{ALL_REDUCE} int4": rounded_all_reduce(optimizer, "int4", axis_name),
        "DeTAG": Method(
            around(optimizer, lambda x: detag(x, ring, axis_name=axis_name)),
            f"dj.detag(optimizer, dj.topology.ring({num_workers}){axis})",
        ),
    }
    for ratio in ratios:
        check_interval("ratios", ratio, 1.0, math.inf, closed="left")
        name = "send_less" if ratio == RATIO else f"send_less {ratio:g}"
        methods[name] = with_ratio(ratio)
    return methods


def rounded_all_reduce(
    optimizer: Optimizer, wire_dtype: str, axis_name: AxisName
) -> Method:
    """Returns the user's optimizer after an all-reduce with shorter messages."""
    wrap = functools.partial(all_reduce_sgd, wire_dtype=wire_dtype, axis_name=axis_name)
    arguments = f'wire_dtype="{wire_dtype}"{axis_argument(axis_name)}'
    call = f"dj.all_reduce_sgd(optimizer, {arguments})"
    return Method(around(optimizer, wrap), call, compresses=wire_dtype == "int4")


def baselines(optimizer: Optimizer, workers: Workers) -> dict[str, Method]:
    """Returns the user's optimizer on one worker, and after an all-reduce."""
    together = Method(
        around(optimizer, lambda x: all_reduce_sgd(x, axis_name=workers.axis_name)),
        f"dj.all_reduce_sgd(optimizer{axis_argument(workers.axis_name)})",
    )
    alone = Method(functools.partial(_built, "optimizer", optimizer), "optimizer")
    return {ALONE: alone, ALL_REDUCE: together}


def own_methods(methods: Any) -> dict[str, Method]:
    """Checks the argument `methods`, and returns its entries."""
    if not isinstance(methods, Mapping) or not all(isinstance(x, str) for x in methods):
        raise TypeError(
            f"methods must map names to functions, got {methods!r}: pass, for example, "
            '{"local": lambda rate: dj.local_sgd(rate, period=4)}.'
        )
    if taken := sorted({ALONE, ONE_MACHINE, ALL_REDUCE} & methods.keys()):
        raise ValueError(
            f"methods must not have the name {taken[0]!r}, which is that of a baseline "
            "that always runs: leave that method out, or rename it."
        )

    def of_entry(name: str, entry: Any) -> Method:
        if isinstance(entry, Method):
            return entry
        code = f"methods[{name!r}]"
        make = functools.partial(_built, code, entry)
        return Method(make, f"{code}(rate)" if callable(entry) else code)

    return {name: of_entry(name, entry) for name, entry in methods.items()}


def around(
    optimizer: Optimizer, algorithm: Callable[[Transformation], Transformation]
) -> Callable[[Rate], Transformations]:
    """Returns a function from a rate to an algorithm around each of the optimizers."""
    return lambda rate: each(algorithm, _built("optimizer", optimizer, rate))


def each(fn: Callable[[Any], Any], optimizers: Any) -> Any:
    """Applies a function to one optimizer, or to each in a tuple or a dictionary."""
    if isinstance(optimizers, Mapping) and optimizers:
        return {name: fn(x) for name, x in optimizers.items()}
    if type(optimizers) in (tuple, list) and optimizers:
        return tuple(map(fn, optimizers))
    return fn(optimizers)


def with_call_for_each(method: Method | str, optimizers: Any) -> Method | str:
    """Makes a method's code fit a tuple or a dictionary of optimizers."""
    if isinstance(method, str) or not method.call or not method.call.startswith("dj."):
        return method
    of_one = method.call.replace("(optimizer", "(x")
    if isinstance(optimizers, Mapping):
        call = f"{{name: {of_one} for name, x in optimizer.items()}}"
    elif type(optimizers) is tuple:
        call = f"tuple({of_one} for x in optimizer)"
    else:
        return method
    return dataclasses.replace(method, call=call)


def _built(name: str, given: Any, rate: Rate) -> Transformations:
    """Returns the transformations of an argument, for one learning rate."""
    # An entry of `methods` is a whole algorithm, which may accumulate.
    check = _without_accumulation if name == "optimizer" else as_transformation
    if rate is None and callable(given):
        raise TypeError(
            f"rates is needed if {name} is a function: pass, for example, "
            "rates=[1e-3], or pass transformations as optimizer and in methods."
        )
    if rate is None:
        return each(functools.partial(check, name), given)
    if not callable(given):
        raise TypeError(
            f"with rates, {name} must be a function of the learning rate, got a "
            f"{type(given).__name__}: write lambda rate: before it, and use rate in "
            "it, or leave out rates."
        )
    return each(functools.partial(check, f"the result of {name}"), given(rate))


def _without_accumulation(name: str, value: Any) -> Transformation:
    """Checks an optimizer that goes inside the algorithms."""
    if isinstance(value, optax.MultiSteps):
        raise TypeError(
            f"{name} must be an optax optimizer, got optax.MultiSteps, around which "
            "an algorithm would communicate in each micro-step: pass the optimizer "
            "that it wraps, and join the batches of one update to one batch. To train, "
            "put dj.accumulate around the call that you choose, as in "
            "dj.accumulate(dj.all_reduce_sgd(optimizer), 4)."
        )
    return as_transformation(name, value)


def axis_argument(axis_name: AxisName) -> str:
    """Returns the end of a call's code, for workers with this axis."""
    return "" if axis_name == "workers" else f", axis_name={axis_name!r}"
