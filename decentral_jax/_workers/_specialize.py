"""One compiled program per choice of branches, for `Workers.spmd(specialize=True)`.

An algorithm decides by its step counters when, and with whom, it communicates. In the
compiled program, each decision is a conditional. XLA schedules the two sides of a
conditional on their own: an exchange inside does not overlap with the computation
outside, and every result becomes an array of its own, even in steps that send nothing.

The counters are predictable. The host therefore computes their values alongside the
devices, chooses the branches, and runs a program in which the chosen branches have
replaced the conditionals. A conditional whose condition the host cannot predict stays.
"""

import weakref
from collections.abc import Callable, Hashable, Mapping
from typing import Any

import jax
import numpy as np

from decentral_jax._core.numbers import PyTree
from decentral_jax._jaxpr_analysis.branches import Choices, Program, Value
from decentral_jax._processes._agreement import agrees

# Most programs that one function compiles for arguments of the same types. Further
# choices of branches run in the general program.
MOST_PROGRAMS = 32

# One worker's program: a function of the own and of the shared arguments.
Run = Callable[[PyTree, PyTree], PyTree]


class _Values:
    """Values of integer scalars in arrays, as far as the host knows them.

    The host computes the values in the results of a specialized program, and reads the
    values in other arrays once. An array that it cannot predict has the value None.
    """

    def __init__(self):
        self._found: dict[int, tuple[weakref.ref, Any]] = {}

    def __setitem__(self, array: jax.Array, value: Any) -> None:
        key = id(array)

        def forget(reference):
            if self._found.get(key, (None,))[0] is reference:
                del self._found[key]

        self._found[key] = weakref.ref(array, forget), value

    def get(self, array: Any) -> tuple[bool, Any]:
        """Returns whether an array has been seen, and its value."""
        reference, value = self._found.get(id(array), (lambda: None, None))
        return reference() is array, value


# Shared by all functions: the state may go from one to another.
_values = _Values()


def remember(results: PyTree, counters: Mapping[int, Value]) -> None:
    """Notes the values of counters among results, which are given by position."""
    if counters:
        leaves = jax.tree.leaves(results)
        for i, value in counters.items():
            if i < len(leaves) and isinstance(leaves[i], jax.Array):
                _values[leaves[i]] = value


class Specializer:
    """Chooses the branches of a function for the step counters among its arguments.

    `shared` tells whether several processes run the function together.
    """

    def __init__(self, shared: bool):
        self._shared = shared
        # By the types of the arguments: the general program, which keeps all
        # conditionals; the same one with what it does to counters; and one function of
        # the arguments for each choice of branches.
        self.programs: dict[Any, tuple[Run, Program, dict[Choices, Run]]] = {}

    def choose(
        self,
        types: Hashable,
        own: list[Any],
        shared: list[Any],
        trace: Callable[[], Any],
    ) -> tuple[Run, dict[int, Value]]:
        """Returns one worker's program for a call, and the counters that it returns.

        `types` are those of the workers' own and of the shared arguments. A counter
        that is a `jax.ShapeDtypeStruct` is unknown. `trace` returns a `OneWorker`.
        """
        if types not in self.programs:
            general = trace()
            program = Program(general.closed, general.structure)
            self.programs[types] = general, program, {}
        general, program, special = self.programs[types]
        # The user's guard is about the arrays of the computation.
        with jax.transfer_guard("allow"):
            known, unread = self._known(program, [*own, *shared], len(own))
            choices, results = program.follow(known)
        # What depends on an unread counter is unread, too.
        counters = {
            i: results[i]
            for i, sources in program.counters.items()
            if unread.isdisjoint(sources)
        }
        if choices not in special:
            unknown = all(choice is None for choice in choices)
            if unknown or len(special) == MOST_PROGRAMS:
                return general, counters
            special[choices] = lambda own, shared: program.run((own, shared), choices)
        return special[choices], counters

    def _known(
        self, program: Program, leaves: list[Any], num_own: int
    ) -> tuple[list[Any], set[int]]:
        """Returns the values of integer scalars, and reads those that choose branches.

        There is one entry per argument, which is None if the value is unknown or
        differs between workers. The second result has the positions of integer scalars
        that have not been read. The first `num_own` arguments are the workers' own.
        """
        known: list[Any] = [None] * len(leaves)
        unread = set()
        for i in program.others:
            seen, known[i] = _values.get(leaves[i])
            if not seen:
                unread.add(i)
        new = []
        for i in program.choosing:
            seen, known[i] = _values.get(leaves[i])
            if not seen and not isinstance(leaves[i], jax.ShapeDtypeStruct):
                new.append(i)
                known[i] = _common_value(leaves[i])
        # Processes that chose different programs would wait for each other forever.
        # Shared arguments are equal in all processes, as `spmd` demands.
        own = [i for i in new if i < num_own]
        together = self._shared and own
        if together and not agrees("step counters", [known[i] for i in own]):
            for i in own:
                known[i] = None
        for i in new:
            if isinstance(leaves[i], jax.Array):
                _values[leaves[i]] = known[i]
        return known, unread


def _common_value(leaf: Any) -> Value:
    """Returns the value that all of this process's workers have, or None.

    It waits for the array to be computed.
    """
    if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
        parts = [np.asarray(shard.data).ravel() for shard in leaf.addressable_shards]
        values = np.concatenate(parts)
    else:
        values = np.asarray(leaf).ravel()
    if not values.size or (values != values[0]).any():
        return None
    return values[0].item()
