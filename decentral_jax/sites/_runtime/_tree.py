"""The user's tree of a model: the names of its leaves, and which are trained."""

import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from decentral_jax._core.memory import release_free_memory
from decentral_jax._core.numbers import PyTree
from decentral_jax.sites._arrays._plain_model import Likes, nbytes
from decentral_jax.sites._files import MAX_UNTRAINED_BYTES
from decentral_jax.sites._runtime import _leaves
from decentral_jax.sites._settings import DTYPES, is_numeric

Named = dict[str, Any]  # leaves by their paths


def path_name(path: Any) -> str:
    return jax.tree_util.keystr(path, simple=True, separator="/")


def named(params: PyTree) -> Named:
    """Returns the leaves by their paths, in the order of the tree."""
    leaves = {}
    for path, leaf in jax.tree.leaves_with_path(params):
        name = path_name(path)
        if name in leaves:
            raise ValueError(f"params has two leaves at {name!r}: rename one of them.")
        leaves[name] = leaf
    return leaves


def likes_of(leaves: Named) -> Likes:
    """Returns the shapes and dtypes. What is not an array has the name of its type."""
    return {
        name: {
            "shape": list(getattr(leaf, "shape", ())),
            "dtype": str(getattr(leaf, "dtype", f"Python {type(leaf).__name__}")),
        }
        for name, leaf in leaves.items()
    }


def describe(params: PyTree) -> Likes:
    """Returns the shapes and dtypes of trained leaves, and checks them."""
    return _checked_trained(likes_of(named(params)))


def check_finite(name: str, leaf: np.ndarray) -> None:
    """Raises for a trained leaf with which no run may begin, and which none keeps."""
    if not np.isfinite(leaf).all():
        raise ValueError(
            f"the model has NaN or infinity in {name or 'params'!r}, so no step could "
            "train it: pass a sound model, or mark a leaf that is not trained with "
            "untrained."
        )


def make_leaves(likes: Likes, make: Callable[[str], Any]) -> Named:
    """Makes each leaf from its name."""
    release_free_memory()
    # The largest leaves need the most memory on their way, so they come first.
    order = sorted(likes, key=lambda name: -math.prod(likes[name]["shape"]))
    return {name: make(name) for name in order}


class ModelTree:
    """Takes trees apart that are like the first one, and puts them together again.

    Attributes:
      trained, untrained: The shapes and dtypes of these leaves, in the tree's order.
      shardings: Where the leaves were in the last tree that was taken apart.
    """

    def __init__(self, params: PyTree, untrained: PyTree):
        leaves, marks = named(params), _marks(untrained, params)
        self._structure = jax.tree.structure(params)
        self._spans_processes = _leaves.spans_processes(params)
        self._likes = likes_of(leaves)
        pairs = [*zip(self._likes.items(), marks, strict=True)]
        self.trained = _checked_trained(dict(x for x, mark in pairs if not mark))
        self.untrained = _checked_untrained(dict(x for x, mark in pairs if mark))
        self.shardings = {name: _leaves.sharding_of(x) for name, x in leaves.items()}
        largest = max(self.trained, key=lambda name: nbytes(self.trained[name]))
        self._numbers = {name: k for k, name in enumerate(leaves)}
        self._largest = self._numbers[largest]

    def largest_leaf(self, leaves: list[Any]) -> Any:
        """Returns the largest trained leaf of a tree, without checking the tree."""
        return leaves[self._largest] if self._largest < len(leaves) else None

    def select(self, leaves: list[Any], names: list[str]) -> list[Any] | None:
        """Returns some leaves of a tree; None if a quick look shows another tree."""
        if len(leaves) != len(self._numbers):
            return None
        selected = [leaves[self._numbers[name]] for name in names]
        shapes = [list(getattr(leaf, "shape", [None])) for leaf in selected]
        return selected if shapes == [self._likes[x]["shape"] for x in names] else None

    def placed_as_before(self, params: PyTree) -> Named:
        """Returns the same as `checked`, where the leaves of `shardings` were."""

        def placed(leaf: Any, sharding: jax.sharding.Sharding | None) -> Any:
            if sharding == _leaves.sharding_of(leaf):
                return leaf
            with jax.transfer_guard("allow"):
                if sharding is not None:
                    return jax.device_put(leaf, sharding)
                # The leaf was whole, on the host or on any device.
                is_split = leaf.is_fully_addressable and not leaf.is_fully_replicated
                return jax.device_get(leaf) if is_split else leaf

        leaves = self.checked(params)
        return {name: placed(x, self.shardings[name]) for name, x in leaves.items()}

    def checked(self, params: PyTree) -> Named:
        """Returns the leaves of a tree, if it is like the first one."""
        leaves = named(params)
        if likes_of(leaves) != self._likes:
            raise ValueError(
                "params must have the paths, shapes, and dtypes that the site was "
                "created with: pass the same part of the model."
            )
        if _leaves.spans_processes(params) != self._spans_processes:
            raise ValueError(
                "params must be on the processes that the site was created with: place "
                "the parameters on their mesh before you create it."
            )
        return leaves

    def take_apart(self, params: PyTree) -> Named:
        """Returns the same as `checked`, and notes where the leaves are."""
        leaves = self.checked(params)
        self.shardings = {name: _leaves.sharding_of(x) for name, x in leaves.items()}
        return leaves

    def put_together(self, leaves: Named) -> PyTree:
        return self._structure.unflatten([leaves[name] for name in self._likes])


def _marks(untrained: PyTree, params: PyTree) -> list[bool]:
    """Returns for each leaf whether it is untrained."""
    # `jax.tree.broadcast` would construct the user's classes from booleans.
    marks, top = jax.tree.flatten(untrained)
    try:
        sizes = [len(jax.tree.leaves(part)) for part in top.flatten_up_to(params)]
    except (ValueError, TypeError):
        sizes = []
    is_whole = sum(sizes) == len(jax.tree.leaves(params))
    if not is_whole or not all(isinstance(x, bool | np.bool_) for x in marks):
        raise ValueError(
            "untrained must have the structure of the top of params, with True or "
            "False for each part: for a pair (params, batch_stats), pass (False, True)."
        )
    return [mark for mark, size in zip(marks, sizes, strict=False) for _ in range(size)]


def _checked_trained(likes: Likes) -> Likes:
    for name, like in likes.items():
        if like["dtype"] not in DTYPES:
            raise TypeError(
                f"params must hold arrays of {', '.join(DTYPES)}, got {like['dtype']} "
                f"at {name!r}: pass only the trained arrays, such as nnx.state(model, "
                "nnx.Param), or mark the others with the argument untrained of Site."
            )
    if not any(math.prod(like["shape"]) for like in likes.values()):
        raise ValueError("params must hold at least one array: pass the trained ones.")
    return likes


def _checked_untrained(likes: Likes) -> Likes:
    for name, like in likes.items():
        if not is_numeric(like["dtype"]):
            raise TypeError(
                f"untrained leaves must be arrays of numbers, got {like['dtype']} at "
                f"{name!r}: convert it, or leave it out. Each site needs random keys "
                "of its own."
            )
    if (size := sum(map(nbytes, likes.values()))) > MAX_UNTRAINED_BYTES:
        raise ValueError(
            "untrained leaves travel uncompressed, and may have "
            f"{MAX_UNTRAINED_BYTES:,} bytes, got {size:,}: pass frozen weights in "
            "must_match instead."
        )
    return likes
