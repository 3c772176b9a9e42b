"""Names the nnx objects of a call by numbers, which pass through `jax.jit`.

A jitted function receives copies of its arguments, and returns copies. Both sides can
list the variables and modules of the arguments in the same order, so that a number
means the same object inside and outside.
"""

import dataclasses
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import jax

from decentral_jax._core.numbers import PyTree


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Reference:
    """Stands for one of the objects that `objects_of` lists for the arguments."""

    number: int


def objects_of(tree: PyTree) -> list[Any]:
    """Returns all nnx variables of a tree, and then all modules and similar objects."""
    nnx = sys.modules.get("flax.nnx")
    if nnx is None:
        return []
    variables, modules = [], []

    def visit(node: Any) -> bool:
        # `isinstance` takes ten times as long.
        classes = type(node).__mro__
        if nnx.Variable in classes:
            variables.append(node)
        elif nnx.Pytree in classes:
            modules.append(node)
        return nnx.Variable in classes

    jax.tree.leaves(tree, is_leaf=visit)
    return variables + modules


def with_references(
    tree: PyTree, numbers: Mapping[int, int], keep: Any = None
) -> PyTree:
    """Copies a tree, with a `Reference` in place of each known object but `keep`.

    `numbers` maps the `id` of each known object to its number.
    """

    def is_known(node: Any) -> bool:
        return id(node) in numbers and node is not keep

    return jax.tree.map(
        lambda node: Reference(numbers[id(node)]) if is_known(node) else node,
        tree,
        is_leaf=is_known,
    )


def has_references(tree: PyTree) -> bool:
    return any(map(_is_reference, jax.tree.leaves(tree, is_leaf=_is_reference)))


def with_objects(tree: PyTree, objects: Sequence[Any]) -> PyTree:
    """Copies a tree, with its object in place of each `Reference`."""
    return jax.tree.map(
        lambda node: objects[node.number] if _is_reference(node) else node,
        tree,
        is_leaf=_is_reference,
    )


def _is_reference(node: Any) -> bool:
    return type(node) is Reference


def overwrite(target: Any, source: Any) -> None:
    """Gives a variable or a module all that another one holds."""
    if isinstance(target, sys.modules["flax.nnx"].Variable):
        target.update_from_state(source)
        return
    # Flax refuses this assignment if a tracer would escape through the module.
    target._pytree__state = source._pytree__state
    vars(target).clear()
    vars(target).update(vars(source))
