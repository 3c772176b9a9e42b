"""Splits the results of a step over a worker's devices, like its arguments.

XLA would leave a result whole that depends on no argument, such as the zeros of an
optimizer's state.
"""

import collections
import dataclasses
import itertools
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding

from decentral_jax._collectives.inner import names_in
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.ties import tied
from decentral_jax._workers._arguments import Arguments
from decentral_jax._workers._in_place import InPlace

Path = tuple[Any, ...]

# In place of the sharding of an argument that is not on the workers' devices.
UNKNOWN = object()


def sharding_of(leaf: Any) -> Any:
    """Returns the sharding of an argument, or `UNKNOWN` if it is on one device."""
    sharding = getattr(leaf, "sharding", None)
    split = sharding is not None and len(sharding.device_set) > 1
    return sharding if split else UNKNOWN


def split_alike(
    shardings: tuple[Any, ...],
    arguments: Arguments,
    own: PyTree,
    shared: PyTree,
    results: PyTree,
) -> PyTree:
    """Gives results, or their parts, the shardings of arguments.

    A part that has the types of a part of the arguments is split like that. Any other
    array follows its namesake; see `_Namesakes`.
    """
    placed = jax.tree.structure(own).unflatten(shardings)
    known = list(_parts(own, placed))
    namesakes = _Namesakes(own, shardings, arguments.layout.inner)

    def place(results: PyTree, path: Path = ()) -> PyTree:
        if isinstance(results, InPlace):
            named = arguments.all_named(tied(placed), tied(shared))
            values = results.aligned(named, _constrained)
            return dataclasses.replace(
                results, results=place(results.results), values=values
            )
        wanted = _kind(results)
        for other, split in known:
            if wanted == other:
                return jax.tree.map(_constrained, results, split)
        # States of optimizers are named tuples.
        is_named = isinstance(results, tuple) and hasattr(results, "_fields")
        if is_named or type(results) in (tuple, list):
            return jax.tree.map_with_path(
                lambda key, part: place(part, path + key),
                results,
                is_leaf=lambda node: node is not results,
            )
        return jax.tree.map_with_path(
            lambda keys, x: _constrained(x, namesakes.sharding(path + keys, x)), results
        )

    return place(results)


class _Namesakes:
    """The arguments that inner axes split, by their shapes.

    A state has a parameter's shape, and its path ends like the parameter's, whatever
    its dtype, and whichever other parameters a mask has left out.
    """

    def __init__(
        self, own: PyTree, shardings: tuple[Any, ...], inner: Mapping[str, int]
    ):
        self._by_shape = collections.defaultdict(list)
        leaves = jax.tree.leaves_with_path(own)
        for (path, x), sharding in zip(leaves, shardings, strict=True):
            if isinstance(sharding, NamedSharding):
                names = itertools.chain(*map(names_in, sharding.spec))
                is_split = not inner.keys().isdisjoint(names)
                # The first key is the name of the argument.
                self._by_shape[x.shape].append(
                    (_names(path[1:]), sharding if is_split else UNKNOWN)
                )

    def sharding(self, path: Path, x: Any) -> Any:
        """Returns that of the argument whose path has the longest end in common."""
        names = _names(path)

        def common(other: list[str]) -> int:
            pairs = zip(reversed(names), reversed(other), strict=False)
            return len([*itertools.takewhile(lambda keys: keys[0] == keys[1], pairs)])

        alike = self._by_shape.get(jnp.shape(x), [])
        related = [(keys, split) for keys, split in alike if common(keys) or not keys]
        return max(related, key=lambda x: common(x[0]), default=([], UNKNOWN))[1]


def _names(path: Path) -> list[str]:
    """Returns the keys of a path, alike for modules, their states, and dictionaries."""
    names = (jax.tree_util.keystr((key,), simple=True) for key in path)
    return [name for name in names if name != "value"]  # of an nnx variable


def _kind(tree: PyTree) -> tuple[Any, list[Any]]:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [(jnp.shape(x), jnp.result_type(x)) for x in leaves]


def _parts(arguments: PyTree, placed: PyTree) -> Iterator[tuple[Any, PyTree]]:
    """Yields the kinds of all parts of the arguments, with their shardings."""
    if isinstance(arguments, (tuple, list, dict)):
        keys = arguments if isinstance(arguments, dict) else range(len(arguments))
        for key in keys:
            yield _kind(arguments[key]), placed[key]
            yield from _parts(arguments[key], placed[key])


def _constrained(x: jax.Array, sharding: Any) -> jax.Array:
    if sharding is UNKNOWN:
        return x
    return jax.lax.with_sharding_constraint(x, sharding)
