"""The types of `shard_map(check_vma=True)`: along which mesh axes an array may differ.

A worker's leaves can have different types, if a further axis splits only some of them.
Such arrays are not joined, because all of them would then vary along that axis.

Under other maps, no array varies, and these functions add nothing to a program.
"""

import functools
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import jax
import numpy as np
from jax import lax
from jax.core import Tracer
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

PyTree = Any
Axes = frozenset[str]


def varying_axes(tree: PyTree) -> Axes:
    """Returns the axes along which any array of a tree may differ."""
    traced = (x for x in jax.tree.leaves(tree) if isinstance(x, Tracer))
    return frozenset().union(*(jax.typeof(x).mat.varying for x in traced))


def varying_along(tree: PyTree, names: Iterable[str]) -> PyTree:
    """Like `lax.pcast`, which refuses an array that varies already."""
    wanted = frozenset(names)

    def mark(x):
        kind = jax.typeof(x).mat
        # A partial sum, which JAX calls unreduced, differs already.
        for name in sorted(wanted - kind.varying - kind.unreduced):
            x = lax.pcast(x, name, to="varying")
        return x

    return jax.tree.map(mark, tree) if wanted else tree


def grouped(
    kinds: Iterable[Hashable], are_alone: Sequence[bool] = ()
) -> list[list[int]]:
    """Returns the numbers of the items of each kind, in the order of their first ones.

    An item whose flag in `are_alone` is set has a group of its own.
    """
    groups: dict[Hashable, list[int]] = {}
    for i, kind in enumerate(kinds):
        key = ("alone", i) if are_alone and are_alone[i] else ("kind", kind)
        groups.setdefault(key, []).append(i)
    return list(groups.values())


def groups_by_type(leaves: Sequence[Any]) -> list[list[int]]:
    """Returns the numbers of the leaves, in groups that vary along the same axes."""
    return grouped(map(varying_axes, leaves))


def map_groups(fn: Callable[[list], Iterable], leaves: Sequence[Any]) -> list:
    """Calls a function with each of these groups, for one result per leaf."""
    results = {}
    for group in groups_by_type(leaves):
        results.update(zip(group, fn([leaves[i] for i in group]), strict=True))
    return [results[i] for i in range(len(leaves))]


def barrier(tree: PyTree) -> PyTree:
    """Like `lax.optimization_barrier`, which in JAX 0.10 gives all leaves one type."""
    leaves, structure = jax.tree.flatten(tree)
    return structure.unflatten(map_groups(lax.optimization_barrier, leaves))


# Conditionals and loops


def are_typed() -> bool:
    """Returns whether the present map checks these types."""
    manual = jax.sharding.get_abstract_mesh().manual_axes
    return bool(varying_axes(varying_along(np.int32(0), manual)))


def result_axes(fn: Callable[..., PyTree], *args: PyTree) -> list[Axes]:
    """Traces a function, and returns the varying axes of each leaf of its result."""
    results: Any = jax.make_jaxpr(fn)(*args).out_avals
    return [x.mat.varying for x in results]


def with_axes(tree: PyTree, axes: Sequence[Axes]) -> PyTree:
    """Marks each leaf of a tree as varying along at least its entry of a list."""
    leaves, structure = jax.tree.flatten(tree)
    pairs = zip(leaves, axes, strict=True)
    return structure.unflatten(varying_along(x, names) for x, names in pairs)


def of_one_type(
    branches: Sequence[Callable[..., PyTree]], *operands: PyTree
) -> list[Callable[..., PyTree]]:
    """Returns branches whose results vary wherever those of any branch do."""
    # With `jit`, the conditional does not trace them a second time.
    jitted = [jax.jit(branch, inline=True) for branch in branches]
    found = [result_axes(branch, *operands) for branch in jitted]
    joint = [frozenset().union(*kinds) for kinds in zip(*found, strict=True)]

    def run(branch, *operands):
        return with_axes(branch(*operands), joint)

    return [functools.partial(run, branch) for branch in jitted]


def declared_equal(index: jax.Array, names: Iterable[str]) -> jax.Array:
    """Tells JAX that the index of a conditional is equal along some axes.

    Under an outer `vmap`, JAX selects each operand of a conditional by its index. If
    that varies, so do all operands, and branches that were traced for other types fail.
    A collective would give the same type, but make all workers wait in every step.
    """
    axes = varying_axes(index) & frozenset(names)
    return _declared_equal.bind(index, axes=axes) if axes else index


_declared_equal = Primitive("declared_equal")
_declared_equal.def_impl(lambda x, axes: x)
_declared_equal.def_abstract_eval(
    lambda x, axes: x.update(
        manual_axis_type=x.mat.update(varying=x.mat.varying - axes)
    )
)
batching.defvectorized(_declared_equal)
mlir.register_lowering(_declared_equal, lambda context, x, axes: [x])
