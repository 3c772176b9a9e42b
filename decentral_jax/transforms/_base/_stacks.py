"""Many small leaves of one shape, stacked while a transformation treats them alike.

Each operation takes a millisecond to trace and compile. With hundreds of leaves, that
is longer than training on them.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._collectives.inner import as_leaves
from decentral_jax._collectives.packing import stacked
from decentral_jax._core.numbers import PyTree, is_placeholder
from decentral_jax._core.states import NO_PARAMETERS
from decentral_jax.compression import Codec, Compressor
from decentral_jax.compression._base import Encoded, encoded, encoded_stacks
from decentral_jax.compression._low_rank import LowRank
from decentral_jax.transforms._base._whole_model import on_whole_model


@jax.tree_util.register_pytree_node_class
class Stacks:
    """A tree whose many small leaves of one shape are stacked, to be one leaf."""

    def __init__(self, arrays: list[Any], layout: "StackLayout"):
        self.arrays, self.layout = arrays, layout

    def tree_flatten(self) -> tuple[list[Any], "StackLayout"]:
        return self.arrays, self.layout

    @classmethod
    def tree_unflatten(cls, layout: "StackLayout", arrays: Iterable[Any]) -> "Stacks":
        return cls(list(arrays), layout)


class StackLayout(NamedTuple):
    """How trees of one structure are stacked; it is equal only to itself."""

    structure: Any
    stack: Callable[..., list[jax.Array]]
    unstack: Callable[..., list[jax.Array]]
    numbers: list[Any]  # of the leaves in each array: a scalar if it is one leaf

    def is_like(self, node: PyTree) -> bool:
        """Returns whether a node has this structure, except for masked leaves."""
        found = (jax.tree.structure(node, is_leaf=f) for f in (None, _is_masked))
        return self.structure in found

    def stacked(self, state: PyTree, known: "_Known | None" = None) -> PyTree:
        """Stacks the trees of this structure in a state, but not in a `memory`."""
        known = {} if known is None else known

        def stack(path, node):
            kept = any(getattr(key, "name", "") == "memory" for key in path)
            if kept or not self.is_like(node):
                return node
            arrays = self.stack(self.structure.flatten_up_to(node))
            known[*map(id, arrays)] = arrays, node
            return Stacks(arrays, self)

        return jax.tree.map_with_path(stack, state, is_leaf=self.is_like)

    def unstacked(self, state: PyTree, known: "_Known | None" = None) -> PyTree:
        """Undoes `stacked`; each array once, and those that are `known` not at all."""
        known = {} if known is None else known

        def unstack(node):
            if not _is_stacked(node):
                return node
            ids = tuple(map(id, node.arrays))
            if ids not in known:
                tree = self.structure.unflatten(self.unstack(node.arrays))
                known[ids] = node.arrays, tree
            # Given leaves may be NumPy arrays.
            return jax.tree.map(jnp.asarray, known[ids][1])

        return jax.tree.map(unstack, state, is_leaf=_is_stacked)


# Stacked arrays and the tree of their leaves, by the ids of the arrays.
_Known = dict[tuple[int, ...], tuple[list[Any], PyTree]]


def _is_masked(node: Any) -> bool:
    return isinstance(node, optax.MaskedNode)


def _is_stacked(node: Any) -> bool:
    return isinstance(node, Stacks)


def on_stacks(
    update_fn: Callable[..., tuple[PyTree, Any]], needs_params: bool
) -> Callable[..., Any]:
    """Lets `update` work on stacks of the many small leaves that have one shape."""

    def update(updates, state, params=None, **extra_args):
        params = params if needs_params else None
        structure = jax.tree.structure(updates)

        def is_like(node):
            return jax.tree.structure(node) == structure

        # The fields like the updates, and trees in them; not what others keep.
        others = "inner", "outer", "memory"
        fields = {k: v for k, v in state._asdict().items() if k not in others}
        given = updates, fields, params
        trees = filter(is_like, jax.tree.leaves(given, is_leaf=is_like))
        stack, unstack = stacked(*map(structure.flatten_up_to, trees))
        numbers = stack(np.arange(structure.num_leaves))
        if len(numbers) == structure.num_leaves:
            return update_fn(updates, state, params, **extra_args)
        layout, known = StackLayout(structure, stack, unstack, numbers), {}
        updates, fields, params = layout.stacked(given, known)
        result = update_fn(updates, state._replace(**fields), params, **extra_args)
        return layout.unstacked(result, known)

    return update


def map_leaves(fn: Callable[..., Any], tree: PyTree, *rest: PyTree) -> PyTree:
    """Performs `jax.tree.map`; the function gets the leaves as they are unstacked."""
    if not isinstance(tree, Stacks):
        return jax.tree.map(fn, tree, *rest)
    lists = tree.layout.numbers, tree.arrays, *(other.arrays for other in rest)
    arrays = [
        (jax.vmap(fn) if numbers.ndim else fn)(*arrays)
        for numbers, *arrays in zip(*lists, strict=True)
    ]
    return Stacks(arrays, tree.layout)


class Elementwise(optax.GradientTransformationExtraArgs):
    """An optimizer that treats all entries of all leaves alike, such as SGD."""


def on_leaves(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Returns an optimizer that gets whole trees from an `elementwise` update.

    Only an `Elementwise` optimizer gets stacks; its state may be stacked or not.
    """
    inner = optax.with_extra_args_support(optimizer)
    if not isinstance(inner, Elementwise):
        inner = on_whole_model(inner)

    def update(updates, state, params=None, **extra_args) -> Any:
        if not isinstance(updates, Stacks):
            return inner.update(updates, state, params, **extra_args)
        layout, given = updates.layout, (updates, state, params)
        if isinstance(inner, Elementwise):
            step, new = inner.update(*layout.stacked(given), **extra_args)
            as_given = jax.tree.structure(new) == jax.tree.structure(state)
            return step, new if as_given else layout.unstacked(new)
        step, state = inner.update(*layout.unstacked(given), **extra_args)
        return layout.stacked(step), state

    return optax.GradientTransformationExtraArgs(inner.init, update)


def first_memory(compressor: Compressor, params: PyTree) -> PyTree:
    """Performs `compressor.init` with the leaves of a tree."""
    if is_placeholder(params) and isinstance(compressor, LowRank):
        return NO_PARAMETERS
    return compressor.init(jax.tree.leaves(params))


def average_compressed(
    compressor: Compressor,
    key: jax.Array,
    tree: PyTree,
    memory: PyTree,
    axis: WorkerAxis,
) -> tuple[PyTree, PyTree, PyTree]:
    """Performs `compressor.average` with the leaves of a tree, also `elementwise`."""
    layout = tree.layout if isinstance(tree, Stacks) else None
    tree = axis.varying(layout.unstacked(tree) if layout else tree)
    leaves, structure = jax.tree.flatten(tree)
    with as_leaves(tree):
        own, mean, memory = compressor.average(key, leaves, memory, axis)
    own, mean = structure.unflatten(own), structure.unflatten(mean)
    if layout:
        own, mean = layout.stacked((own, mean))
    return own, mean, memory


def encoded_tree(
    codec: Codec, key: jax.Array, tree: PyTree, axis: WorkerAxis
) -> tuple[Encoded, Callable[[list[jax.Array]], PyTree]]:
    """Performs `encoded` with the leaves of a tree, also `elementwise`.

    The second result makes such a tree of decoded arrays.
    """
    leaves, structure = jax.tree.flatten(axis.varying(tree))
    if isinstance(tree, Stacks):
        keys = tree.layout.stack(
            codec.keys(key, tree.layout.structure.num_leaves, axis)
        )
        found = encoded_stacks(codec, keys, leaves, list)
    else:
        found = encoded(codec, key, leaves, axis)
    return found, lambda arrays: structure.unflatten(found.unstack(arrays))
