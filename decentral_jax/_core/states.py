"""What the state of a transformation may tell the rest of the library.

A state class, also one of a user, defines the attributes that it needs.
"""

from typing import Any

import jax

from decentral_jax._core.nnx import values
from decentral_jax._core.numbers import Covered, PyTree, is_placeholder

DEFAULTS: dict[str, Any] = {
    # Function from the parameters to the model to evaluate, if that is another one.
    "evaluation_params": None,
    # Names of the fields that count steps for schedules. They continue if the number of
    # workers changes.
    "schedules": (),
    # Names of the fields with settings of the optimizer, which must be equal in a
    # checkpoint and in the program that restores it.
    "constants": (),
    # Whether the sum over workers means something. After the first step by its field
    # `count`, workers must not start from copies of one such state.
    "joint": False,
}


def told(state: Any, name: str) -> Any:
    """Returns an attribute of a state, or its default."""
    # Ask the type: an object such as `nnx.Rngs` has all attributes.
    return getattr(state, name) if hasattr(type(state), name) else DEFAULTS[name]


def covered(params: PyTree) -> PyTree:
    """Returns a tree of `Covered` with the structure of the parameters."""
    # A leaf tells `optax.tree_map_params` that this field holds no parameters.
    if is_placeholder(params):
        return 0
    # Trainers expect an array in each variable of nnx, so none of those may remain.
    return jax.tree.map(lambda _: Covered(), values(params))
