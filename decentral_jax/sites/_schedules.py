"""Moves the schedules in a state of optax to another step."""

import collections
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.numbers import PyTree
from decentral_jax.sites import _mistakes
from decentral_jax.sites._runtime._leaves import place, sharding_of
from decentral_jax.sites._runtime._samples import first_shard
from decentral_jax.sites._runtime._tree import path_name

Path = tuple[str, ...]

# The fields of states whose counters optax passes to no schedule. This only decides how
# loudly such counters are named. A state of nnx has fields, but no types.
WITHOUT_SCHEDULE = [
    {"step", "opt_state"},  # of `nnx.Optimizer`
    *(
        set(state._fields)
        for state in (
            optax.ApplyIfFiniteState,
            optax.EmaState,
            optax.FactoredState,
            optax.InjectStatefulHyperparamsState,
            optax.ScaleByAdamState,
            optax.ScaleByAmsgradState,
            optax.ScaleByLionState,
            optax.contrib.MuonState,
        )
    ),
]

# The results of `_lone_counts`, by the structure of a state.
_known_counts: dict[Any, list[int]] = {}


def number_like(counter: Any, step: int) -> jax.Array:
    """Returns a step with the dtype, the sharding, and the memory kind of a counter."""
    return place(np.full(counter.shape, step, counter.dtype), sharding_of(counter))


def with_schedules_at(opt_state: PyTree, step: int) -> PyTree:
    """Returns a state of optax whose schedules continue at a step.

    The state of a schedule has nothing but a `count`. The counts of other states, such
    as Adam's, say how often their arrays have been updated, and stay.
    """
    leaves, structure = jax.tree.flatten(opt_state)
    for number in _lone_counts(opt_state, structure):
        if getattr(leaves[number], "dtype", None) == jnp.int32:
            leaves[number] = number_like(leaves[number], step)
    return structure.unflatten(leaves)


def is_within_update(opt_state: PyTree) -> bool:
    """Returns whether `optax.MultiSteps` has gradients that it has not applied yet."""
    pairs = zip(_paths(opt_state), jax.tree.leaves(opt_state), strict=True)
    return any(x for path, x in pairs if path[-1] == "mini_step")


def report_left_behind(opt_state: PyTree, step: int) -> None:
    """Names the integers of an aligned state that are below the step."""
    paths = _paths(opt_state)
    behind = [
        path
        for path, leaf in zip(paths, jax.tree.leaves(opt_state), strict=True)
        if _is_counter(leaf) and jax.device_get(first_shard(leaf)) < step
    ]

    def has_no_schedule(counter: Path) -> bool:
        *parent, _ = counter
        depth = len(parent)
        fields = {x[depth] for x in paths if len(x) > depth and [*x[:depth]] == parent}
        # A field without arrays does not show.
        is_known = len(fields) > 1 and any(fields <= x for x in WITHOUT_SCHEDULE)
        return is_known or counter[-1] == "mini_step"

    unknown = [path for path in behind if not has_no_schedule(path)]
    if behind:
        names = ["/".join(path) for path in unknown or behind]
        _mistakes.report_unaligned(names, step, is_known=not unknown)


def _is_counter(leaf: Any) -> bool:
    dtype = getattr(leaf, "dtype", type(leaf))
    return np.ndim(leaf) == 0 and jnp.issubdtype(dtype, jnp.integer)


def _paths(opt_state: PyTree) -> tuple[Path, ...]:
    texts = (path_name(path) for path, _ in jax.tree.leaves_with_path(opt_state))
    # A variable of nnx has its array below "value".
    return tuple(tuple(text.removesuffix("/value").split("/")) for text in texts)


def _lone_counts(opt_state: PyTree, structure: Any) -> list[int]:
    """Returns the numbers of the leaves that are named "count", and have no sibling."""
    if structure not in _known_counts:
        paths = _paths(opt_state)
        below = collections.Counter(x[:k] for x in paths for k in range(len(x)))
        _known_counts[structure] = [
            number
            for number, path in enumerate(paths)
            if path[-1] == "count" and below[path[:-1]] == 1
        ]
    return _known_counts[structure]
