"""Moves an optimizer's master weights along with the parameters.

An exchange changes only the parameters, and a step to the master weights would undo it.
The traced program of the optimizer's `update` tells which arrays they are. The state
needs nothing more: without an exchange, the parameters are the rounded master weights.
"""

import enum
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.extend.core import JaxprEqn

from decentral_jax._core.numbers import PyTree
from decentral_jax._jaxpr_analysis.copies import PASSING, REARRANGING
from decentral_jax._jaxpr_analysis.interpreter import Interpreter, Rule


def with_following_masters(
    optimizer: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Returns an optimizer with the same state, whose steps keep what exchanges bring.

    It raises if the steps return to a model that is no plain copy of the parameters.
    """
    follow = master_follower(optimizer)

    def update_fn(updates, state, params=None, **extra_args):
        state = follow(updates, state, params, **extra_args)
        return optimizer.update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(optimizer.init, update_fn)


def master_follower(
    optimizer: optax.GradientTransformationExtraArgs,
) -> Callable[..., optax.OptState]:
    """Returns a function from the arguments of `update` to the state to use in it."""
    # By the types of the arguments, so that steps outside of `jit` trace only once.
    known: dict[Any, dict[int, Any]] = {}

    def follow(updates, state, params, /, **extra_args):
        leaves, structure = jax.tree.flatten(state)
        if params is None or not leaves:
            return state
        types = structure, *map(jax.typeof, jax.tree.leaves((state, params)))
        if types not in known:
            update = functools.partial(optimizer.update, **extra_args)
            known[types] = _find_masters(optimizer.init, update, updates, state, params)
        starts = jax.tree.leaves(optimizer.init(params)) if known[types] else []
        for i, dtype in known[types].items():
            leaves[i] = _moved(leaves[i], starts[i], dtype)
        return structure.unflatten(leaves)

    return follow


def _moved(master: jax.Array, params: jax.Array, dtype: Any) -> jax.Array:
    """Returns the parameters plus the digits of `master` that `dtype` cannot hold."""
    params = params.astype(master.dtype)
    info = jnp.finfo(dtype)

    # XLA may skip a pair of conversions, but not this.
    def rounded(x):
        return lax.reduce_precision(x, info.nexp, info.nmant)

    if info.bits >= jnp.finfo(master.dtype).bits:
        return params
    digits = jnp.nan_to_num(master - rounded(master), nan=0, posinf=0, neginf=0)
    # Near a tie, a rounded step may have ended at the other neighbor.
    has_stayed = rounded(master + (params - master) / 64) == params
    return jnp.where(has_stayed, master, params + digits)


class _Term(enum.IntEnum):
    """How a value depends on the arguments of `update`."""

    CONSTANT = enum.auto()
    GRADIENTS = enum.auto()  # on them alone
    STATE = enum.auto()  # on it, and perhaps on the gradients
    PARAMS = enum.auto()  # it is a copy of them
    RETURN = enum.auto()  # it is a STATE minus PARAMS
    OTHER = enum.auto()


class _Value(NamedTuple):
    term: _Term
    # An object for each array of which it may be a copy; for a RETURN, of its target.
    arrays: frozenset[object] = frozenset()


class _Terms(Interpreter[_Value]):
    unknown = _Value(_Term.CONSTANT)

    def depends(self, values: Sequence[_Value]) -> _Value:
        highest = max((x.term for x in values), default=_Term.CONSTANT)
        return _Value(highest if highest <= _Term.STATE else _Term.OTHER)

    def chosen(self, condition: _Value, values: Sequence[_Value]) -> _Value:
        # A guard, such as that of loss scaling, returns zeros in some steps.
        if {x.term for x in values} - {_Term.CONSTANT} == {_Term.RETURN}:
            return _joined(_Term.RETURN, values)
        return _joined(self.depends([condition, *values]).term, values)

    def operation(self, eqn: JaxprEqn) -> Rule:
        name = eqn.primitive.name

        def rule(values: list[_Value], _: object) -> Sequence[_Value]:
            terms = [x.term for x in values]
            if name in PASSING:
                return values
            if name in (*REARRANGING, "slice", "split") and len(set(terms)) == 1:
                return [_joined(terms[0], values)] * len(eqn.outvars)
            if name == "select_n":
                return [self.chosen(values[0], values[1:])]
            if name == "sub" and terms == [_Term.STATE, _Term.PARAMS]:
                return [values[0]._replace(term=_Term.RETURN)]
            return [_new(self.depends(values).term) for _ in eqn.outvars]

        return rule


def _new(term: _Term) -> _Value:
    return _Value(term, frozenset([object()]))


def _joined(term: _Term, values: Sequence[_Value]) -> _Value:
    return _Value(term, frozenset().union(*(x.arrays for x in values)))


def _find_masters(
    init: Callable[..., Any],
    update: Callable[..., Any],
    updates: PyTree,
    state: PyTree,
    params: PyTree,
) -> dict[int, Any]:
    """Returns the parameters' dtype for each number of a leaf of master weights."""
    trees = {_Term.GRADIENTS: updates, _Term.STATE: state, _Term.PARAMS: params}
    given = [_new(term) for term, x in trees.items() for _ in jax.tree.leaves(x)]
    program, (steps, _) = jax.make_jaxpr(update, return_shape=True)(*trees.values())
    results, _ = _Terms()(program, given)
    num_steps = len(jax.tree.leaves(steps))
    returns = [x for x in results[:num_steps] if x.term == _Term.RETURN]
    if not returns:
        return {}

    # Master weights begin as a copy of the parameters, and the steps end at them.
    leaves = jax.tree.leaves(params)
    copies = [_Value(_Term.PARAMS, frozenset([x.dtype])) for x in leaves]
    starts, _ = _Terms()(jax.make_jaxpr(init)(params), copies)
    targets = _joined(_Term.RETURN, returns).arrays
    pairs = enumerate(zip(starts, results[num_steps:], strict=True))
    masters = {
        i: (start, new)
        for i, (start, new) in pairs
        if start.term == _Term.PARAMS and new.arrays & targets
    }
    reached = _joined(_Term.STATE, [new for _, new in masters.values()]).arrays
    if not all(x.arrays & reached for x in returns):
        raise ValueError(
            "optimizer takes steps that end at a model in its state, wherever they "
            "begin, and so would undo every exchange: pass "
            "dj.follow_exchanges(optimizer) if its init copies the parameters, and "
            "otherwise use it in dj.all_reduce_sgd."
        )
    return {i: jnp.result_type(*start.arrays) for i, (start, _) in masters.items()}
