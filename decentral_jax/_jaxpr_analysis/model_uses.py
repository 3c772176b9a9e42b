"""How an optimizer's traced program uses the model.

The *model* is the parameters, and the copies that `init` takes of them, such as master
weights. `dj.for_workers` divides it by a factor for each entry, and multiplies the step
by that factor. That is right where the model only passes through sums and products with
scalars, or is such a product that is added to a gradient or a step: a weight decay. Any
other operation, such as a norm, must get the true model.
"""

import enum
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn

from decentral_jax._core.numbers import PyTree
from decentral_jax._jaxpr_analysis.copies import PASSING, REARRANGING
from decentral_jax._jaxpr_analysis.interpreter import Events, Interpreter, Rule
from decentral_jax._jaxpr_analysis.jaxprs import opened, with_fields

SUMS = "add", "add_any", "sub"
MOVES = *REARRANGING, "neg", "slice", "split"


class _Kind(enum.IntEnum):
    ZERO = enum.auto()
    OTHER = enum.auto()  # a setting, or a part of the state
    STEP = enum.auto()  # whatever comes from the gradients
    SIGN = enum.auto()  # a step whose entries all have one magnitude
    DECAY = enum.auto()  # the model times a scalar
    MODEL = enum.auto()  # the model, perhaps plus a step
    POINT = enum.auto()  # such a sum times a scalar


class _Value(NamedTuple):
    kind: _Kind = _Kind.OTHER
    # Numbers of the reads of the model from which a DECAY, MODEL, or POINT comes.
    reads: frozenset[int] = frozenset()
    is_sum: bool = False  # whether a step has been added to them


class _Event(NamedTuple):
    """A value of the model has met an operation whose result is no such value."""

    value: _Value
    is_linear: bool


class ModelUses(NamedTuple):
    """The result of `model_uses`."""

    # An optimizer's program, with a further input for each read of the model:
    program: Any
    # For each of these, the position of the input that it stands for, and whether it
    # must get the true model.
    reads: list[tuple[int, bool]]
    # Positions of the leaves of the state that are copies of the model.
    copies: list[int]
    # For each leaf of the step, whether it is the sign of something.
    are_signs: list[bool]
    # Whether any change of variables fits. A projection, for example, has none.
    is_equivariant: bool


def model_uses(
    init: Callable[..., Any],
    update: Callable[..., Any],
    updates: PyTree,
    state: PyTree,
    params: PyTree,
) -> ModelUses:
    """Traces an optimizer, and follows the model through its `update`."""
    num_updates, num_states, num_params = (
        len(jax.tree.leaves(x)) for x in (updates, state, params)
    )
    first, _ = _Uses()(jax.make_jaxpr(init)(params), [_Value(_Kind.MODEL)] * num_params)
    copies = [i for i, x in enumerate(first) if x.kind == _Kind.MODEL]
    model = [
        num_updates + i for i in [*copies, *range(num_states, num_states + num_params)]
    ]
    program, inputs = _with_separate_reads(
        jax.make_jaxpr(update)(updates, state, params), model
    )
    given = [_Value(_Kind.STEP)] * num_updates + [_Value()] * (num_states + num_params)
    for position in model:
        given[position] = _Value(_Kind.MODEL)
    given += [_Value(_Kind.MODEL, frozenset([k])) for k in range(len(inputs))]
    results, events = _Uses()(program, given)
    steps, new_state = results[:num_updates], results[num_updates:]
    events += [_Event(x, is_linear=True) for x in steps]
    # A record of the model in the state, such as a moving average, is of the true one.
    events += [_Event(x, is_linear=i in copies) for i, x in enumerate(new_state)]
    nonlinear = [x.value for x in events if not x.is_linear]
    true_reads = _reads_of(nonlinear)
    is_equivariant = not any(x.is_sum for x in nonlinear) and true_reads.isdisjoint(
        _reads_of([x.value for x in events if x.is_linear])
    )
    return ModelUses(
        program,
        [(position, k in true_reads) for k, position in enumerate(inputs)],
        copies,
        [x.kind == _Kind.SIGN for x in steps],
        is_equivariant,
    )


def _with_separate_reads(program: Any, model: list[int]) -> tuple[Any, list[int]]:
    """Gives each operand that is an input of the model a new input of its own.

    It also returns the position of the old input for each new one.
    """
    jaxpr, _ = opened(program)
    positions = {id(jaxpr.invars[position]): position for position in model}
    variables, inputs = [], []

    def separate(atom: Any) -> Any:
        if id(atom) not in positions:
            return atom
        variables.append(type(atom)(atom.aval))
        inputs.append(positions[id(atom)])
        return variables[-1]

    eqns = [eqn.replace(invars=[*map(separate, eqn.invars)]) for eqn in jaxpr.eqns]
    fields = {"invars": [*jaxpr.invars, *variables], "eqns": eqns}
    unnamed = jaxpr.debug_info.with_unknown_names()
    return with_fields(program, debug_info=unnamed, **fields), inputs


def _reads_of(values: Sequence[_Value]) -> frozenset[int]:
    return frozenset[int]().union(*(x.reads for x in values))


def _highest(values: Sequence[_Value]) -> _Value:
    kind = max(x.kind for x in values)
    return _Value(kind, _reads_of(values), any(x.is_sum for x in values))


def _sum(name: str, values: Sequence[_Value], events: Events) -> _Value:
    total = _highest(values)
    steps = [x.kind for x in values if x.kind in (_Kind.STEP, _Kind.SIGN)]
    # The decay becomes part of a gradient or a step, or a new model a step toward it.
    adds_decay = total.kind == _Kind.DECAY and steps
    leads_back = name == "sub" and values[0].is_sum and values[1].kind == _Kind.MODEL
    if adds_decay or (leads_back and not values[1].is_sum):
        events.append(_Event(total, is_linear=True))
        return _Value(max(steps, default=_Kind.STEP))
    return total._replace(is_sum=total.is_sum or bool(total.reads and steps))


def _scaled(value: _Value, factor: _Value) -> _Value:
    if factor.kind == _Kind.ZERO:
        return factor
    if value.kind != _Kind.MODEL:
        return value
    return value._replace(kind=_Kind.POINT if value.is_sum else _Kind.DECAY)


class _Uses(Interpreter[_Value]):
    """Follows the reads of the model, until each ends in an `_Event`."""

    unknown = _Value()

    def constant(self, x: Any) -> _Value:
        is_number = isinstance(x, float | np.ndarray) and np.ndim(x) == 0
        return _Value(_Kind.ZERO) if is_number and x == 0 else _Value()

    def depends(self, values: Sequence[_Value]) -> _Value:
        return _highest([_Value(), *values])

    def chosen(self, condition: _Value, values: Sequence[_Value]) -> _Value:
        return _highest(values)

    def operation(self, eqn: JaxprEqn) -> Rule:
        name = eqn.primitive.name
        kinds = [x.aval for x in (*eqn.invars, *eqn.outvars)]
        # A cast to fewer bits would round the divided model, and not the true one.
        rounds = (
            name == "convert_element_type"
            and kinds[1].dtype.itemsize < kinds[0].dtype.itemsize
        )

        def rule(values: list[_Value], events: Events) -> Sequence[_Value]:
            if name in PASSING:
                return values
            if name in MOVES and not rounds:
                return [_highest(values)] * len(eqn.outvars)
            if name in SUMS:
                return [_sum(name, values, events)]
            if name == "select_n":
                return [_highest(values[1:])]
            if name in ("mul", "div"):
                for factor in (1, 0) if name == "mul" else (1,):
                    if not kinds[factor].shape and not values[factor].reads:
                        return [_scaled(values[1 - factor], values[factor])]
            if name in ("eq", "ne") and all(x.reads for x in values):
                return [_Value()]  # Two models are equal in any variables.
            events += [_Event(x, is_linear=False) for x in values if x.reads]
            has_step = any(x.kind in (_Kind.STEP, _Kind.SIGN) for x in values)
            kind = _Kind.STEP if has_step else _Kind.OTHER
            return [_Value(_Kind.SIGN if name == "sign" else kind)] * len(eqn.outvars)

        return rule
