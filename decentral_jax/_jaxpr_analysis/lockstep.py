"""Checks before execution that all workers run the same collectives.

A collective waits for every worker. If one worker takes a branch with a collective and
another worker does not, both wait forever when they run on different devices. Under
`vmap`, the same step runs, but returns different numbers. The same happens one step
later if only some workers advance a step counter that determines when to communicate.
The usual recipe for loss scaling does so with
`jnp.where(is_finite, new_state, old_state)`.

Synchronizing the counters during training would cost a message in every step, including
the steps that should send nothing. Therefore, this module analyzes the traced program
instead: which values depend on one worker's own data, and which of those values decide
whether a collective runs.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn

from decentral_jax._core.marks import (
    equal_on_all_workers,
    value_beside_updates,
    value_equal_on_all_workers,
)
from decentral_jax._jaxpr_analysis.interpreter import Events, Interpreter, Rule, Sources
from decentral_jax._jaxpr_analysis.jaxprs import (
    GATHER_MARKER,
    KINDS,
    axes_of,
    is_discrete,
    named_axes,
    opened,
)

# Names of the jitted functions that mark a value that must be equal on all workers.
MARKER = getattr(equal_on_all_workers, "__name__")  # noqa: B009
VALUE_MARKER = getattr(value_equal_on_all_workers, "__name__")  # noqa: B009
CHAIN_MARKER = getattr(value_beside_updates, "__name__")  # noqa: B009

# Name of a jitted function of `_collectives.equal_leaves`; it acts as one all-reduce.
MEAN_MARKER = "mean_unless_equal"

REMEDY = (
    "Name arguments that are equal on all workers in shared_argnames of spmd. Skip a "
    "step on all workers or on none: make the condition equal, for example "
    "dj.average(is_finite.astype(jnp.float32)) == 1. To leave out only one worker's "
    "gradient, place dj.zero_nonfinite_updates() first in the chain, and wrap the "
    "inner optimizer, which does not communicate, in optax.apply_if_finite or similar."
)
OWN_VALUE = (
    "value must be equal on all workers, because the optimizer reads it and their "
    "models would diverge, but it depends on this worker's own data: pass "
    "value=dj.average(loss) to update."
)


# Primitives whose result is a later value of a counter among their operands. The
# results of other primitives, such as comparisons, only depend on the counter.
COUNTING = (
    *("add", "sub", "mul", "rem", "max", "min", "clamp", "select_n"),
    *("convert_element_type", "optimization_barrier", "copy", "pvary"),
)


class _Origin(NamedTuple):
    """What a value depends on, as far as it concerns collectives.

    Counters are the integer scalars among the function's arguments, given by their
    positions.
    """

    varies: frozenset[str] = frozenset()  # worker axes along which it may differ
    counters: frozenset[int] = frozenset()  # counters that the value depends on
    is_later: frozenset[int] = frozenset()  # counters whose later value it may be
    # Whether it comes from updates that are equal on all workers, as an array; and from
    # a worker's own loss that the rest of their chain gets, too.
    of_mean: bool = False
    of_loss: bool = False


# The origin of constants and of reductions over all workers.
COMMON = _Origin()


def _join(origins: Iterable[_Origin], counting: bool = True) -> _Origin:
    """Returns the origin of a value that is computed from others.

    `counting` says whether it may be a later value of a counter.
    """
    varies, counters, later = frozenset[str](), frozenset[int](), frozenset[int]()
    of_mean = of_loss = False
    for origin in origins:
        varies |= origin.varies
        counters |= origin.counters
        later |= origin.is_later
        of_mean |= origin.of_mean
        of_loss |= origin.of_loss
    later = later if counting else frozenset()
    return _Origin(varies, counters, later, of_mean, of_loss)


def _check_not_scaled_by_loss(factors: Sequence[_Origin]) -> None:
    """Checks that a worker's own loss does not scale the mean of all gradients."""
    if {(True, False), (False, True)} <= {(x.of_mean, x.of_loss) for x in factors}:
        raise ValueError(OWN_VALUE)


def check_lockstep(
    program: Any, num_own: int, paths: Sequence[Any], sizes: Mapping[str, int]
) -> list[bool]:
    """Checks that no worker's own data decides which collectives it runs.

    Raises a `ValueError` also if the `value` (loss) that an optimizer reads depends on
    it where the models must stay equal: inside an all-reduce, or later in its chain.

    The check assumes that shared arguments, and single integers and booleans such as
    step counters, are equal on all workers. All other arguments, PRNG keys, and
    `dj.worker_index` belong to one worker until they are reduced over all workers.

    The first `num_own` arguments of the program are the worker's own. `paths` are the
    places of the results in their tree, and `sizes` those of the bound axes, by name.

    Returns for each result whether it depends on what belongs to one worker, which here
    includes its counters.
    """
    # Every integer scalar is a counter, identified by its position. Arrays of integers
    # are data, such as tokens.
    axes = frozenset(name for name, size in sizes.items() if size > 1)
    interpreter, data = _Origins(axes), _Origin(axes)
    jaxpr, _ = opened(program)
    origins = [
        _Origin(counters=frozenset([i]), is_later=frozenset([i]))
        if _is_counter(var.aval)
        else (data if i < num_own else COMMON)
        for i, var in enumerate(jaxpr.invars)
    ]
    results, _ = interpreter(program, origins)
    # A counter that decides about collectives must not return with a later value that
    # differs between workers.
    for path, value, origin in zip(paths, jaxpr.outvars, results, strict=False):
        stops = _is_counter(value.aval) and origin.varies
        if stops and origin.is_later & interpreter.deciding:
            raise ValueError(
                "the step counter that the function returns at "
                f"{jax.tree_util.keystr(path)} must be equal "
                "on all workers, but a condition on this worker's own data can stop "
                "it from advancing: this worker would then communicate in the wrong "
                f"step, or wait forever. {REMEDY}"
            )
    own = frozenset(range(num_own) if axes else ())
    return [bool(origin.varies or origin.counters & own) for origin in results]


def _is_counter(x: Any) -> bool:
    """Returns whether an array may count steps, or say whether one is due."""
    return math.prod(x.shape) == 1 and is_discrete(x.dtype)


class _Origins(Interpreter[_Origin]):
    """Follows the origins of values. The events of a program are its collectives.

    A call raises a `ValueError` if one worker's own data decides whether a collective
    runs. `axes` are the worker axes with several workers; collectives over other ones
    do not wait for anyone. `deciding` collects the positions of the counters that
    decide whether a collective runs.
    """

    unknown = COMMON

    def __init__(self, axes: frozenset[str]):
        super().__init__()
        self._axes = axes
        self.deciding: set[int] = set()

    def depends(self, values: Sequence[_Origin]) -> _Origin:
        return _join(values, counting=False)

    def join(self, values: Sequence[_Origin]) -> _Origin:
        return _join(values)

    def chosen(self, condition: _Origin, values: Sequence[_Origin]) -> _Origin:
        return _join([condition._replace(is_later=frozenset()), *values])

    def changed(self, eqn: JaxprEqn) -> list[int]:
        is_marker = eqn.params.get("name") == CHAIN_MARKER
        return [*range(len(eqn.invars))] if is_marker else super().changed(eqn)

    def operation(self, eqn: JaxprEqn) -> Rule:
        name, count = eqn.primitive.name, len(eqn.outvars)
        if name == "select_n":
            return lambda values, _: [self.chosen(values[0], values[1:])]
        if name == "axis_index":
            index = _Origin(self._axes & named_axes(eqn))
            return lambda values, _: [index] * count
        axes = common = self._axes & axes_of(eqn)
        # The results of a reduction over all workers are equal along its axes.
        reduces = KINDS.get(name) in ("all-reduce", "all-gather")
        if not reduces or eqn.params.get("axis_index_groups"):
            common = frozenset()
        counting = name in COUNTING or name in KINDS
        are_scalars = not any(getattr(x.aval, "shape", ()) for x in eqn.outvars)

        def follow(values, events):
            events += axes
            if name in ("mul", "div"):
                _check_not_scaled_by_loss(values)
            origin = self._equal_along(common, _join(values, counting))
            if origin.of_mean and are_scalars:
                origin = origin._replace(of_mean=False)
            return [origin] * count

        return follow

    def _equal_along(self, axes: frozenset[str], origin: _Origin) -> _Origin:
        """Returns the origin of a value after a reduction over some axes."""
        if axes and axes == self._axes:
            return COMMON
        return origin._replace(varies=origin.varies - axes)

    def call(
        self, eqn: JaxprEqn, programs: list[Any], values: list[_Origin], events: Events
    ) -> Sequence[_Origin]:
        if eqn.params.get("name") in (MEAN_MARKER, GATHER_MARKER):
            _, used = Sources()(programs[0], [Sources.unknown] * len(values))
            axes = self._axes.intersection(used)
            events += axes
            return [self._equal_along(axes, origin) for origin in values]
        if eqn.params.get("name") == MARKER:
            counter: Any = eqn.invars[0].aval
            if values[0].varies and counter.shape:
                raise ValueError(
                    "a step counter must be a single number, got shape "
                    f"{counter.shape}: if jax.vmap trains several models per worker, "
                    "it must not map the integers in the state. Pass in_axes and "
                    "out_axes with None in their places."
                )
            self._decide(values[0], "a step counter")
        if eqn.params.get("name") == VALUE_MARKER and values[0].varies:
            raise ValueError(OWN_VALUE)
        if eqn.params.get("name") == CHAIN_MARKER and values[0].varies:
            values[0] = values[0]._replace(of_loss=True)
            values[1:] = [x._replace(of_mean=not x.varies) for x in values[1:]]
        return super().call(eqn, programs, values, events)

    def combine(self, eqn: JaxprEqn, condition: Any, parts: list[Events]) -> Events:
        if condition is not None and any(parts):
            what = "loop" if eqn.primitive.name == "while" else "branch"
            self._decide(condition, f"the condition of a {what}")
        return super().combine(eqn, condition, parts)

    def _decide(self, origin: _Origin, what: str) -> None:
        """Records that a value decides whether, or which, collective runs."""
        if origin.varies:
            raise ValueError(
                f"{what} must be equal on all workers where the function communicates, "
                "but it depends on this worker's own data: workers that choose "
                f"differently would wait for each other forever. {REMEDY}"
            )
        self.deciding |= origin.counters
