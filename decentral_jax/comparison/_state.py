"""A program's state as plain arrays, and everything else that it holds.

The state is any pytree. Its *nodes* are its leaves, except that the whole state of an
optimizer is one node. So a node has the same position with every algorithm.
"""

from collections.abc import Collection, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from decentral_jax._core.nnx import values
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import tied, untied
from decentral_jax.comparison._tx import StateOfTx, is_array, is_state_of_tx

State = tuple[Any, ...]  # the arguments of the user's step before the batch
# For each node: its array, the leaves of an optimizer's state, or None for a constant.
Arrays = list[Any]


class NewCounters(Exception):
    """Ends the trace of a step that has changed Python numbers, at these positions."""

    def __init__(self, positions: Collection[int]):
        super().__init__()
        self.positions = frozenset(positions)


def is_number(x: object) -> bool:
    return isinstance(x, bool | int | float | complex)


class Skeleton:
    """Converts between a state and its arrays.

    A leaf that is no array is a constant, such as a function in an Equinox model. So is
    a Python number, unless it is one of the `counters`, which the step changes.

    Attributes:
      start: The arrays of the given state.
      optimizers: By position, the states of its optimizers.
    """

    def __init__(self, state: State, counters: Collection[int]):
        self._paths, nodes, self._structure = _flattened(state)
        self._constants: dict[int, Any] = {}
        self._references = {i for i, x in enumerate(nodes) if isinstance(x, jax.Ref)}
        self.optimizers: dict[int, StateOfTx] = {}
        for i, node in enumerate(nodes):
            if is_state_of_tx(node):
                self.optimizers[i] = node
            elif not (is_array(node) or i in counters):
                self._constants[i] = node
        self.start = self._arrays(nodes)

    def name(self, position: int) -> str:
        """Returns where a node is, for a message."""
        return f"state{self._paths[position]}"

    def arrays(self, state: State) -> Arrays:
        """Returns the arrays of a later state."""
        paths, nodes, _ = _flattened(state)
        if paths != self._paths:
            differences = sorted(set(paths) ^ set(self._paths))
            raise TypeError(
                "step must keep the structure of the state, got a difference at "
                f"{', '.join(differences[:3]) or 'its order'}: let init create all "
                "that the step adds, or let the step remove it."
            )
        changed = [i for i, x in self._constants.items() if not _is_same(x, nodes[i])]
        for i in changed:
            if not is_number(self._constants[i]):
                raise TypeError(
                    f"step must change only arrays and numbers, got {nodes[i]!r} at "
                    f"{self.name(i)}: keep that value in an array."
                )
        if changed:
            raise NewCounters(changed)
        return self._arrays(nodes)

    def state(self, arrays: Arrays) -> State:
        """Returns a new state with these arrays. Optimizers without any become None."""
        return tied(self._structure.unflatten(self._nodes(arrays, self._constants)))

    def tree(self, arrays: Arrays) -> PyTree:
        """Returns the arrays under their names in the state, and no other leaves."""
        constants = dict.fromkeys(self._constants)
        return self._structure.unflatten(self._nodes(arrays, constants, plain=True))

    def optimizer(self, position: int, arrays: Arrays) -> StateOfTx:
        """Returns the state of one optimizer, without variables of nnx."""
        structure = jax.tree.structure(values(self.optimizers[position]))
        return structure.unflatten(arrays[position])

    def _arrays(self, nodes: Sequence[Any]) -> Arrays:
        def of_node(i: int, node: Any) -> Any:
            if i in self.optimizers:
                return jax.tree.leaves(node)
            if i in self._references:
                return node[...]
            return None if i in self._constants else jnp.asarray(node)

        return [of_node(i, node) for i, node in enumerate(nodes)]

    def _nodes(
        self, arrays: Arrays, constants: dict[int, Any], plain: bool = False
    ) -> list[Any]:
        def of_arrays(i: int, x: Any) -> Any:
            if x is None:
                return constants.get(i)
            if i in self.optimizers:
                return jax.tree.structure(self.optimizers[i]).unflatten(x)
            return jax.new_ref(x) if i in self._references and not plain else x

        return [of_arrays(i, x) for i, x in enumerate(arrays)]


def _flattened(state: State) -> tuple[list[str], list[Any], Any]:
    """Returns the paths, the nodes, and the structure. A shared layer occurs once."""
    state = untied(state, only_modules=True)
    pairs, structure = jax.tree.flatten_with_path(state, is_state_of_tx)
    paths = [jax.tree_util.keystr(path) for path, _ in pairs]
    return paths, [node for _, node in pairs], structure


def _is_same(constant: Any, new: Any) -> bool:
    return new is constant or (not is_array(new) and bool(new == constant))
