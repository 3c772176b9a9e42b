"""Rebuilds the trees of a checkpoint from their description, without the program.

The trees here have the numbers of the saved arrays as leaves. A variable of nnx is
replaced by its value.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from typing import Any

import jax
import optax

from decentral_jax._core import bounded_json
from decentral_jax._core.numbers import Covered, PyTree
from decentral_jax._core.states import children_with_paths
from decentral_jax.checkpoints._files import MAX_NOTES_BYTES
from decentral_jax.checkpoints._state import Description

WITHOUT_CHILDREN = {
    "NoneType": None,
    "MaskedNode": optax.MaskedNode(),
    "Covered": Covered(),
}


@jax.tree_util.register_pytree_with_keys_class
class Node:
    """Stands for an object of which only the name of the class is known.

    Its children are both its attributes and its items, and keep their saved order.
    """

    def __init__(self, class_name: str, is_mapping: bool, children: dict[Any, PyTree]):
        self.class_name = class_name
        self.is_mapping = is_mapping
        self._children = children

    def __getitem__(self, key: Any) -> PyTree:
        return {str(k): x for k, x in self._children.items()}[str(key)]

    def __getattr__(self, name: str) -> PyTree:
        if name not in vars(self).get("_children", ()):
            raise AttributeError(f"the saved object has no arrays under {name!r}.")
        return self._children[name]

    def tree_flatten_with_keys(self) -> tuple[list[tuple[Any, PyTree]], Any]:
        pairs = [(jax.tree_util.DictKey(k), x) for k, x in self._children.items()]
        return pairs, (self.class_name, self.is_mapping, tuple(self._children))

    @classmethod
    def tree_unflatten(cls, static: Any, children: Iterable[PyTree]) -> "Node":
        class_name, is_mapping, keys = static
        return cls(class_name, is_mapping, dict(zip(keys, children, strict=True)))


class Outline:
    """The saved state.

    Attributes:
      state: The tree that was passed to `save`, or a tuple of several.
      variables: For each leaf that was in a variable of nnx, the name of its class.
    """

    def __init__(self, description: Description):
        self.variables: dict[int, str] = {}
        self._pending = description[::-1]
        self._num_leaves = 0
        trees = tuple(self._children("state").values())
        self.state: PyTree = trees[0] if len(trees) == 1 else trees

    def _children(self, parent: str) -> dict[str, PyTree]:
        """Takes the subtrees of a node, by the last parts of their paths."""
        children = {}
        beginnings = f"{parent}.", f"{parent}["
        while self._pending and self._pending[-1][0].startswith(beginnings):
            path, kind, *shape = self._pending.pop()
            tree = self._leaf() if shape else self._node(kind, self._children(path))
            # Objects of nnx have a child for their own bookkeeping.
            if not path.startswith(f"{parent}._pytree"):
                children[path.removeprefix(parent)] = tree
        return children

    def _leaf(self) -> int:
        self._num_leaves += 1
        return self._num_leaves - 1

    def _node(self, kind: str, children: dict[str, PyTree]) -> PyTree:
        name = re.split(r"[\[{]", kind, maxsplit=1)[0]
        if kind in WITHOUT_CHILDREN:
            return WITHOUT_CHILDREN[kind]
        if kind in ("tuple", "list"):
            return (tuple if kind == "tuple" else list)(children.values())
        if list(children) == [".value"] and _is_metadata(kind.removeprefix(name)):
            self.variables |= dict.fromkeys(jax.tree.leaves(children), name)
            return children[".value"]
        by_key = {_key(part): child for part, child in children.items()}
        # The parts of a `FrozenDict` are frozen only once a program takes them out.
        if name in ("dict", "FrozenDict"):
            return by_key
        is_mapping = any(re.match(r"\[[^<]", part) for part in children)
        return Node(name, is_mapping, by_key)


def _is_metadata(static: str) -> bool:
    """Returns whether a node's static part is that of an nnx variable: named values.

    A box of linen, such as `Partitioned`, has the names of its axes, and then a mesh.
    """
    if not static.startswith('[["'):
        return False
    entries = bounded_json.loads(static.encode(), MAX_NOTES_BYTES)
    return all(isinstance(entry, list) and len(entry) == 2 for entry in entries)


def _key(part: str) -> Any:
    """Returns the attribute or key in a part of a path, such as `.mu` or `['bias']`."""
    if part.startswith("."):
        return part[1:]
    try:
        return ast.literal_eval(part[1:-1])
    except (ValueError, SyntaxError):
        return part[1:-1]


def children_of(tree: PyTree) -> dict[str, PyTree]:
    """Returns the children of any node by their keys as strings; none for a leaf."""
    return {name_of(key): child for key, child in children_with_paths(tree)}


def name_of(path: Any) -> str:
    """Returns a path in a form that is the same for fields, keys, and positions."""
    return jax.tree_util.keystr(path, simple=True, separator="/")


def subtrees(tree: PyTree) -> Iterator[PyTree]:
    """Yields a tree and all trees in it, each before its children."""
    yield tree
    for _, child in children_with_paths(tree):
        yield from subtrees(child)


def as_containers(tree: PyTree) -> PyTree:
    """Replaces each `Node` by a dictionary."""

    def convert(x: PyTree) -> PyTree:
        if not isinstance(x, Node):
            return x
        pairs, _ = x.tree_flatten_with_keys()
        return {key.key: as_containers(child) for key, child in pairs}

    return jax.tree.map(convert, tree, is_leaf=lambda x: isinstance(x, Node))
