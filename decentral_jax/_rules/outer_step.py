"""The outer step of DiLoCo, for workers in lock-step and for peers."""

from collections.abc import Callable

import jax
import optax

from decentral_jax._core.numbers import PyTree, rounded_like, wide, with_dtypes_of


def displacement(start: jax.Array, param: jax.Array) -> jax.Array:
    """Returns how far local steps have moved away from the common model `start`.

    The steps began at `start`, rounded to the dtype of the parameters. The result has
    the sign of a gradient, and is in at least float32.
    """
    own = wide(param)
    return rounded_like(start, param).astype(own.dtype) - own


def outer_step(
    update: Callable[..., tuple[PyTree, PyTree]],
    moved: PyTree,
    state: optax.OptState,
    start: PyTree,
) -> tuple[PyTree, optax.OptState]:
    """Returns the next common model, and the next state of the outer optimizer.

    Args:
      update: The function `update` of the outer optimizer.
      moved: Displacements, which the outer optimizer treats as gradients.
      state: State of the outer optimizer.
      start: The common model.
    """
    change, new_state = update(moved, state, start)
    return optax.apply_updates(start, change), with_dtypes_of(new_state, state)
