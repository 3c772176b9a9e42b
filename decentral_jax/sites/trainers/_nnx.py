"""What the trainers of nnx models share."""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from decentral_jax._core.numbers import PyTree
from decentral_jax._workers._copies import first_of
from decentral_jax.sites.trainers._stored import can_share, stored_names


class Shared(NamedTuple):
    """What the sites exchange of an nnx model."""

    kinds: tuple[type, ...]  # the types of the variables that a guest takes as `params`
    # These two are arguments of `Guest`.
    untrained: PyTree
    init: Callable[[PyTree], PyTree] | None


def shared_of(model: Any, tx: Any, wrt: Any, store: Any) -> Shared:
    """Describes a model for a guest.

    The guest's `opt_state` is that field in the state of an `nnx.Optimizer`, whose
    optax optimizer is `tx`. If that is None, the guest cannot reset it. `wrt` selects
    the variables that it updates, and is None if that is unknown.
    """
    from flax import nnx

    has_adapters = jax.tree.leaves(nnx.state(model, nnx.LoRAParam))
    trained = nnx.LoRAParam if has_adapters else nnx.Param
    if wrt is not None:
        _refuse_others(nnx.state(model, nnx.All(wrt, nnx.Not(trained))), trained)
    kinds: tuple[type, ...] = (trained,)
    if statistics := jax.tree.leaves(nnx.state(model, nnx.BatchStat)):
        names = stored_names(store, nnx.state(model, trained))
        kinds += (nnx.BatchStat,) if can_share(statistics, names) else ()
    untrained = nnx.map_state(
        lambda _, variable: not isinstance(variable, trained), nnx.state(model, kinds)
    )

    def init(params: Any) -> Any:
        return opt_state_of(nnx.state(nnx.Optimizer(params, tx, wrt=trained)))

    return Shared(kinds, untrained, init if tx else None)


def is_pair(state: Any) -> bool:
    """Returns whether a state is a tuple of an nnx model and its optimizer."""
    nnx = sys.modules.get("flax.nnx")
    if nnx is None or type(state) is not tuple or len(state) != 2:
        return False
    return isinstance(state[0], nnx.Module) and isinstance(state[1], nnx.Optimizer)


def change_pair(
    pair: tuple[Any, Any], kinds: tuple[type, ...], function: Callable[[dict], dict]
) -> None:
    """Passes a model and its optimizer through a function of a guest's fields."""
    from flax import nnx

    model, optimizer = pair
    own = nnx.state(optimizer)
    old = {
        "params": nnx.state(model, kinds),
        "opt_state": opt_state_of(own),
        "step": own["step"],
    }
    new = function(old)
    nnx.update(model, new["params"])
    changed = [x for x in ("opt_state", "step") if new[x] is not old[x]]
    nnx.update(optimizer, {x: new[x] for x in changed if jax.tree.leaves(new[x])})


def _refuse_others(others: Any, trained: type) -> None:
    """Raises for variables that the optimizer updates, and that do not travel."""
    if paths := [path for path, _ in jax.tree.leaves_with_path(others)]:
        kind = f"nnx.{trained.__name__}"
        names = first_of([jax.tree_util.keystr(path) for path in paths])
        raise ValueError(
            f"the sites exchange only variables of the type {kind}, but the optimizer "
            f"also updates {names}, so the run's model would lack their steps: create "
            f"the optimizer with wrt={kind}, or give all trained variables that type."
        )


def opt_state_of(optimizer_state: Any) -> Any:
    """Returns the state of optax, which nnx leaves out if it has no arrays."""
    return optimizer_state.get("opt_state", {})
