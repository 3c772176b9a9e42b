"""What the trainers of nnx models share."""

import logging
from typing import Any

import jax

from decentral_jax.sites.trainers._guest import Guest
from decentral_jax.sites.trainers._stored import can_share, stored_names
from decentral_jax.workers._copies import first_of

logger = logging.getLogger("decentral_jax.sites")


def guest_for(
    model: Any, tx: Any, wrt: Any, store: Any, options: dict[str, Any]
) -> tuple[Guest, tuple[type, ...]]:
    """Returns a guest, and the types of the variables that it takes as `params`.

    Its `opt_state` is that field in the state of an `nnx.Optimizer`, whose optax
    optimizer is `tx`. If that is None, the guest cannot reset it. `wrt` selects the
    variables that it updates, and is None if that is unknown.
    """
    from flax import nnx

    has_adapters = jax.tree.leaves(nnx.state(model, nnx.LoRAParam))
    trained = nnx.LoRAParam if has_adapters else nnx.Param
    if wrt is not None:
        _warn_of_others(nnx.state(model, nnx.All(wrt, nnx.Not(trained))), trained)
    kinds: tuple[type, ...] = (trained,)
    if statistics := jax.tree.leaves(nnx.state(model, nnx.BatchStat)):
        names = stored_names(store, nnx.state(model, trained))
        kinds += (nnx.BatchStat,) if can_share(statistics, names) else ()
    untrained = nnx.map_state(
        lambda _, variable: not isinstance(variable, trained), nnx.state(model, kinds)
    )

    def init(params: Any) -> Any:
        return opt_state_of(nnx.state(nnx.Optimizer(params, tx, wrt=trained)))

    guest = Guest(store, init=init if tx else None, untrained=untrained, **options)
    return guest, kinds


def _warn_of_others(others: Any, trained: type) -> None:
    """Warns of variables that the optimizer updates, and that do not travel."""
    if paths := [path for path, _ in jax.tree.leaves_with_path(others)]:
        logger.warning(
            "the sites exchange only variables of the type nnx.%s, but the optimizer "
            "also updates %s: unless a mask freezes them, each site trains its own, "
            "and the store has none. Create the optimizer with wrt=nnx.%s, or give all "
            "trained variables that type",
            trained.__name__,
            first_of([jax.tree_util.keystr(path) for path in paths]),
            trained.__name__,
        )


def opt_state_of(optimizer_state: Any) -> Any:
    """Returns the state of optax, which nnx leaves out if it has no arrays."""
    return optimizer_state.get("opt_state", {})
