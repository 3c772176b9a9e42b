"""A loop over steps inside your own `jax.shard_map`."""

from collections.abc import Callable
from typing import Any, TypeVar

import jax
from jax import lax

from decentral_jax._core.numbers import PyTree
from decentral_jax._core.varying import are_typed, result_axes, varying_axes, with_axes

__all__ = ["scan"]

Carry = TypeVar("Carry")


def scan(
    f: Callable[[Carry, Any], tuple[Carry, PyTree]],
    init: Carry,
    xs: PyTree = None,
    length: int | None = None,
    **options: Any,
) -> tuple[Carry, PyTree]:
    """Runs `jax.lax.scan` with a carry that starts equal on all devices, then differs.

    Inside `jax.shard_map`, `jax.lax.scan` refuses such a carry, for example a state
    that `tx.init` has just returned. This function traces `f` to find along which mesh
    axes each array comes to differ, and marks it with `jax.lax.pcast`. Elsewhere, it is
    `jax.lax.scan`, whose arguments and results it has.

    Example:
      >>> import decentral_jax as dj, jax, numpy as np
      >>> def total(xs):
      ...     return dj.scan(lambda s, x: (s + x, None), np.zeros(1, "f4"), xs)[0]
      >>> mesh, spec = jax.sharding.Mesh(jax.devices()[:1], "workers"), jax.P("workers")
      >>> jax.shard_map(total, mesh=mesh, in_specs=spec, out_specs=spec)(np.ones(3))
      Array([3.], dtype=float32)
    """
    if not are_typed():
        return lax.scan(f, init, xs, length, **options)

    def types_of(carry):
        return [varying_axes(x) for x in jax.tree.leaves(carry)]

    def step(carry, x):
        new, y = jitted(carry, x)
        return with_axes(new, types_of(carry)), y

    def first_step(carry):
        return step(carry, jax.tree.map(lambda x: x[0], xs))[0]

    # Each round adds an axis to some array, so there are only a few.
    jitted = jax.jit(f, inline=True)
    while (found := result_axes(first_step, init)) != types_of(init):
        init = with_axes(init, found)
    return lax.scan(step, init, xs, length, **options)
