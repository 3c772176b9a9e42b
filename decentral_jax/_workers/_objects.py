"""Flax nnx objects among the arguments of a step, flattened in little time.

JAX flattens such an object by calling Python for each of its modules and variables,
which can take longer than the step. A training loop passes the same objects again and
again, and only the values of their variables change. It is enough to check that, and to
read these values.
"""

import dataclasses
import itertools
import operator
import sys
import weakref
from collections.abc import Callable, Container, Mapping
from typing import Any

import jax

from decentral_jax._core.nnx import variables_of
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import has_ties, objects_of

Call = tuple[tuple[Any, ...], Mapping[str, Any]]


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Flat:
    """An nnx object on its way into a jitted function."""

    leaves: list[Any]
    structure: Any = dataclasses.field(metadata={"static": True})


def unflattened(args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Call:
    """Returns the arguments of a call with an object in place of each `Flat`."""

    def restored(x):
        return x.structure.unflatten(x.leaves) if isinstance(x, Flat) else x

    return tuple(map(restored, args)), {k: restored(x) for k, x in kwargs.items()}


def _call(by_place: dict[Any, Any], positional: int) -> Call:
    """Divides arguments into the positional ones and those with names."""
    return tuple(map(by_place.pop, range(positional))), by_place


class UnexpectedObjects(Exception):
    """Ends the trace of a call in which nobody has looked for nnx objects."""


class Objects:
    """Flattens the nnx objects that one function receives as whole arguments.

    It leaves the arguments at the `static` positions and names as they are, and keeps
    no object alive.

    Attributes:
      are_expected: Whether any call has had an nnx object, at any depth. Until then,
        calls skip the search, which takes longer than a step of plain arrays. An object
        changes the structure of the arguments, so JAX traces the first such call.
    """

    def __init__(self, static: Container[int | str]):
        self.are_expected = False
        self._static = static
        # By position or name: the object of the last call, and what is known of it.
        self._last: dict[int | str, tuple[Callable[[], Any], _Outline | None]] = {}

    def notice(self, tree: PyTree) -> None:
        """Raises `UnexpectedObjects` for the first traced arguments that hold any."""
        if not self.are_expected and objects_of(tree):
            self.are_expected = True
            raise UnexpectedObjects

    def flattened(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[Call, Call]:
        """Returns the arguments with a `Flat` in place of each nnx object.

        The second result is for `variables_and_ties`.
        """
        kind = getattr(sys.modules.get("flax.nnx"), "Pytree", None)
        if not any(kind in type(x).__mro__ for x in (*args, *kwargs.values())):
            return (args, kwargs), (args, kwargs)
        flat = dict(enumerate(args)) | dict(kwargs)
        held = flat.copy()
        for place, x in held.items():
            if kind in type(x).__mro__ and place not in self._static:
                flat[place], held[place] = self._flat(place, x)
        return _call(flat, len(args)), _call(held, len(args))

    def _flat(self, place: int | str, x: Any) -> tuple[Flat, PyTree]:
        reference, outline = self._last.get(place, (lambda: None, None))
        if reference() is not x:
            # The outline of an object that comes only once would be in vain.
            self._last[place] = weakref.ref(x, self._forgetting(place)), None
        elif outline is None or outline.is_whole:
            if outline and (leaves := outline.leaves()) is not None:
                return Flat(leaves, outline.structure), outline
            self._last[place] = reference, _Outline(x)
        return Flat(*jax.tree.flatten(x)), x

    def _forgetting(self, place: int | str) -> Callable[[Any], Any]:
        """Returns a callback that drops an outline, and with it the object's arrays."""
        alive = weakref.ref(self)
        return lambda _: (objects := alive()) and objects._last.pop(place, None)


def variables_and_ties(held: PyTree) -> tuple[list[Any], bool]:
    """Returns the variables of `objects_of`, and whether any object occurs twice."""
    nnx = sys.modules["flax.nnx"]
    variables, ids, outlines = [], [], []

    def visit(node: Any) -> bool:
        classes = type(node).__mro__
        if _Outline in classes:
            outlines.append(node)
            variables.extend(node.variables)
            ids.extend(node.ids)
        elif nnx.Variable in classes:
            variables.append(node)
            ids.append(id(node))
            return True
        elif nnx.Pytree in classes:
            ids.append(id(node))
        return False

    jax.tree.leaves(held, is_leaf=visit)
    if len(set(ids)) == len(ids) and not any(x.has_ties for x in outlines):
        return variables, False
    return list({id(x): x for x in variables}.values()), True


class _Outline:
    """What determines the structure of an nnx object, to notice any change of it."""

    def __init__(self, root: Any):
        nnx = sys.modules["flax.nnx"]
        self.structure, self.variables = jax.tree.structure(root), variables_of(root)
        self.ids = [*map(id, objects_of(root))]
        self.has_ties = has_ties(root)
        # Views of what the containers in the object hold. They follow changes.
        self._views: list[Any] = []

        def is_part(node):
            if isinstance(node, nnx.Pytree):
                node = vars(node)
            elif type(node) is nnx.State:
                node = node.raw_mapping
            if type(node) is dict:
                self._views += node.keys(), node.values()
            elif type(node) is list:
                self._views.append(node)
            else:
                return not isinstance(node, tuple)
            return False

        # Variables, arrays, and nodes of other types, which JAX flattens in each call.
        self._parts = jax.tree.leaves(root, is_leaf=is_part)
        self._places = [
            i
            for i, part in enumerate(self._parts)
            if nnx.Variable in type(part).__mro__
        ]
        # Whether no variable is in such a node, which could replace it unnoticed.
        self.is_whole = len(self._places) == len(self.variables)
        self._contents = list(itertools.chain(*self._views))
        self._rest = self._read()[1]

    def leaves(self) -> list[Any] | None:
        """Returns the object's present leaves, or None if its structure may differ."""
        if not all(map(operator.is_, itertools.chain(*self._views), self._contents)):
            return None
        leaves, rest = self._read()
        return leaves if rest == self._rest else None

    def _read(self) -> tuple[list[Any], Any]:
        """Returns the leaves, and what may change while all containers keep theirs."""
        parts = self._parts.copy()
        for i in self._places:
            parts[i] = parts[i].get_raw_value()
        leaves, structure = jax.tree.flatten(parts)
        metadata = [variable.get_metadata() for variable in self.variables]
        return leaves, (structure, metadata, list(map(len, self._views)))
