"""Which changes of nnx arguments stay if `spmd` is called without `in_place`.

A function that updates an optimizer, and does not return all that it trains, works in
place. Any other function changes its own copies, except for metrics, and for the random
streams of a training step. The rule looks only at the objects that the function changes
and returns, never at what its results are computed from. Each change that is neither
kept nor returned gets a warning.
"""

import collections
import logging
import sys
from collections.abc import Collection, Sequence
from typing import Any

import jax

from decentral_jax._core.nnx import is_optimizer, is_variable, variables_of
from decentral_jax.workers._in_place import Changes
from decentral_jax.workers._references import objects_of

logger = logging.getLogger(__name__)


def staying_by_default(changes: Changes, results: Any, function: str) -> list[int]:
    """Returns the numbers of the objects that the caller gets, and reports the rest."""
    changed = {number: changes.objects[number] for number in changes.changed()}
    if not changed:
        return []
    nnx = sys.modules["flax.nnx"]
    returned = set(map(id, objects_of(results)))
    optimizers = _updated_optimizers(changes.objects, changed.values())
    if optimizers and not _returns_all_trained(results, optimizers, changed.values()):
        # A module with other attributes would be compiled again in the next call.
        staying = [
            number
            for number in {*changed, *changes.donated()}
            if is_variable(changes.objects[number]) or changes.has_same_shapes(number)
        ]
    else:
        kinds = nnx.metrics.MetricState, *([nnx.RngState] if optimizers else [])
        staying = [
            number
            for number, x in changed.items()
            if isinstance(x, kinds) and id(x) not in returned
        ]
    staying = [number for number in staying if not changes.is_shared(number)]

    lost = collections.defaultdict(set)
    for number in changed.keys() - staying:
        if id(changed[number]) not in returned:
            lost[changes.names[number]].add(type(changed[number]).__name__)
    for name, types in sorted(lost.items()):
        logger.warning(
            "%s has changed in place, at its %s, but only in the copy that %s gets, so "
            "that the change is lost: pass in_place=True to spmd to keep it, as "
            "nnx.jit does, or in_place=False if this is meant, as in an evaluation. To "
            "pass through nnx.jit or nnx.remat counts as a change, too",
            name,
            " and ".join(sorted(types)),
            function,
        )
    return staying


def _updated_optimizers(objects: Sequence[Any], changed: Collection[Any]) -> list[Any]:
    """Returns the optimizers among the objects in which a variable has changed."""
    ids = set(map(id, changed))
    return [
        x
        for x in objects
        if is_optimizer(x)
        and not ids.isdisjoint(map(id, variables_of(x)))
        and ids != {id(x.step)}  # To set the step counter alone is not an update.
    ]


def _returns_all_trained(
    results: Any, optimizers: Sequence[Any], changed: Collection[Any]
) -> bool:
    """Returns whether the results hold the optimizers and parameters, or copies.

    An optimizer counts if it is whole: as the object, as its `nnx.state`, or as its
    `opt_state`. Single variables of it, which a step may log, do not count.
    """
    nnx = sys.modules["flax.nnx"]
    forms = []
    for optimizer in optimizers:
        state = nnx.state(optimizer)
        wholes = optimizer, state, dict(state.raw_mapping), optimizer.opt_state
        forms += [jax.tree.structure(x) for x in wholes if variables_of(x)]

    def count_optimizers(structure: Any) -> int:
        if structure in forms:
            return 1
        return sum(map(count_optimizers, structure.children()))

    def count_params(objects: Collection[Any]) -> int:
        return sum(isinstance(x, nnx.Param) for x in objects)

    has_optimizers = count_optimizers(jax.tree.structure(results)) >= len(optimizers)
    has_params = count_params(variables_of(results)) >= count_params(changed)
    return has_optimizers and has_params
