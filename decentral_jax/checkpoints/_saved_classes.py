"""Finds the classes of saved optimizer states, which know the model to evaluate.

A checkpoint has only their names. It never causes an import: a class counts if this
process has already defined it.
"""

import collections
from collections.abc import Container

import jax
import optax

from decentral_jax._core.numbers import PyTree
from decentral_jax.checkpoints._outline import Node, children_of, subtrees
from decentral_jax.transforms import ExchangeState, ResidualState

# The model of these states is the parameters, or that of a state inside them.
PASS_ON = ExchangeState, ResidualState


class UnknownModel(Exception):
    """The checkpoint does not tell which model its optimizer offers for evaluation."""


class SavedClasses:
    """The classes that the nodes of an outline may have had."""

    def __init__(self) -> None:
        self._by_name: dict[str, list[type]] = collections.defaultdict(list)
        seen: set[int] = set()
        pending: list[type] = [object]
        while pending:
            kind = pending.pop()
            if id(kind) not in seen:
                seen.add(id(kind))
                self._by_name[kind.__qualname__].append(kind)
                pending += type.__subclasses__(kind)

    def of(self, node: PyTree) -> list[type]:
        """Returns the classes that fit a node: one of optax or ours, or else any."""
        if not is_object(node):
            return []
        named = [x for x in self._by_name[node.class_name] if _fields(x) is not None]
        # These may have lost fields since the checkpoint was saved.
        known = [x for x in named if _is_of_a_library(x)]
        saved = set(children_of(node))
        return known[:1] or [x for x in named if saved.issubset(_fields(x) or ())]

    def has_optimizer(self, tree: PyTree) -> bool:
        """Returns whether a tree holds an optimizer state of optax or of ours."""
        kinds = (kind for node in subtrees(tree) for kind in self.of(node))
        return any(_is_of_a_library(x) and x.__name__.endswith("State") for x in kinds)

    def num_hidden(self, tree: PyTree) -> int:
        """Returns the number of states in a tree that have a model of their own."""
        return sum(any(map(_hides_model, self.of(node))) for node in subtrees(tree))

    def check_known(self, opt_state: PyTree, of_model: Container[str]) -> None:
        """Checks that the class of each state is known, unless the model has it."""
        objects = list(filter(is_object, subtrees(opt_state)))
        if jax.tree.leaves(opt_state) and not objects:
            raise UnknownModel(
                "its optimizer state has no classes, as after nnx.split or nnx.state"
            )
        for node in objects:
            is_harmless = node.class_name in of_model or not jax.tree.leaves(node)
            if not (is_harmless or self.of(node)):
                raise UnknownModel(
                    f"its optimizer state has a {node.class_name}, and this program "
                    "has not imported such a class"
                )

    def revived(self, tree: PyTree) -> PyTree:
        """Gives their classes back to the states that `dj.eval_params` looks for."""
        children, structure = jax.tree.flatten(tree, is_leaf=lambda x: x is not tree)
        if isinstance(tree, int):
            return tree
        tree = structure.unflatten(map(self.revived, children))
        kinds = self.of(tree)
        if not any(
            _hides_model(x) or x in (*PASS_ON, optax.MaskedState) for x in kinds
        ):
            return tree
        if len(kinds) > 1 or not issubclass(kinds[0], tuple):
            raise UnknownModel(
                f"this program has no single named tuple for its {tree.class_name}"
            )
        saved = children_of(tree)
        # The fields that states have gained hold no model.
        return kinds[0](*(saved.get(name, ()) for name in _fields(kinds[0]) or ()))


def is_object(node: PyTree) -> bool:
    """Returns whether a node stands for an instance of a class with fields."""
    return isinstance(node, Node) and not node.is_mapping


def _fields(kind: type) -> tuple[str, ...] | None:
    """Returns the fields of a named tuple or a dataclass; None for other classes."""
    if issubclass(kind, tuple):
        return getattr(kind, "_fields", None)
    fields = getattr(kind, "__dataclass_fields__", None)
    return None if fields is None else tuple(fields)


def _is_of_a_library(kind: type) -> bool:
    return kind.__module__.startswith(("decentral_jax.", "optax."))


def _hides_model(kind: type) -> bool:
    if issubclass(kind, optax.contrib.ScheduleFreeState):
        return True
    return hasattr(kind, "evaluation_params") and kind not in PASS_ON
