"""Leaves of one shape, stacked to share their operations.

XLA on CPU takes a few milliseconds to compile a kernel, and thirty if it differs from
all others. With hundreds of leaves, that is longer than training on them.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral_jax._collectives.devices import are_split
from decentral_jax._collectives.packing import (
    SMALL_BYTES,
    concatenated,
    copied_below,
    parts_of,
)
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.varying import grouped, varying_axes

FEWEST_STACKED = 8  # small leaves of one shape
# A function that stacks leaves, and one that undoes it.
Stacking = tuple[Callable[..., list[jax.Array]], Callable[..., Any]]


def stacked(*lists: Sequence[jax.Array], kinds: Sequence[Hashable] = ()) -> Stacking:
    """Returns functions that stack many small arrays of one shape, and undo it.

    Both take a list like the given ones. Arrays of which there are few of one shape, or
    that are larger, stay as they are. With `kinds`, those of a stack have one kind.
    """
    types = [
        tuple((x.shape, x.dtype, varying_axes(x)) for x in arrays)
        for arrays in zip(*lists, strict=True)
    ]
    members: list[list[int]] = []
    small = 0 if are_split() else copied_below(SMALL_BYTES)
    for group in grouped(zip(types, kinds, strict=True) if kinds else types):
        size = max(arrays[group[0]].nbytes for arrays in lists)
        together = len(group) >= FEWEST_STACKED and 0 < size < small
        members += [group] if together else [[i] for i in group]
    members.sort()  # by their first arrays: if none are stacked, the order stays
    return _stacking(members)


def on_stacks(fn: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Lets a function that treats all entries alike get small leaves as `stacked`.

    The result takes trees of one structure, and returns such a tree, or a tuple of
    them. `fn` gets and returns lists in their places. It must not compute a number per
    leaf, such as a norm, because one of its arrays may hold many leaves.
    """

    def call(*trees: PyTree) -> PyTree:
        stack, unstack = stacked_trees(*trees)
        results = fn(*map(stack, trees))
        return jax.tree.map(unstack, results, is_leaf=lambda x: isinstance(x, list))

    return call


def stacked_trees(*trees: PyTree) -> Stacking:
    """Performs `stacked` for trees of one structure, whose stacks are lists."""
    structure = jax.tree.structure(trees[0])

    def leaves(tree: PyTree) -> list[jax.Array]:
        return [*map(jnp.asarray, structure.flatten_up_to(tree))]

    stack, unstack = stacked(*map(leaves, trees))
    return lambda x: stack(leaves(x)), lambda x: structure.unflatten(unstack(x))


def stacked_by_kind(kinds: Sequence[Hashable]) -> Stacking:
    """Performs `stacked` for all arrays of one kind, which implies their type.

    Each stack has a leading axis, also that of a single array.
    """
    members = grouped(kinds)
    stack, unstack = _stacking(members)

    def stack_all(arrays: list[jax.Array]) -> list[jax.Array]:
        pairs = zip(stack(arrays), members, strict=True)
        return [x if len(group) > 1 else x[None] for x, group in pairs]

    def unstack_all(stacks: list[jax.Array]) -> list[jax.Array]:
        return unstack([x if len(x) > 1 else x.squeeze(0) for x in stacks])

    return stack_all, unstack_all


def _stacking(members: list[list[int]]) -> Stacking:
    """Returns the functions of `stacked`, given the numbers of each stack's arrays."""

    def stack(arrays) -> list[Any]:
        if isinstance(arrays, jax.Array | np.ndarray):  # stacked already, such as keys
            return [arrays[np.array(g) if len(g) > 1 else g[0]] for g in members]
        return [
            _stack([arrays[i] for i in g]) if len(g) > 1 else arrays[g[0]]
            for g in members
        ]

    def unstack(arrays) -> list[Any]:
        by_number = {}
        for x, g in zip(arrays, members, strict=True):
            by_number.update(zip(g, _rows(x) if len(g) > 1 else [x], strict=True))
        return [by_number[i] for i in range(len(by_number))]

    return stack, unstack


def _stack(arrays: list[jax.Array]) -> jax.Array:
    """Performs `jnp.stack`, which takes one more operation per array."""
    shape = arrays[0].shape
    return (
        concatenated(arrays).reshape(len(arrays), *shape)
        if shape
        else jnp.stack(arrays)
    )


def _rows(x: jax.Array) -> list[jax.Array]:
    # Join two axes, so that a part has the shape of a row.
    length, *rest = x.shape[1:] or (1,)
    rows = parts_of(x.reshape(len(x) * length, *rest), [length] * len(x), 0)
    return rows if x.ndim > 1 else [row.reshape(()) for row in rows]
