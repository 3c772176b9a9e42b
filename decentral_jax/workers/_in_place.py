"""What a step changes in place: Flax nnx objects among its arguments.

The step receives copies of these objects. If it trains, which means that it updates an
optimizer and does not return it, its changes reach the caller's objects, as with
`nnx.jit`. Other functions may overwrite their copies, for example with the averaged
model to evaluate, and only what they add to metrics stays.
"""

import dataclasses
import logging
import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax

from decentral_jax._core.nnx import outermost, set_values, variables_of
from decentral_jax._core.numbers import PyTree

logger = logging.getLogger(__name__)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class InPlace:
    """Results of a function that changes its arguments."""

    results: Any  # what it returns
    values: list[Any]  # new values of variables
    # Numbers of these variables among those of the arguments.
    places: tuple[int, ...] = dataclasses.field(metadata={"static": True})

    def write(self, arguments: PyTree) -> Any:
        """Gives the caller's variables their new values, and returns the results."""
        variables = variables_of(arguments)
        set_values([variables[place] for place in self.places], self.values)
        return self.results

    def aligned(
        self, arguments: PyTree, change: Callable[[Any, Any], Any]
    ) -> list[Any]:
        """Returns `change(value, old)` for all values and those of the arguments."""
        variables = variables_of(arguments)
        old = [variables[place].get_raw_value() for place in self.places]
        return jax.tree.map(change, self.values, old)


class Changes:
    """Follows the nnx variables in the arguments of a function that JAX traces.

    If the caller has `donated` any argument, the arrays of variables that stay as they
    are, such as frozen parameters, are gone after a call, too.
    """

    def __init__(self, arguments: Mapping[str, PyTree], donated: bool):
        self._donated = donated
        self._variables = outermost(arguments, "Variable")
        self._old = [variable.get_raw_value() for _, variable in self._variables]
        self._optimizers = [path for path, _ in outermost(arguments, "Optimizer")]

    def values(self) -> dict[int, Any]:
        """Returns the values that variables need after a call, by their numbers."""
        values = [variable.get_raw_value() for _, variable in self._variables]
        pairs = enumerate(zip(values, self._old, strict=True))
        self._changed = [i for i, (value, old) in pairs if value is not old]
        if self._changed and self._donated:
            return dict(enumerate(values))
        return {i: values[i] for i in self._changed}

    def kept(self, closed: Any, structure: Any) -> tuple[Any, Any]:
        """Reduces the jaxpr of the function's results and `values` to what is needed.

        Takes and returns a jaxpr with the structure of its outputs. These are an
        `InPlace` if changes must reach the caller, and otherwise the results.
        """
        outputs = closed.jaxpr.outvars
        results, values = structure.unflatten(range(len(outputs)))
        if values:
            returned = {id(outputs[k]) for k in jax.tree.leaves(results)}
            new = {i: [outputs[k] for k in jax.tree.leaves(values[i])] for i in values}
            places = self._staying(new, returned, _used(closed.jaxpr, returned))
            if places:
                results = InPlace(results, [values[i] for i in places], tuple(places))
        numbers, structure = jax.tree.flatten(results)
        program = closed.jaxpr.replace(outvars=[outputs[k] for k in numbers])
        return closed.replace(jaxpr=program), structure

    def _staying(
        self, new: Mapping[int, list[Any]], returned: set[int], used: set[int]
    ) -> list[int]:
        """Returns the numbers of the nnx variables whose values must reach the caller.

        In the jaxpr, `new` holds these values, the function returns the variables with
        the ids `returned`, and its results depend on those with the ids `used`.
        """
        nnx = sys.modules["flax.nnx"]
        optimizers: dict[Any, bool] = {}
        params, others = [], []
        for i in self._changed:
            values = new[i]
            path, variable = self._variables[i]
            is_used = any(hasattr(x, "val") or id(x) in used for x in values)
            owner = next((o for o in self._optimizers if path[: len(o)] == o), None)
            if owner is not None:
                # The new parameters depend on the optimizer's moments, but not on its
                # number of steps.
                is_step = str(path[len(owner)]) == ".step"
                is_kept = is_used if is_step else any(id(x) in returned for x in values)
                optimizers[owner] = optimizers.get(owner, False) or is_kept
            elif isinstance(variable, nnx.Param):
                params.append(is_used)
            elif not (is_used or isinstance(variable, nnx.RngState)):
                others.append(i)
        trains_in_place = not all(optimizers.values())
        if trains_in_place or (optimizers and params and not any(params)):
            return list(new)
        metrics = nnx.metrics.MetricState
        lost = [self._variables[i] for i in others]
        for name, kind in sorted(
            {
                (path[0].key, type(variable).__name__)
                for path, variable in lost
                if not isinstance(variable, metrics)
            }
        ):
            logger.warning(
                "%s has changed in place, at an nnx.%s, but the function does not "
                "update an optimizer, and changes only its own copy: return it, too, "
                "or the change is lost",
                name,
                kind,
            )
        return [i for i in others if isinstance(self._variables[i][1], metrics)]


def _used(program: Any, results: set[int]) -> set[int]:
    """Returns the ids of all variables of a jaxpr that given ones depend on."""
    used = set(results)
    for equation in reversed(program.eqns):
        if not used.isdisjoint(map(id, equation.outvars)):
            used.update(map(id, equation.invars))
    return used
