"""The outer optimizer of a peer, with its state."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.keys import is_key, unwrap_keys, wrap_keys
from decentral_jax._core.numbers import cast_like, wide_copy
from decentral_jax._core.states import state_attribute
from decentral_jax.peers._models import array_types, name_of
from decentral_jax.peers._rule import OuterState, Rule, is_finite
from decentral_jax.peers._transfers import Arrays, Layout

# With a compressor and outer momentum, mixing matrices need eigenvalues of at least
# this: the public copies lag, and momentum amplifies what that makes peers overshoot.
LEAST_EIGENVALUE = 0.5


def check_slow_mixing(matrices: Sequence[np.ndarray]) -> None:
    """Raises for matrices that do not go with a compressor and outer momentum."""
    least = np.linalg.eigvalsh(np.array(matrices)).min()
    if least < LEAST_EIGENVALUE - 1e-6:
        kappa = np.floor(100 * (1 - LEAST_EIGENVALUE) / (1 - least) + 1e-6) / 100
        raise ValueError(
            "topology mixes too fast for a compressor with momentum in outer, so that "
            f"models may end worse than one machine's: pass topology.lazy({kappa:g}), "
            "or less for stronger compression than sign()."
        )


class Outer:
    """Turns local steps into a model to offer, and a mean into the next common model.

    Models are exchanged in at least float32, because outer steps may be small.

    Attributes:
      state: None if the model at which the local steps began is unknown. The next mean
        then replaces the common model, instead of moving it.
    """

    def __init__(self, params: optax.Params, rule: Rule):
        assert rule.outer is not None
        self._optimizer = rule.outer
        self._given = jax.eval_shape(lambda: params)
        start = jax.tree.map(wide_copy, params)
        self.state: OuterState | None = start, self._optimizer.init(start)
        self.is_initial = True  # whether the state is still this one
        self._like = jax.tree.map(_like, self.state)
        # Compile the functions once per object.
        self._advance = jax.jit(rule.advance)
        self._displaced = jax.jit(
            lambda params, start: (
                rule.displaced(params, start, jax.tree.leaves(self._given)),
                is_finite(params),
            )
        )

    @property
    def has_momentum(self) -> bool:
        """Whether the optimizer's state has arrays like the parameters."""
        start, optimizer_state = self._like
        types = set(array_types(jax.tree.leaves(start)))
        return not types.isdisjoint(array_types(_plain(optimizer_state)))

    def with_handover(self, layout: Layout) -> Layout:
        """Adds the arrays of `handover` to a layout."""
        types = array_types(_plain(self._like))
        return layout._replace(handover_name=name_of(types), handover=types)

    def offered(self, leaves: list[jax.Array]) -> tuple[list[jax.Array], bool]:
        """Returns what local steps have led to, and whether they stayed finite."""
        if self.state is None:
            return leaves, True
        starts = jax.tree.leaves(self.state[0])
        displaced, is_sound = self._displaced(leaves, starts)
        return displaced, bool(is_sound)

    def step_toward(self, mean: optax.Params, step: int) -> optax.Params:
        """Returns the model for the local steps that follow the exchange of a step."""
        if self.state is None:
            self.state = mean, _at_step(self._optimizer.init(mean), step + 1)
        else:
            self.state = self._advance(mean, self.state)
        self.is_initial = False
        return self.params()

    def params(self) -> optax.Params:
        """Returns a copy of the common model, which the caller may donate."""
        assert self.state
        return jax.tree.map(jnp.copy, self.rounded(self.state[0]))

    def rounded(self, model: optax.Params) -> optax.Params:
        """Casts a model to the dtypes of the program's parameters."""
        return cast_like(model, self._given)

    def handover(self) -> Arrays:
        """Returns the state as arrays, for a peer that follows this one."""
        return _plain(self.state)

    def take_over(self, arrays: Arrays) -> None:
        """Inverts `handover`. If the model is not finite, this peer keeps its own."""
        likes, structure = jax.tree.flatten(self._like)
        state = structure.unflatten(map(wrap_keys, arrays, likes))
        if self.state is None or is_finite(state[0]):
            self.restore(state)

    def restore(self, state: Any) -> None:
        """Replaces the state by a copy of another one, placed like the present one."""
        likes, structure = jax.tree.flatten(self._like)
        leaves = jax.tree.leaves(state)
        shapes = [np.shape(x) for x in leaves]
        if shapes != [x.shape for x in likes]:
            raise ValueError(
                f"outer_state must have the shapes {[x.shape for x in likes]}, got "
                f"{shapes}: assign that of a peer with the same model and outer."
            )
        present = jax.tree.leaves(self.state) or likes

        def placed(x, like, old):
            x = x if is_key(like) else np.asarray(x, like.dtype)
            is_placed = isinstance(old, jax.Array) and old.committed
            return jnp.copy(jax.device_put(x, old.sharding if is_placed else None))

        self.state = structure.unflatten(map(placed, leaves, likes, present))
        self.is_initial = False


def _like(x: Any) -> Any:
    """Returns the shape and dtype of an array. A PRNG key stays, for `wrap_keys`."""
    return x if is_key(x) else jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x))


def _plain(tree: Any) -> list[Any]:
    """Returns the leaves of a tree, with integers in place of PRNG keys."""
    return list(map(unwrap_keys, jax.tree.leaves(tree)))


def _at_step(state: optax.OptState, step: int) -> optax.OptState:
    """Moves the schedules in a new state of an optimizer to a step."""
    # The state of a schedule in `optax.inject_hyperparams` has no public name.
    injected = optax.schedules.WrappedSchedule(optax.constant_schedule(0.0)).init()

    def schedules_of(node: Any) -> Sequence[str]:
        is_optax = isinstance(node, optax.ScaleByScheduleState | type(injected))
        return ("count",) if is_optax else state_attribute(node, "schedules")

    def moved(node: Any) -> Any:
        if jax.tree_util.all_leaves([node]):
            return node

        def moved_child(key: Any, child: Any) -> Any:
            if jax.tree_util.keystr(key, simple=True) in schedules_of(node):
                return jax.tree.map(lambda x: jnp.full_like(x, step), child)
            return moved(child)

        return jax.tree.map_with_path(
            moved_child, node, is_leaf=lambda x: x is not node
        )

    return moved(state)
