"""How `dj.send_less` arranges the leaves, so that it compiles and holds little."""

from collections.abc import Callable

import jax

from decentral_jax._collectives.inner import sharing_axes
from decentral_jax._collectives.stacking import stacked_by_kind
from decentral_jax._core.numbers import PyTree
from decentral_jax.compression._bidirectional import is_small

# Leaves of one shape are stacked if they have fewer bytes. Each operation then compiles
# once for all of them, at the cost of a copy.
STACKED_BELOW = 2 << 20
# An exchange holds four copies of what it exchanges. So a large model is exchanged in
# portions of at least about so many bytes, each of which has to be compiled.
PORTION_BYTES = 1 << 29
MOST_PORTIONS = 4


def stacking(
    trees: tuple[PyTree, ...], num_workers: int
) -> tuple[Callable[[PyTree], PyTree], Callable[[PyTree], PyTree]]:
    """Returns functions that stack the leaves of such trees by type, and undo that.

    A stack has the path of its first leaf, from which `dj.sharded` knows how it is
    split. None stands in the places of the other leaves.
    """
    leaves, structure = jax.tree.flatten(trees[0])
    splits = sharing_axes("dj.send_less", trees[0])
    types = zip(*(map(jax.typeof, jax.tree.leaves(x)) for x in trees), strict=True)

    def may_stack(x: jax.Array) -> bool:
        return x.nbytes < STACKED_BELOW or is_small(x, num_workers)

    kinds = [
        (split, tuple((t.shape, t.dtype, t.mat.varying) for t in avals))
        if may_stack(x)
        else i
        for i, (x, split, avals) in enumerate(zip(leaves, splits, types, strict=True))
    ]
    stack, unstack = stacked_by_kind(kinds)

    def stack_tree(tree: PyTree) -> PyTree:
        stacks = dict(
            zip(dict.fromkeys(kinds), stack(jax.tree.leaves(tree)), strict=True)
        )
        return structure.unflatten(stacks.pop(kind, None) for kind in kinds)

    return stack_tree, lambda tree: structure.unflatten(unstack(jax.tree.leaves(tree)))


def in_portions(trees: list[PyTree], num_workers: int) -> list[list[PyTree]]:
    """Divides the stacks of some trees into portions of about equal bytes.

    Each portion has all trees, with None in the places of the other portions' stacks.
    """
    stacks, structure = jax.tree.flatten(trees[-1])
    sizes = [x.nbytes for x in stacks]
    count = min(max(sum(sizes) // PORTION_BYTES, 1), MOST_PORTIONS)
    portions: list[list[int]] = [[] for _ in range(count)]
    for i in sorted(range(len(stacks)), key=sizes.__getitem__, reverse=True):
        lightest = min(portions, key=lambda portion: sum(sizes[k] for k in portion))
        # Small leaves share their blocks, and so must stay together.
        leaf = jax.ShapeDtypeStruct(stacks[i].shape[1:], stacks[i].dtype)
        (portions[0] if is_small(leaf, num_workers) else lightest).append(i)

    def only(portion: list[int], tree: PyTree) -> PyTree:
        numbered = enumerate(jax.tree.leaves(tree))
        return structure.unflatten(x if i in portion else None for i, x in numbered)

    filled = [portion for portion in portions if portion] or [[]]
    return [[only(portion, tree) for tree in trees] for portion in filled]


def merged(portions: list[PyTree]) -> PyTree:
    """Undoes `in_portions`."""

    def present(*stacks: jax.Array | None) -> jax.Array | None:
        return next((x for x in stacks if x is not None), None)

    return jax.tree.map(present, *portions, is_leaf=lambda x: x is None)
