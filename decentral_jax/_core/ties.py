"""Keeps nnx objects shared on their way through functions of pytrees.

JAX copies each occurrence of an object separately, so that a layer in two modules
would become two layers. `untied` leaves only the first occurrence in a tree, and `tied`
puts it back in all places. Both visit the objects in the same order, so that a number
means the same object on both sides of `jax.jit`.
"""

import dataclasses
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax

from decentral_jax._core.nnx import is_variable
from decentral_jax._core.numbers import PyTree


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Reference:
    """Stands for an nnx object that is elsewhere, and holds no array."""

    number: int


def objects_of(tree: PyTree) -> list[Any]:
    """Returns all nnx variables of a tree, and then all modules, each only once."""
    variables, modules = _occurrences(tree)
    return list({id(x): x for x in variables + modules}.values())


def has_ties(tree: PyTree) -> bool:
    """Returns whether an nnx variable or module occurs twice in a tree."""
    variables, modules = _occurrences(tree)
    return len({*map(id, variables + modules)}) < len(variables) + len(modules)


def has_references(tree: PyTree) -> bool:
    return any(map(_is_reference, jax.tree.leaves(tree, is_leaf=_is_reference)))


def untied(
    tree: PyTree, known: Sequence[Any] = (), *, only_modules: bool = False
) -> PyTree:
    """Returns a tree with a `Reference` in place of each repeated or `known` object.

    With `only_modules`, a variable outside of all modules is a mere value, as under
    `jax.jit`. Parameters and the start of their average then remain two trees.
    """
    if not (known or has_ties(tree)):
        return tree
    objects = list(known)
    numbers = {id(x): number for number, x in enumerate(known)}

    def visit(node: Any) -> Any:
        if _is_reference(node):
            return node
        if id(node) in numbers:
            return Reference(numbers[id(node)])
        numbers[id(node)] = len(objects)
        objects.append(node)
        return node if is_variable(node) else map_children(visit, node)

    def visit_outermost(node: Any) -> Any:
        is_known = numbers.get(id(node), len(known)) < len(known)
        if only_modules and is_variable(node) and not is_known:
            objects.append(node)
            return node
        return visit(node)

    return map_children(visit_outermost, [tree])[0]


def tied(tree: PyTree, known: Sequence[Any] = ()) -> PyTree:
    """Inverts `untied`."""
    if not has_references(tree):
        return tree
    objects = list(known)

    def visit(node: Any) -> Any:
        if _is_reference(node):
            return objects[node.number]
        number = len(objects)
        objects.append(node)
        if not is_variable(node):
            objects[number] = map_children(visit, node)
        return objects[number]

    return map_children(visit, [tree])[0]


def tied_like(copy: PyTree, original: PyTree) -> PyTree:
    """Returns a tree whose modules share what those of an equal structure share."""
    if not has_ties(original):
        return copy
    marked = jax.tree.map(
        lambda mark, part: mark if _is_reference(mark) else part,
        untied(original, only_modules=True),
        copy,
        is_leaf=_is_reference,
    )
    return tied(marked)


def map_children(fn: Callable[[Any], Any], parent: PyTree) -> PyTree:
    """Copies a node, and applies `fn` to the outermost objects and references in it."""
    nnx = sys.modules["flax.nnx"]
    kinds = {nnx.Variable, nnx.Pytree, Reference}

    def is_child(node: Any) -> bool:
        return node is not parent and not kinds.isdisjoint(type(node).__mro__)

    nodes, structure = jax.tree.flatten(parent, is_leaf=is_child)
    return structure.unflatten([fn(x) if is_child(x) else x for x in nodes])


def _occurrences(tree: PyTree) -> tuple[list[Any], list[Any]]:
    """Returns the variables and the modules of a tree, as often as they occur."""
    nnx = sys.modules.get("flax.nnx")
    variables, modules = [], []
    if nnx is None:
        return variables, modules

    def visit(node: Any) -> bool:
        # `isinstance` takes ten times as long.
        classes = type(node).__mro__
        if nnx.Variable in classes:
            variables.append(node)
        elif nnx.Pytree in classes:
            modules.append(node)
        return nnx.Variable in classes

    jax.tree.leaves(tree, is_leaf=visit)
    return variables, modules


def _is_reference(node: Any) -> bool:
    return type(node) is Reference
