"""Explicit mesh axes, along which the type of an array says how it is split.

Exchanges flatten, join, and slice arrays, which such types forbid. XLA therefore splits
this library's own work, and its results get the types of their arguments again.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any, TypeVar

import jax
import optax
from jax.sharding import AxisType, PartitionSpec

from decentral_jax._collectives.inner import KNOWS_PARTS, scope_on_parts
from decentral_jax._core.jax_private import is_in_split_vmap
from decentral_jax._core.numbers import PyTree, with_zeros_for_shapes

Function = TypeVar("Function", bound=Callable[..., Any])


def _typed_like(tree: PyTree, like: PyTree = None) -> PyTree:
    """Moves arrays to the present mesh, split like the leaves of another tree.

    An array without a leaf of the same path and shape there is not split.
    """
    models = dict(jax.tree.leaves_with_path(like))

    def typed(path: Any, x: Any) -> Any:
        if not isinstance(x, jax.Array):
            return x
        model = models.get(path)
        fits = isinstance(model, jax.Array) and model.shape == x.shape
        spec = jax.typeof(model).sharding.spec if fits else PartitionSpec()
        return jax.sharding.reshard(x, spec)

    return jax.tree.map_with_path(typed, tree)


def _needs_auto_axes(tree: PyTree) -> bool:
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.explicit_axes:
        return False
    # In a `shard_map` with Explicit axes left, JAX fails to sum over a `vmap` axis.
    # If one of them splits a `vmap` axis, the types inside the map do not show it.
    arrays = (x for x in jax.tree.leaves(tree) if isinstance(x, jax.Array))
    return bool(mesh.manual_axes or is_in_split_vmap()) or any(
        any(jax.typeof(x).sharding.spec) for x in arrays
    )


def split_by_xla(fn: Callable[..., PyTree], like: PyTree, *args: Any) -> PyTree:
    """Calls a function with Auto in place of Explicit axes, if these matter.

    Its results are split like `like`. Arguments need not be arrays.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if not _needs_auto_axes(args):
        with scope_on_parts(KNOWS_PARTS):
            return fn(*args)
    auto = mesh.update_axis_types(dict.fromkeys(mesh.explicit_axes, AxisType.Auto))
    with jax.sharding.use_abstract_mesh(auto):
        results = fn(*_typed_like(args))
    return _typed_like(results, like)


def _on_present_mesh(fn: Callable[..., PyTree], like: PyTree) -> Callable[..., PyTree]:
    """Lets a user's function of parameters keep its mesh within `split_by_xla`."""
    mesh = jax.sharding.get_abstract_mesh()

    def call(*args: Any, **kwargs: Any) -> PyTree:
        with jax.sharding.use_abstract_mesh(mesh):
            args, kwargs = _typed_like((args, kwargs), ((like,), {}))
            results = fn(*args, **kwargs)
        return _typed_like(results)

    return call


def keeps_splits(fn: Function) -> Function:
    """Applies `split_by_xla` to a function whose result is like its first argument."""
    name = next(iter(inspect.signature(fn).parameters))

    @functools.wraps(fn)
    def wrapped(*args: Any, **kwargs: Any) -> PyTree:
        like = args[0] if args else kwargs.get(name)
        return split_by_xla(lambda a, k: fn(*a, **k), like, args, kwargs)

    return wrapped  # pyright: ignore[reportReturnType]


def for_any_axes(
    init: Callable[..., PyTree], update: Callable[..., PyTree]
) -> optax.GradientTransformationExtraArgs:
    """Constructs a transformation whose `update` runs by `split_by_xla`."""

    def init_fn(params):
        return init(with_zeros_for_shapes(params))

    def update_fn(updates, state, params=None, **extra_args):
        if _needs_auto_axes((updates, state, params, extra_args)):
            extra_args = {
                name: _on_present_mesh(x, updates) if callable(x) else x
                for name, x in extra_args.items()
            }

        def call(updates, state, params, extra_args):
            return update(updates, state, params, **extra_args)

        return split_by_xla(call, (updates, state), updates, state, params, extra_args)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
