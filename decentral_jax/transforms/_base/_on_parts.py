"""Runs a program for whole arrays inside a `shard_map`, where devices hold parts.

XLA's partitioner does the same under `jit`, but cannot be called from inside a map.
Operations on single entries stay on the parts, and reductions combine their partial
results. Any other operation gathers its operands.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend.core import JaxprEqn

from decentral_jax._collectives import devices
from decentral_jax._jaxpr_analysis.jaxprs import (
    inner_programs,
    opened,
    run_equation,
    run_program,
)

# For each dimension of an array, the mesh axes that split it.
Split = tuple[tuple[str, ...], ...]

ELEMENTWISE = frozenset(
    """abs acos acosh add add_any and asin asinh atan atan2 atanh cbrt ceil clamp
    complex conj convert_element_type copy cos cosh div eq erf erf_inv erfc exp exp2
    expm1 floor ge gt imag integer_pow is_finite le log log1p logistic lt max min mul ne
    neg nextafter not or pow real reduce_precision rem round rsqrt select_n shift_left
    shift_right_arithmetic shift_right_logical sign sin sinh sqrt square stop_gradient
    sub tan tanh xor""".split()  # noqa: SIM905
)
# How each reduction, except for the sum, combines the results of the devices.
COMBINED = {
    "reduce_max": jnp.max,
    "reduce_min": jnp.min,
    "reduce_prod": jnp.prod,
    "reduce_and": jnp.all,
    "reduce_or": jnp.any,
}
# Primitives that only call a program with their operands.
CALLS = ("jit", "closed_call", "custom_jvp_call", "remat2", "checkpoint")
# Primitives that place arrays on mesh axes, of which none is left inside the map.
PLACING = ("reshard", "sharding_constraint", "mesh_cast")


class _Part(NamedTuple):
    """What this device holds of an array."""

    array: Any  # a scalar if all entries are equal
    split: Split


def run_on_parts(
    program: Any, args: Sequence[Any], splits: Sequence[Split], wanted: Sequence[Split]
) -> list[Any]:
    """Returns this device's parts of a program's results, split as `wanted`."""
    results = _run(program, [*map(_Part, args, splits)])
    return _all_split_as(results, opened(program)[0].outvars, wanted)


def _run(program: Any, args: Sequence[_Part]) -> list[_Part]:
    def run(eqn, operands):
        return _run_equation(eqn, [*map(_as_part, operands)])

    return [*map(_as_part, run_program(program, args, run))]


def _as_part(x: Any) -> _Part:
    """Returns a part as it is, and a constant as a whole array."""
    return x if isinstance(x, _Part) else _Part(x, ((),) * jax.typeof(x).ndim)


def _run_equation(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part]:
    name = eqn.primitive.name
    if name in PLACING:
        return operands
    if name in CALLS:
        return _run(inner_programs(eqn)[0], operands)
    if name == "broadcast_in_dim" and _is_uniform(operands[0]):
        entry = jnp.reshape(operands[0].array, ())
        return [_Part(entry, ((),) * len(eqn.params["shape"]))]
    arrays = [x.array for x in operands]
    are_scalars = not any(map(jnp.ndim, arrays))
    # A sharding among the parameters would not fit a scalar.
    if name in ELEMENTWISE and are_scalars and not eqn.params.get("sharding"):
        split = ((),) * len(_shape(eqn.outvars[0]))
        return [_Part(x, split) for x in run_equation(eqn, arrays)]
    if name == "cond" and not eqn.params.get("branches_platforms"):
        return _cond(eqn, operands)
    if any(any(x.split) for x in operands):
        rule = _elementwise if name in ELEMENTWISE else RULES.get(name)
        if rule and (results := rule(eqn, operands)):
            return results
    whole = [((),) * len(x.split) for x in operands]
    return [
        *map(_as_part, run_equation(eqn, _all_split_as(operands, eqn.invars, whole)))
    ]


def _shape(variable: Any) -> tuple[int, ...]:
    return variable.aval.shape


def _is_uniform(part: _Part) -> bool:
    return jnp.size(part.array) == 1 and not any(part.split)


def part_shape(
    shape: Sequence[int], split: Split, size_of: Callable
) -> tuple[int, ...]:
    """Returns the shape of one part of an array; `size_of` takes an axis's name."""
    pairs = zip(shape, split, strict=True)
    return tuple(n // math.prod(map(size_of, names)) for n, names in pairs)


def _split_as(part: _Part, shape: Sequence[int], split: Split) -> Any:
    """Returns this device's part of an array if that is split in another way."""
    x = part.array
    own_shape = part_shape(shape, split, lax.axis_size)
    if shape and not jnp.ndim(x):
        return lax.broadcast(x, own_shape)
    changed = [i for i, names in enumerate(split) if names != part.split[i]]
    for i in changed:
        if part.split[i]:
            x = lax.all_gather(x, part.split[i], axis=i, tiled=True)
    for i in changed:
        if split[i]:
            start = devices.index(split[i]) * own_shape[i]
            x = lax.dynamic_slice_in_dim(x, start, own_shape[i], i)
    return x


def _all_split_as(
    parts: Sequence[_Part], variables: Sequence[Any], splits: Sequence[Split]
) -> list[Any]:
    triples = zip(parts, variables, splits, strict=True)
    return [_split_as(x, _shape(var), split) for x, var, split in triples]


def _finest(splits: Sequence[Split]) -> Split:
    """Returns the first of the splits that name the most axes."""
    return max(splits, key=lambda split: sum(map(len, split)))


# Rules for equations of which some operand is split. They return None to gather it.


def _elementwise(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part]:
    split = _finest([x.split for x in operands])

    # An operand may be a scalar, or have dimensions of size 1.
    def of_operand(var):
        pairs = zip(_shape(var), split, strict=False)
        return tuple(names if n > 1 else () for n, names in pairs)

    arrays = _all_split_as(operands, eqn.invars, [*map(of_operand, eqn.invars)])
    return [_Part(x, split) for x in run_equation(eqn, arrays)]


def _each_by_itself(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part]:
    splits = [x.split for x in operands]
    results = run_equation(eqn, _all_split_as(operands, eqn.invars, splits))
    return [*map(_Part, results, splits)]


def _bitcast(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part] | None:
    keeps_shape = _shape(eqn.invars[0]) == _shape(eqn.outvars[0])
    return _each_by_itself(eqn, operands) if keeps_shape else None


def _reduce(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part]:
    ((array, split),), dimensions = operands, eqn.params["axes"]
    (result,) = run_equation(eqn, [array])
    if names := tuple(name for i in dimensions for name in split[i]):
        if combine := COMBINED.get(eqn.primitive.name):
            result = combine(lax.all_gather(result, names), 0)
        else:
            result = lax.psum(result, names)
    return [_Part(result, tuple(x for i, x in enumerate(split) if i not in dimensions))]


def _transpose(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part]:
    ((array, split),), order = operands, eqn.params["permutation"]
    return [_Part(lax.transpose(array, order), tuple(split[i] for i in order))]


def _broadcast(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part]:
    ((array, split),), kept = operands, eqn.params["broadcast_dimensions"]
    shape = eqn.params["shape"]
    by_dimension = dict(zip(kept, split, strict=True))
    split = tuple(by_dimension.get(i, ()) for i in range(len(shape)))
    shape = part_shape(shape, split, lax.axis_size)
    return [_Part(lax.broadcast_in_dim(array, shape, kept), split)]


def _reshape(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part] | None:
    """Keeps a split if a new dimension begins where the split one did."""
    ((array, split),) = operands
    old, new = _shape(eqn.invars[0]), _shape(eqn.outvars[0])
    if eqn.primitive.name == "reshape" and eqn.params["dimensions"] is not None:
        return None
    starts = {math.prod(new[:i]): i for i, n in enumerate(new) if n > 1}
    new_split: list[tuple[str, ...]] = [()] * len(new)
    for i, names in enumerate(split):
        if names:
            place = starts.get(math.prod(old[:i]))
            if place is None or new[place] % lax.axis_size(names):
                return None
            new_split[place] = names
    shape = part_shape(new, tuple(new_split), lax.axis_size)
    return [_Part(lax.reshape(array, shape), tuple(new_split))]


def _cond(eqn: JaxprEqn, operands: list[_Part]) -> list[_Part]:
    """Runs a conditional, whose index is whole, and so equal on the devices."""
    index, *args = operands
    branches = eqn.params["branches"]

    def splits_of(branch):
        results = []
        jax.eval_shape(lambda: results.extend(_run(branch, args)))
        return [x.split for x in results]

    def run(branch):
        return _all_split_as(_run(branch, args), eqn.outvars, splits)

    splits = [*map(_finest, zip(*map(splits_of, branches), strict=True))]
    results = lax.switch(index.array, [functools.partial(run, x) for x in branches])
    return [*map(_Part, results, splits)]


RULES = {
    **dict.fromkeys(("reduce_sum", *COMBINED), _reduce),
    **dict.fromkeys(("reshape", "squeeze"), _reshape),
    **dict.fromkeys(("optimization_barrier", "device_put"), _each_by_itself),
    "bitcast_convert_type": _bitcast,
    "broadcast_in_dim": _broadcast,
    "transpose": _transpose,
}
