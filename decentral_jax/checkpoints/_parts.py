"""Finds the parameters and the optimizer states in a training state.

The trees here have the numbers of the state's leaves in place of arrays.
"""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral_jax._core.nnx import is_optimizer, values
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import tied_like
from decentral_jax._jaxpr_analysis.jaxprs import (
    inner_programs,
    on_abstract_devices,
    opened,
)
from decentral_jax._workers import Workers
from decentral_jax.checkpoints._optimizer_states import hides_model
from decentral_jax.checkpoints._state import get

Init = Callable[[Any], Any]  # from one worker's parameters to its optimizer state

NAME_THE_PARTS = (
    "pass a function that returns them, such as parts=lambda state: "
    '(state["weights"], state["optimizer"])'
)


class Trained(NamedTuple):
    """Parameters, with the optimizer that trains them."""

    params: PyTree
    opt_state: PyTree
    init: Init


class _Candidate(NamedTuple):
    """A tree that may be what an optimizer trains."""

    path: str
    params: PyTree


def find_trained(
    like: tuple[PyTree, ...],
    init: Init | None,
    parts: Callable[[PyTree], Any] | None,
    workers: Workers,
) -> list[Trained]:
    """Returns what the optimizers of a state train; see `Checkpoints.restore`."""
    leaves, structure = jax.tree.flatten(like)
    trees = tied_like(structure.unflatten(range(len(leaves))), like)
    state = trees[0] if len(trees) == 1 else trees
    axes = len(workers.shape)
    types = [
        jax.ShapeDtypeStruct(jnp.shape(x)[axes:], jnp.result_type(x)) for x in leaves
    ]
    found = []
    pairs = [_usual_parts(state)] if parts is None else _named_parts(parts, state)
    for candidates, optimizer, tx in pairs:
        opt_state = optimizer
        if is_optimizer(optimizer):
            opt_state, tx = values(optimizer.opt_state), optimizer.tx
        own_init = init or getattr(tx, "init", None)
        if own_init is None:
            raise ValueError(
                "the checkpoint has other workers than this run: pass init=tx.init to "
                "start all workers from its evaluated model."
            )
        params = _choose(candidates, opt_state, own_init, types, workers)
        found.append(Trained(params, opt_state, own_init))
    return found


# The candidates for the parameters; an optimizer state, or an nnx optimizer; and the
# transformation, if a train state holds it.
_Pair = tuple[list[_Candidate], PyTree, Any]


def _named_parts(parts: Callable[[PyTree], Any], state: PyTree) -> list[_Pair]:
    """Returns the parts that the user's function selects."""
    named = parts(state)
    pairs = named if isinstance(named, list) else [named]
    are_pairs = all(isinstance(x, tuple) and len(x) == 2 for x in pairs)
    if not are_pairs or not all(isinstance(x, int) for x in jax.tree.leaves(pairs)):
        raise TypeError(
            "parts must return (params, opt_state) or (model, optimizer), or a list of "
            "such pairs, and take them from its argument: pass, for example, "
            "parts=lambda state: (state[0], state[1])."
        )
    tx = get(state, "tx")
    return [
        ([_Candidate("", _trained_by(optimizer, model))], optimizer, tx)
        for model, optimizer in pairs
    ]


def _trained_by(optimizer: PyTree, model: PyTree) -> PyTree:
    """Returns the variables that an nnx optimizer updates, or else the whole tree."""
    if not is_optimizer(optimizer):
        return model
    return values(sys.modules["flax.nnx"].state(model, optimizer.wrt))


def _usual_parts(state: PyTree) -> _Pair:
    """Returns the parts of an nnx state, a train state, or (params, opt_state, ...)."""
    if (pair := _nnx_parts(state)) is not None:
        return pair
    params, opt_state = get(state, "params"), get(state, "opt_state")
    if params is None or opt_state is None:
        if type(state) is not tuple or len(state) < 2:
            raise ValueError(
                "the checkpoint has other workers than this run, but the state does "
                "not show which trees are the parameters and the optimizer state: "
                f"{NAME_THE_PARTS}. Without an optimizer, pass parts=lambda state: []."
            )
        params, opt_state = state[:2]
    # `params` may hold the parameters under the key "params", beside other variables.
    inner = get(params, "params")
    candidates = [_Candidate("", x) for x in (inner, params) if x is not None]
    return candidates, opt_state, get(state, "tx")


def _nnx_parts(state: PyTree) -> _Pair | None:
    """Returns the parts of a state with an nnx optimizer and modules, or else None."""
    # A state holds objects of nnx only if the caller has imported it.
    nnx = sys.modules.get("flax.nnx")
    if nnx is None:
        return None
    # The parts that `nnx.split` returns, perhaps followed by further states.
    root = "state"
    if type(state) is tuple and state and isinstance(state[0], nnx.GraphDef):
        for count in range(2, len(state) + 1):
            try:
                state = nnx.merge(*state[:count]), *state[count:]
            except (ValueError, KeyError, TypeError, AttributeError):
                continue
            root = f"(nnx.merge(*state[:{count}]), *state[{count}:])"
            break
    optimizers, modules = {}, {}  # by their paths
    pending: list[tuple[tuple[Any, ...], Any]] = [((), state)]
    while pending:
        path, node = pending.pop(0)
        if isinstance(node, nnx.Optimizer):
            optimizers[path] = node
            continue
        if isinstance(node, nnx.Module):
            modules[path] = node
        children = jax.tree.leaves_with_path(
            node, is_leaf=lambda x, node=node: x is not node
        )
        pending += [(path + key, child) for key, child in children if key]
    if len(optimizers) > 1:
        raise ValueError(
            f"the state has {len(optimizers)} optimizers, and other workers must know "
            "which model each one trains: pass a function that returns the pairs, such "
            "as parts=lambda state: [(state[0], state[1]), (state[2], state[3])]."
        )
    if not optimizers or not modules:
        return None
    [(place, optimizer)] = optimizers.items()
    candidates = [
        _Candidate(root + jax.tree_util.keystr(path), _trained_by(optimizer, model))
        for path, model in modules.items()
    ]
    # The documented place of the trained model has no path: it needs no choice.
    for number, path in enumerate(modules):
        if _is_usual_place(path, place):
            candidates.insert(0, candidates.pop(number)._replace(path=""))
    return candidates, optimizer, None


def _is_usual_place(model: tuple[Any, ...], optimizer: tuple[Any, ...]) -> bool:
    """Returns whether paths are as in `(model, optimizer)`, or of a sibling "model"."""
    if not model or model[:-1] != optimizer[:-1]:
        return False
    names = [jax.tree_util.keystr(x[-1:], simple=True) for x in (model, optimizer)]
    return names[0] == "model" or names == ["0", "1"]


def _choose(
    candidates: list[_Candidate],
    opt_state: PyTree,
    init: Init,
    types: list[jax.ShapeDtypeStruct],
    workers: Workers,
) -> PyTree:
    """Returns the parameters for which `init` returns a state like `opt_state`."""
    init_one = on_abstract_devices(init, workers.sizes, workers.inner)
    shapes = [types[i].shape for i in jax.tree.leaves(opt_state)]
    fitting = {}  # paths, by the numbers of the leaves: a module may only wrap another
    chosen = None
    for path, params in candidates:
        one = jax.tree.map(types.__getitem__, params)
        # Frozen parameters may be integers.
        if not any(jnp.issubdtype(x.dtype, jnp.inexact) for x in jax.tree.leaves(one)):
            continue
        try:
            program, fresh = jax.make_jaxpr(init_one, return_shape=True)(one)
        except (TypeError, ValueError, KeyError, AttributeError):
            continue  # `init` expects other trees.
        if jax.tree.structure(fresh) != jax.tree.structure(opt_state):
            continue
        if not path:
            return params
        if [x.shape for x in jax.tree.leaves(fresh)] != shapes:
            continue
        # Otherwise, all models are averaged, whichever the optimizer trains.
        if not hides_model(opt_state) and not _reads_values(program):
            return params
        fitting.setdefault(tuple(jax.tree.leaves(params)), path)
        chosen = params
    if len(fitting) > 1:
        raise ValueError(
            "the checkpoint has other workers than this run, and the optimizer may "
            f"train any of {', '.join(fitting.values())}: pass a function that returns "
            "the trained model and the optimizer, such as parts=lambda state: "
            '(state["student"], state["optimizer"]).'
        )
    if not fitting:
        raise ValueError(
            "init(params) does not return optimizer states like those in the state: "
            "pass init=tx.init of the optimizer that this run uses. If the state does "
            f"not begin with just the parameters and their opt_state, {NAME_THE_PARTS}."
        )
    return chosen


def _reads_values(program: Any) -> bool:
    """Returns whether a function in `on_abstract_devices` needs more than shapes."""
    [equation] = program.eqns
    body, _ = opened(inner_programs(equation)[0])
    used = [*body.outvars, *(x for each in body.eqns for x in each.invars)]
    return not set(map(id, body.invars)).isdisjoint(map(id, used))
