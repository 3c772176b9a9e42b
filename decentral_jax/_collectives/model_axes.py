"""Model axes: those of a user's `shard_map` that split the leaves of one worker.

The user names them with `mesh_axes`. The types of the arrays tell which leaves they
split; see `_core.varying`. What is equal along a model axis must stay equal.
"""

import contextlib
import math
from collections.abc import Iterable, Iterator

import jax
import jax.numpy as jnp
from jax import lax

from decentral_jax._core.numbers import PyTree, wide
from decentral_jax._core.varying import Axes, are_typed, varying_along, varying_axes

# The model axes, or None outside `mesh_axes`. JAX keeps a trace for each value.
_NAMED = jax.make_user_context(None)


@contextlib.contextmanager
def mesh_axes(
    *, model: str | tuple[str, ...] = (), runs: str | tuple[str, ...] = ()
) -> Iterator[None]:
    """Says what the other axes of your `jax.shard_map` mean, beside those of workers.

    Use it inside the map, as a decorator below `jax.shard_map` or in a `with`
    statement. This library's norms, agreements, checks for NaN, and orders of examples
    then span the `model` axes, and no others. Those of optax do not, so clip with
    `dj.clip_by_global_norm`. Without this function, no axis splits a model. See
    :doc:`/compose`.

    Args:
      model: The axes whose devices hold parts of one worker's model.
      runs: The axes that hold separate runs, such as those of a sweep.

    Raises:
      ValueError: If no map binds an axis, if an axis is in both arguments, or if a
        model axis does not belong to a `shard_map` with `check_vma=True`.

    Example:
      >>> import decentral_jax as dj, jax, numpy as np
      >>> devices = np.reshape(jax.devices()[:4], (2, 2))
      >>> mesh = jax.sharding.Mesh(devices, ("seeds", "workers"))
      >>> spec = jax.P("seeds", "workers")
      >>> @jax.shard_map(mesh=mesh, in_specs=spec, out_specs=spec)
      ... @dj.mesh_axes(runs="seeds")
      ... def distance(params):
      ...     return dj.consensus_distance(params).reshape(1, 1)
      >>> print(distance(np.float32([[1, 3], [0, 10]])))
      [[1. 1.]
       [5. 5.]]
    """
    splitting = _bound_names("model", model)
    separate = _bound_names("runs", runs)
    if both := splitting & separate:
        raise ValueError(
            f"model and runs must name different axes, got {sorted(both)} in both: "
            "leave each axis in one of them."
        )
    manual = jax.sharding.get_abstract_mesh().manual_axes
    if splitting and not (splitting <= set(manual) and are_typed()):
        raise ValueError(
            f"model={model!r} must name axes of a jax.shard_map with check_vma=True, "
            "whose types tell which leaves are split: use such a map, or "
            "dj.Workers(inner=...) with dj.sharded."
        )
    with _NAMED(splitting.union(_NAMED.value or ()) - separate):
        yield


def _bound_names(argument: str, value: object) -> Axes:
    """Checks an argument of `mesh_axes`, and returns its names."""
    names = value if isinstance(value, tuple) else (value,)
    if not all(isinstance(name, str) for name in names):
        raise TypeError(
            f"{argument} must be the name of an axis, or a tuple of names, got "
            f'{value!r}: pass, for example, {argument}="{argument}".'
        )
    found = frozenset(map(str, names))
    try:
        lax.axis_size(tuple(found))
    except NameError:
        manual = jax.sharding.get_abstract_mesh().manual_axes
        raise ValueError(
            f"{argument}={value!r} is not bound here, where the axes of the mesh are "
            f"{manual}: pass axes of your jax.shard_map, and put dj.mesh_axes inside "
            "it, as the decorator below it."
        ) from None
    return found


def named_model_axes() -> Axes | None:
    """Returns the model axes of `mesh_axes`, or None outside of it."""
    return _NAMED.value


def model_axes(
    tree: PyTree, shared: jax.Array | None = None, worker_axes: Iterable[str] = ()
) -> Axes:
    """Returns the model axes that split any leaf of a worker's tree.

    Outside `mesh_axes`, there are none. It raises there if the types suggest one: if an
    axis other than the `worker_axes` splits only some leaves, or if it splits the
    leaves, but not `shared`, an array that all devices of a model must compute alike.
    """
    if (named := named_model_axes()) is not None:
        return named & varying_axes(tree)
    kinds = [kind for kind in map(varying_axes, jax.tree.leaves(tree)) if kind]
    doubtful = frozenset().union(*(kind ^ kinds[0] for kind in kinds))
    if shared is not None:
        doubtful |= varying_axes(tree) - varying_axes(shared)
    if names := tuple(sorted(doubtful - set(worker_axes))):
        axes = names[0] if len(names) == 1 else names
        raise ValueError(
            f"some of a worker's arrays differ along the mesh axis {axes!r}, and "
            "others do not. Say what it holds, below your jax.shard_map, with "
            f"@dj.mesh_axes(model={axes!r}) for parts of one model, or "
            f"@dj.mesh_axes(runs={axes!r}) for separate runs or workers."
        )
    return frozenset()


def counted_once(tree: PyTree, axes: Axes) -> PyTree:
    """Scales leaves that devices share, so that a sum over these has a square once."""

    def scaled(x):
        copies = math.prod(map(lax.axis_size, axes - varying_axes(x)))
        return x if copies == 1 else wide(x) / math.sqrt(copies)

    return varying_along(jax.tree.map(scaled, tree), axes)


def model_sum(x: jax.Array, axes: Axes) -> jax.Array:
    """Returns the sum over the devices along some model axes."""
    return lax.psum(varying_along(x, axes), tuple(sorted(axes))) if axes else x


def shared_like(tree: PyTree, like: PyTree, axes: Axes) -> PyTree:
    """Gives leaves that have been joined with others the types of `like` again.

    All devices take the first one's value of a leaf that they share.
    """

    def shared(x, model):
        names = tuple(sorted((axes & varying_axes(x)) - varying_axes(model)))
        if not names:
            return x
        return lax.psum(jnp.where(lax.axis_index(names) == 0, x, 0), names)

    return jax.tree.map(shared, tree, like)
