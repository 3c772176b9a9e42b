"""A loop over steps inside your own `jax.shard_map`."""

import contextlib
from collections.abc import Callable
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
from jax import lax
from jax.tree_util import KeyPath, keystr

from decentral_jax._collectives.model_axes import model_axes
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.states import is_optimizer_state
from decentral_jax._core.varying import (
    Axes,
    are_typed,
    result_axes,
    varying_along,
    varying_axes,
    with_axes,
)

Carry = TypeVar("Carry")


def scan(
    f: Callable[[Carry, Any], tuple[Carry, PyTree]],
    init: Carry,
    xs: PyTree = None,
    length: int | None = None,
    reverse: bool = False,
    unroll: int | bool = 1,
    **options: Any,
) -> tuple[Carry, PyTree]:
    """Runs `jax.lax.scan` with a carry that starts equal on all devices, then differs.

    Inside `jax.shard_map`, `jax.lax.scan` refuses such a carry, for example a state
    that `tx.init` has just returned. This function traces `f` to find along which mesh
    axes each array comes to differ, and marks it with `jax.lax.pcast`. Elsewhere, it is
    `jax.lax.scan`, whose arguments and results it has.

    If `f` updates the carry inside a conditional, JAX does not reveal these axes. The
    states of optimizers then get those of their parameters, which you must mark.

    Example:
      >>> import decentral_jax as dj, jax, numpy as np
      >>> def total(xs):
      ...     return dj.scan(lambda s, x: (s + x, None), np.zeros(1, "f4"), xs)[0]
      >>> mesh, spec = jax.sharding.Mesh(jax.devices()[:1], "workers"), jax.P("workers")
      >>> jax.shard_map(total, mesh=mesh, in_specs=spec, out_specs=spec)(np.ones(3))
      Array([3.], dtype=float32)
    """
    if not are_typed():
        return lax.scan(f, init, xs, length, reverse, unroll, **options)
    jitted = jax.jit(f, inline=True)

    def step(carry, x):
        new, y = jitted(carry, x)
        return with_axes(new, _types_of(carry)), y

    def first_steps(carry):
        # A loop without a carry finds the type of an `x`, even if `xs` is empty.
        def leaves(_, x):  # The carry's own classes may refuse stacked arrays.
            return None, jax.tree.leaves(step(carry, x)[0])

        return lax.scan(leaves, None, xs, length)[1]

    def settled(carry):
        # Each round adds an axis to some array, so there are only a few.
        while (found := result_axes(first_steps, carry)) != _types_of(carry):
            carry = with_axes(carry, found)
        return carry

    try:
        start = settled(init)
    except TypeError:
        if (start := _with_marked_states(init, settled)) is None:
            raise
    return lax.scan(step, start, xs, length, reverse, unroll, **options)


def _types_of(tree: PyTree) -> list[Axes]:
    return [varying_axes(x) for x in jax.tree.leaves(tree)]


def _with_marked_states(init: Carry, settled: Callable[[Carry], Carry]) -> Carry | None:
    """Returns a carry for a step with a conditional, or None if the step takes none.

    A branch that keeps a new state has other types than one that updates it. `settled`
    raises a TypeError for such a carry, and completes the types of any other.
    """
    new, structure = jax.tree.flatten(init, is_optimizer_state)
    for has_parts in (False, True):
        marked = structure.flatten_up_to(_like_parameters(init, has_parts))
        nodes = [
            m if is_optimizer_state(x) else x for m, x in zip(marked, new, strict=True)
        ]
        try:
            carry = settled(structure.unflatten(nodes))
        except TypeError:
            continue
        # Take back the marks that no conditional needs. They could spread to a model
        # that all devices share, and JAX would no longer sum its gradients.
        for k, node in enumerate(new):
            if _types_of(node) != _types_of(nodes[k]):
                fewer = [*nodes[:k], node, *nodes[k + 1 :]]
                with contextlib.suppress(TypeError):
                    carry = settled(structure.unflatten(fewer))
                    nodes = fewer
        return carry
    return None


def _like_parameters(carry: Carry, has_parts: bool) -> Carry:
    """Gives all arrays the axes of the parameters, which are those that vary already.

    An array that belongs to no parameter differs between workers. With `has_parts`, a
    floating-point one also differs between a worker's devices, unless it is a scalar.
    """
    params = [(p, x) for p, x in jax.tree.leaves_with_path(carry) if varying_axes(x)]
    all_axes = varying_axes(carry)
    of_workers = all_axes - model_axes([x for _, x in params if _is_weight(x)])

    def marked(path, x):
        kind = jax.typeof(x)
        if not _is_weight(x):
            return varying_along(x, of_workers)
        fitting = [(p, y) for p, y in params if y.shape == kind.shape[-y.ndim :]]
        if not fitting:
            return varying_along(x, all_axes if has_parts else of_workers)
        _, param = max(fitting, key=lambda pair: _equal_keys(path, pair[0]))
        return varying_along(x, of_workers | varying_axes(param))

    return jax.tree.map_with_path(marked, carry)


def _is_weight(x: Any) -> bool:
    """Returns whether an array may be, or belong to, a part of a parameter."""
    kind = jax.typeof(x)
    is_flag = kind.dtype == jnp.uint8  # of each entry, as in `compressed_tracking`
    return bool(kind.ndim) and (is_flag or jnp.issubdtype(kind.dtype, jnp.inexact))


def _equal_keys(first: KeyPath, second: KeyPath) -> list[bool]:
    """Compares two paths from their ends. An attribute equals a key of its name."""
    pairs = zip(reversed(first), reversed(second), strict=False)
    return [keystr((a,), simple=True) == keystr((b,), simple=True) for a, b in pairs]
