"""Brings what a function changes in Flax nnx arguments back to the caller's objects.

The function receives copies of these objects. `Changes` compares them before and after
the call, while JAX traces it. The compiled program returns the changes beside the
results, as an `InPlace`, which then writes them.
"""

import dataclasses
import operator
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Self

import jax
import jax.numpy as jnp

from decentral_jax._core.nnx import is_variable, set_values, variables_of
from decentral_jax._core.numbers import PyTree
from decentral_jax.workers._references import (
    has_references,
    objects_of,
    overwrite,
    with_objects,
    with_references,
)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class InPlace:
    """Results of a function that changes its arguments, with these changes.

    Numbers are positions in `objects_of(arguments)`. Almost all changes are new values
    of variables, which take the least time to write.
    """

    results: Any  # what the function returns
    values: list[Any]  # new values of variables, of the same shapes as before
    others: dict[int, Any]  # by number, copies of objects that have changed otherwise
    shared: dict[int, Any]  # the same for the objects in shared arguments
    # Numbers of the variables of `values`.
    places: tuple[int, ...] = dataclasses.field(metadata={"static": True})
    # Whether `results` refer to objects of the arguments.
    returns_arguments: bool = dataclasses.field(metadata={"static": True})

    def write(self, variables: Sequence[Any], arguments: Callable[[], PyTree]) -> Any:
        """Changes the caller's objects, and returns the results.

        `arguments` returns the caller's arguments by name, which hold `variables`.
        """
        set_values([variables[place] for place in self.places], self.values)
        if not (self.others or self.shared or self.returns_arguments):
            return self.results
        objects = objects_of(arguments())
        for number, copy in (self.others | self.shared).items():
            overwrite(objects[number], with_objects(copy, objects))
        return with_objects(self.results, objects)

    def aligned(
        self, arguments: PyTree, change: Callable[[Any, Any], Any]
    ) -> list[Any]:
        """Returns `change(value, old)` for all values and those of the arguments."""
        variables = variables_of(arguments)
        old = [variables[place].get_raw_value() for place in self.places]
        return jax.tree.map(change, self.values, old)

    def with_one_shared_copy(self, num_axes: int) -> Self:
        """Removes the worker axes from the shared objects, which all workers have."""
        first = jax.tree.map(lambda x: x[(0,) * num_axes], self.shared)
        return dataclasses.replace(self, shared=first)


class Changes:
    """Follows the nnx objects in the arguments of a function that JAX traces.

    Args:
      arguments: The arguments by name, before the call.
      shared: Names of those that all workers share.
      donated: Names of those whose arrays are gone after the call.

    Attributes:
      objects: All variables and modules of the arguments.
      names: For each of them, the name of its argument.
    """

    def __init__(
        self,
        arguments: Mapping[str, PyTree],
        shared: Collection[str],
        donated: Collection[str],
    ):
        self.objects = objects_of(arguments)
        names = {id(x): name for name in arguments for x in objects_of(arguments[name])}
        self.names = [names[id(x)] for x in self.objects]
        self._shared, self._donated = shared, donated
        self._numbers = {id(x): number for number, x in enumerate(self.objects)}
        self._before = [jax.tree.flatten(self._copy(x)) for x in self.objects]

    def _copy(self, x: Any) -> Any:
        """Copies one object, with references in place of the objects in it."""
        return with_references(x, self._numbers, keep=x)

    def changed(self) -> list[int]:
        """Returns the numbers of the objects that have changed."""

        def has_changed(number: int) -> bool:
            leaves, structure = jax.tree.flatten(self._copy(self.objects[number]))
            old_leaves, old_structure = self._before[number]
            is_same = all(map(operator.is_, leaves, old_leaves))
            return structure != old_structure or not is_same

        return list(filter(has_changed, range(len(self.objects))))

    def donated(self) -> list[int]:
        """Returns the numbers of the objects that hold donated arrays."""
        return [
            number
            for number, (leaves, _) in enumerate(self._before)
            if leaves and self.names[number] in self._donated
        ]

    def is_shared(self, number: int) -> bool:
        return self.names[number] in self._shared

    def has_same_shapes(self, number: int) -> bool:
        """Returns whether nothing but the values of an object's arrays has changed."""
        leaves, structure = jax.tree.flatten(self._copy(self.objects[number]))
        old_leaves, old_structure = self._before[number]
        shapes, old_shapes = ([*map(jnp.shape, x)] for x in (leaves, old_leaves))
        return structure == old_structure and shapes == old_shapes

    def all_beside(self, results: Any) -> Any:
        """Returns the results, with all changes, as `in_place=True` demands.

        Objects of the arguments that the function returns will be the caller's own.
        """
        numbers = {*self.changed(), *self.donated()}
        return self.beside(with_references(results, self._numbers), numbers)

    def beside(self, results: Any, numbers: Collection[int]) -> Any:
        """Returns the results, in an `InPlace` if the caller needs any object."""
        returns_arguments = has_references(results)
        if not (numbers or returns_arguments):
            return results
        values, others, shared = {}, {}, {}
        for number in sorted(numbers):
            x = self.objects[number]
            if self.is_shared(number):
                shared[number] = self._copy(x)
            elif is_variable(x) and self.has_same_shapes(number):
                values[number] = x.get_raw_value()
            else:
                others[number] = self._copy(x)
        places = tuple(values)
        return InPlace(
            results, list(values.values()), others, shared, places, returns_arguments
        )
