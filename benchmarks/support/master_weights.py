"""Master weights, as programs in mixed precision keep them in their optimizer."""

from typing import Any

import optax


def with_master_weights(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformation:
    """Returns an optimizer that trains a float32 copy, to which the parameters jump."""

    def init(params: optax.Params) -> optax.OptState:
        master = optax.tree.cast(params, "float32")
        return {"master": master, "inner": optimizer.init(master)}

    def update(updates: Any, state: Any, params: Any = None) -> tuple[Any, Any]:
        grads = optax.tree.cast(updates, "float32")
        params = optax.tree.cast(params, "float32")
        updates, inner = optimizer.update(grads, state["inner"], state["master"])
        master = optax.apply_updates(state["master"], updates)
        return optax.tree.sub(master, params), {"master": master, "inner": inner}

    return optax.GradientTransformation(init, update)
