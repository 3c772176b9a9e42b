"""Gives each worker its own stream of random numbers, for `dj.Workers.replicate`.

Under `jit`, each example of a batch gets its own dropout mask. Workers with equal keys
would repeat the masks of the first. An optimizer's keys must stay equal instead: noise
that differs after an all-reduce would move the workers' models apart.
"""

import re
import sys
from typing import Any

import jax
import jax.numpy as jnp

from decentral_jax._collectives.axis import AxisName
from decentral_jax._collectives.mixing import worker_index
from decentral_jax._core.keys import is_key
from decentral_jax._core.nnx import is_variable
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.states import is_optimizer_state

# Parts of the names under which programs keep the arrays of `jax.random.PRNGKey`.
KEY_NAMES = re.compile("key|rng|seed|random|noise|dropout", re.IGNORECASE)


def positions_of_streams(tree: PyTree) -> list[int]:
    """Returns the positions of the leaves that are PRNG keys, outside of optimizers."""

    def is_whole(node: Any) -> bool:
        return is_variable(node) or _belongs_to_optimizer(node)

    are_streams = []
    for path, node in jax.tree.leaves_with_path(tree, is_leaf=is_whole):
        names = [jax.tree_util.keystr((key,), simple=True) for key in path]
        names = [name for name in names if not name.isdigit()]
        is_exempt = "opt_state" in names or _belongs_to_optimizer(node)
        if is_variable(node) and _is_of_nnx(node, "RngCount"):
            is_exempt = True  # The counts of two stacked streams look like a raw key.
        for x in jax.tree.leaves(node):
            are_streams.append(not is_exempt and (is_key(x) or _is_raw_key(x, names)))
    return [i for i, is_stream in enumerate(are_streams) if is_stream]


def own_keys(keys: list[jax.Array], axis_name: AxisName) -> list[jax.Array]:
    """Folds this worker's index into arrays of typed keys, and into single raw keys."""
    index = worker_index(axis_name)

    def folded(key: jax.Array) -> jax.Array:
        if is_key(key) and key.ndim:
            return jax.vmap(folded)(key)
        return jax.random.fold_in(key, index)

    return list(map(folded, keys))


def _is_raw_key(x: Any, names: list[str]) -> bool:
    """Returns whether an array is a raw key, or raises if its names leave a doubt."""
    if jnp.result_type(x) != jnp.uint32:
        return False
    if jnp.shape(x) != jax.eval_shape(jax.random.PRNGKey, 0).shape:
        return False
    if names and not any(map(KEY_NAMES.search, names)):
        raise ValueError(
            f"tree has an array at {'.'.join(names)} that may be a raw PRNG key, of "
            "which each worker needs its own. If it is one, create it with "
            'jax.random.key, or put "key" into its name. If not, give it another dtype '
            "or shape, or replicate it by itself with equal_keys=True."
        )
    return True


def _belongs_to_optimizer(node: Any) -> bool:
    """Returns whether a node is a known state, or that of a chain with such a state."""
    if is_optimizer_state(node) or _is_of_nnx(node, "OptState"):
        return True
    if type(node) is not tuple or not any(map(_belongs_to_optimizer, node)):
        return False
    # The other members may be states of the user's own transformations.
    return all(hasattr(type(x), "_fields") or _belongs_to_optimizer(x) for x in node)


def _is_of_nnx(node: Any, kind: str) -> bool:
    return isinstance(node, getattr(sys.modules.get("flax.nnx"), kind, ()))
