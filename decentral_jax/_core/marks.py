"""Marks in a jaxpr, such as on the values that must be equal on all workers."""

import functools

import jax
from jax import lax

from decentral_jax._core.varying import barrier

# Name of the scope in which the `update` of this library's transformations is traced.
UPDATE_SCOPE = "decentral_jax_update"


@functools.partial(jax.jit, static_argnums=1)
def equal_on_all_workers(x: jax.Array, virtual: tuple[str, ...] = ()) -> jax.Array:
    """Marks a value that must be equal on all workers, and reduces it over `vmap` axes.

    `decentral_jax._jaxpr_analysis.lockstep` finds this function's name in the jaxpr.
    """
    return lax.pmax(x, virtual) if virtual else barrier(x)


@jax.jit
def weight_if_active(active: jax.Array, weight: jax.Array) -> jax.Array:
    """Returns 0 for a missing worker, and marks an algorithm that treats it so."""
    return lax.select(active, weight, lax.full_like(weight, 0))


@jax.jit
def value_equal_on_all_workers(x: jax.Array) -> jax.Array:
    """Marks, in the same way, a loss that an optimizer reads."""
    return barrier(x)


@jax.jit
def value_beside_updates(value: jax.Array, updates: list[jax.Array]) -> None:
    """Marks a loss that later parts of a chain get together with these updates."""
    del value, updates
