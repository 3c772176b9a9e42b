"""Flax nnx trees, without importing Flax: a caller who passes them has imported it."""

import sys
from collections.abc import Iterable, Sequence
from typing import Any

import jax
from jax.core import Tracer

from decentral_jax._core.numbers import PyTree


def values(tree: PyTree) -> PyTree:
    """Replaces each `nnx.Variable` in a tree by its value.

    `nnx.Optimizer` wraps the optimizer's state in variables of types of its own, so
    that the trees of the state and of the model differ in structure.
    """
    if "flax.nnx" not in sys.modules:
        return tree

    def value(x):
        # It may also be a placeholder, such as `optax.MaskedNode`.
        return x.get_raw_value() if is_variable(x) else x

    return jax.tree.map(value, tree, is_leaf=is_variable)


def variables_of(tree: PyTree) -> list[Any]:
    """Returns all variables, without their paths: every step needs them."""
    kind = getattr(sys.modules.get("flax.nnx"), "Variable", None)
    found = []

    def visit(x):
        # `isinstance` takes ten times as long.
        if is_found := kind in type(x).__mro__:
            found.append(x)
        return is_found

    jax.tree.leaves(tree, is_leaf=visit)
    return found


def set_values(variables: Sequence[Any], new: Sequence[PyTree]) -> None:
    """Gives variables new values, without the hooks that they may have."""
    # For each variable, Flax checks twice that no tracer escapes through it, which
    # takes fifty times as long as the assignment.
    slot = getattr(sys.modules["flax.nnx"].Variable, "_raw_value", None)
    is_traced = any(isinstance(x, Tracer) for x in jax.tree.leaves(new))
    for variable, value in zip(variables, new, strict=True):
        if slot is None or is_traced:
            variable.set_raw_value(value)
        else:
            slot.__set__(variable, value)


def is_variable(x: object) -> bool:
    nnx = sys.modules.get("flax.nnx")
    return nnx is not None and isinstance(x, nnx.Variable)


def is_optimizer(x: object) -> bool:
    nnx = sys.modules.get("flax.nnx")
    return nnx is not None and isinstance(x, nnx.Optimizer)


def check_merged(opt_state: PyTree, params: PyTree) -> None:
    """Checks that an optimizer state is not the result of `nnx.state`.

    `nnx.state` replaces the states of the transformations by plain mappings, in which
    nothing says what they mean.
    """
    nnx = sys.modules.get("flax.nnx")
    if nnx is None or not isinstance(opt_state, nnx.State):
        return
    if jax.tree.structure(values(opt_state)) != jax.tree.structure(values(params)):
        raise TypeError(
            "opt_state must be the state as the optimizer returns it, got an "
            "nnx.State: call nnx.merge first, and pass optimizer.opt_state."
        )


def tie_in_modules(tree: PyTree) -> str | None:
    """Describes a variable that the modules of a tree hold in two places, if any.

    A pytree would hold two independent copies: tied weights would become different, and
    layers that share a stream of random numbers would draw the same ones. A whole
    module that occurs twice, such as a model and the start of its average, is no tie.
    """
    beside = [path for path, _ in models_beside_optimizers(tree)]
    modules = {id(x): (p, x) for p, x in outermost(tree, "Pytree") if p not in beside}
    return first_tie(modules.values())


def tie_in_one_module(tree: PyTree) -> str | None:
    """Describes a variable that a single module of a tree holds twice, if any."""
    ties = (first_tie([module]) for module in outermost(tree, "Pytree"))
    return next(filter(None, ties), None)


def first_tie(parts: Iterable[tuple[Any, PyTree]]) -> str | None:
    """Describes a variable that is in two places of some trees, each after its path."""
    places = {}
    for prefix, part in parts:
        for path, variable in outermost(part, "Variable"):
            place = jax.tree_util.keystr((*prefix, *path))
            first = places.setdefault(id(variable), place)
            if first != place:
                return (
                    f"one {type(variable).__name__} is both {first} and {place}, and "
                    "would become two: to keep it shared, as for tied weights, pass "
                    "the state of one nnx.split of all that holds it, and call "
                    "nnx.merge in the step; for independent copies, pass "
                    "nnx.clone(model); give each random layer a stream of its own, "
                    "such as rngs.fork(); call ema.apply_to(model) inside the step"
                )
    return None


def models_beside_optimizers(tree: PyTree) -> list[tuple[Any, Any]]:
    """Returns the paths of models that an optimizer of the same tree holds, too.

    Each comes with the path of this `nnx.ModelAndOptimizer`.
    """
    owners = {
        id(optimizer.model): path
        for path, optimizer in outermost(tree, "Optimizer")
        if hasattr(optimizer, "model")
    }
    modules = outermost(tree, "Pytree") if owners else []
    return [(path, owners[id(x)]) for path, x in modules if id(x) in owners]


def outermost(
    tree: PyTree, kind: str, library: str = "flax.nnx"
) -> list[tuple[Any, Any]]:
    """Returns the outermost nodes of a class of a library, each after its path."""
    module = sys.modules.get(library)
    if module is None:
        return []
    wanted = getattr(module, kind)
    pairs = jax.tree.leaves_with_path(tree, is_leaf=lambda x: isinstance(x, wanted))
    return [(path, x) for path, x in pairs if isinstance(x, wanted)]


def static_fields(node: Any, children: Sequence[str]) -> dict[str, Any] | None:
    """Returns the fields of an nnx node that are not arrays; None for other nodes.

    `children` are the fields that hold arrays. `model.train()` and `model.eval()`
    change two others, which are left out.
    """
    nnx = sys.modules.get("flax.nnx")
    if nnx is None or not isinstance(node, nnx.Pytree):
        return None
    modes = "deterministic", "use_running_average"
    return {
        name: value
        for name, value in sorted(vars(node).items())
        if name not in (*children, *modes) and not name.startswith("_pytree")
    }


def take_cache_of_partial() -> None:
    """Takes what `nnx.cached_partial` offers to a call; it raises if nobody does."""
    # Every step asks, and a context takes longer than this look at Flax's own field.
    context = getattr(sys.modules.get("flax.nnx.graphlib"), "GRAPH_CONTEXT", None)
    if getattr(context, "tmp_static_cache", None) is not None:
        with sys.modules["flax.nnx"].update_context("decentral_jax"):
            pass
