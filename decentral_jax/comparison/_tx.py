"""The `tx` that a user's program gets, whose states can be found wherever they are.

Such a state also holds its algorithm, as a part of its structure. So `jax.jit` traces a
step again for each algorithm, even if the step reads `tx` from a global variable.
"""

import dataclasses
from typing import Any

import jax
import optax

from decentral_jax._core.nnx import is_variable, values
from decentral_jax._core.numbers import PyTree


@jax.tree_util.register_static
class Tx(optax.GradientTransformationExtraArgs):
    """A transformation without leaves, which can be an argument of `jax.jit`."""


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class StateOfTx:
    """The state of one optimizer of the program."""

    # A copy of the parameters if the step passes none to `update`, and otherwise None.
    # It is the first field, so that its arrays are the first leaves.
    params: PyTree
    opt_state: optax.OptState  # of the algorithm
    algorithm: optax.GradientTransformationExtraArgs = dataclasses.field(
        metadata={"static": True}
    )
    structure: Any = dataclasses.field(metadata={"static": True})  # of the parameters
    origin: Any = dataclasses.field(metadata={"static": True})  # the `init` of its `tx`


def is_state_of_tx(node: object) -> bool:
    return isinstance(node, StateOfTx)


def is_array(x: Any) -> bool:
    """Returns whether a leaf is an array that JAX can trace."""
    # Ask the type: an object such as `nnx.Rngs` has all attributes.
    if is_variable(x) or not (hasattr(type(x), "shape") and hasattr(type(x), "dtype")):
        return False
    return getattr(x.dtype, "kind", "") not in ("O", "S", "U")


def are_params(params: PyTree, structure: Any) -> bool:
    """Returns whether `update` has got parameters like those that `init` got.

    Programs with Adam often pass none, or a whole Equinox model with its functions.
    """
    leaves = jax.tree.leaves(params)
    return len(leaves) == structure.num_leaves and all(map(is_array, leaves))


def tx_for(algorithm: optax.GradientTransformation, keeps_params: bool) -> Tx:
    """Returns the `tx` of an algorithm; with `keeps_params`, it needs no parameters."""
    algorithm = optax.with_extra_args_support(algorithm)

    def init(params: optax.Params) -> StateOfTx:
        arrays = values(params)
        copy = arrays if keeps_params else None
        structure = jax.tree.structure(arrays)
        return StateOfTx(copy, algorithm.init(params), algorithm, structure, init)

    return Tx(init, _update)  # pyright: ignore[reportArgumentType]


def _update(
    updates: optax.Updates, state: StateOfTx, params: Any = None, **extra_args: Any
) -> tuple[optax.Updates, StateOfTx]:
    if not is_state_of_tx(state):
        raise TypeError(
            f"tx.update must get the result of tx.init, got a {type(state).__name__}: "
            "let init build each optimizer state from its argument tx."
        )
    copy = state.params
    if not are_params(params, state.structure):
        params = copy
    updates, opt_state = state.algorithm.update(
        updates, state.opt_state, params, **extra_args
    )
    if copy is not None:
        moved = jax.tree.map(_moved, updates, params, is_leaf=lambda x: x is None)
        copy = jax.tree.structure(copy).unflatten(jax.tree.leaves(moved))
    return updates, dataclasses.replace(state, params=copy, opt_state=opt_state)


def _moved(update: Any, x: Any) -> Any:
    return x if update is None else optax.apply_updates(x, update)
