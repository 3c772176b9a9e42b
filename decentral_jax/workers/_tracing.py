"""Traces and checks the function of one worker, inside the maps over the workers."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import jax
from jax.extend.core import jaxpr_as_fun

from decentral_jax._core.numbers import PyTree
from decentral_jax._programs.lockstep import check_lockstep
from decentral_jax.workers._arguments import Arguments
from decentral_jax.workers._default_changes import staying_by_default
from decentral_jax.workers._in_place import Changes, InPlace


@dataclasses.dataclass(frozen=True, eq=False)
class OneWorker:
    """The traced program of one worker: a function of own and of shared arguments."""

    closed: Any  # closed jaxpr
    structure: Any  # structure of the results

    def __call__(self, own: PyTree, shared: PyTree) -> PyTree:
        leaves = jax.tree.leaves((own, shared))
        return self.structure.unflatten(jaxpr_as_fun(self.closed)(*leaves))


def trace_one_worker(
    arguments: Arguments,
    donate_argnums: tuple[int, ...],
    in_place: bool | None,
    static: Mapping[str, Any],
    own: PyTree,
    shared: PyTree,
) -> OneWorker:
    """Returns the program of one worker, with the changes that the caller must get.

    The checks and the compilation use the same program: to trace it takes long.
    """
    leaves, structure = jax.tree.flatten((own, shared))
    donated = arguments.names_at(donate_argnums)
    found = []

    def flat(*leaves: Any) -> list[Any]:
        own, shared = structure.unflatten(leaves)
        changes = Changes(arguments.all_named(own, shared), shared.keys(), donated)
        results = arguments.call(static, own, shared)
        if in_place:
            results = changes.all_beside(results)
        elif in_place is None:
            function = getattr(arguments.fn, "__name__", "the function")
            staying = staying_by_default(changes, results, function)
            results = changes.beside(results, staying)
        values, tree = jax.tree.flatten(results)
        found.extend((changes.names, tree))
        return values

    closed = jax.make_jaxpr(flat)(*leaves)
    names, tree = found
    num_own = len(jax.tree.leaves(own))
    numbered = tree.unflatten(range(tree.num_leaves))
    paths = [path for path, _ in jax.tree.leaves_with_path(numbered)]
    is_own = check_lockstep(closed, num_own, paths, arguments.layout.bound_axes)
    if isinstance(numbered, InPlace):
        for number, positions in numbered.shared.items():
            if any(is_own[i] for i in jax.tree.leaves(positions)):
                raise ValueError(
                    f"{names[number]} is shared by all workers, but each one changes "
                    "it with its own data: pass workers.replicate of it, and leave it "
                    "out of shared_argnames, or change it only by means of all "
                    "workers, from dj.average."
                )
    return OneWorker(closed, tree)
