"""Models of peers that take local steps, and then an outer step toward the average."""

import logging
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import check_optimizer
from decentral_jax._core.numbers import cast_like, wide, wide_copy
from decentral_jax.peers._models import Models
from decentral_jax.peers._offers import Arrays

logger = logging.getLogger(__name__)

# Two arrays of at least so many entries look unrelated below this cosine of their
# angle. It is three standard deviations of the cosine of independent random ones.
LEAST_ENTRIES, LEAST_COSINE = 1000, 0.1


class OuterModels(Models):
    """Models that `mix` by a step of an outer optimizer, as in DiLoCo.

    They are exchanged in at least float32, because outer steps may be small.
    """

    def __init__(
        self, params: optax.Params, *options: Any, outer: optax.GradientTransformation
    ):
        check_optimizer("outer", outer)
        self._outer, self._given = outer, jax.eval_shape(lambda: params)
        start = jax.tree.map(wide_copy, params)
        super().__init__(start, *options)
        # The model at which the local steps begin, and the state of the optimizer.
        self._state: tuple[optax.Params, optax.OptState] | None
        self._state = start, outer.init(start)
        self._is_initial = True  # whether that model is still the one given here
        # Compile the methods once per object.
        self._advance, self._offered = jax.jit(self._step), jax.jit(self._displaced)

    def begin_anew(self) -> None:
        """Lets the next average replace the model, instead of moving it."""
        self._state = None

    def pack(self, params: optax.Params) -> Arrays:
        """Copies what local steps have led to."""
        leaves = self.leaves(params)
        if self._state is not None:
            starts = jax.tree.leaves(self._state[0])
            if self._is_initial:
                _warn_if_unrelated(leaves, starts)
            leaves = self._offered(leaves, starts)
        return super().pack(leaves)

    def take_over(
        self, neighbor: int, own: Arrays, weights: Mapping[int, float]
    ) -> optax.Params:
        """Returns the last model of a neighbor, and begins anew with it."""
        self.begin_anew()
        return super().take_over(neighbor, own, weights)

    def mix(
        self, own: Arrays, public: Arrays, weights: Mapping[int, float]
    ) -> optax.Params:
        """Returns the model after a step toward the average."""
        mean = super().mix(own, public, weights)
        if self._state is None:
            start, state = mean, self._outer.init(mean)
        else:
            start, state = self._advance(mean, *self._state)
        self._state = start, state
        self._is_initial = False
        # A copy, because the caller may donate it.
        return jax.tree.map(jnp.copy, cast_like(start, self._given))

    def _step(
        self, mean: optax.Params, start: optax.Params, state: optax.OptState
    ) -> tuple[optax.Params, optax.OptState]:
        """Returns the next model at which local steps begin, and the next state."""
        moved = optax.tree.sub(start, mean)
        change, state = self._outer.update(moved, state, start)
        return optax.apply_updates(start, change), state

    def _displaced(
        self, leaves: list[jax.Array], starts: list[jax.Array]
    ) -> list[jax.Array]:
        """Moves a model as far as local steps have moved its rounded copy.

        If they have failed, it stays.
        """
        finite = jnp.all(jnp.array([jnp.isfinite(x).all() for x in leaves]))
        rounded = cast_like(starts, jax.tree.leaves(self._given))
        return [
            jnp.where(finite, z - wide(y) + wide(x), z)
            for x, y, z in zip(leaves, rounded, starts, strict=True)
        ]


def _warn_if_unrelated(leaves: list[jax.Array], starts: list[jax.Array]) -> None:
    """Warns if the first local steps seem to have begun at other weights.

    A peer first sees the parameters after these steps, so it cannot take its copy from
    them, as a transformation does in its first update. It compares the largest leaf.
    """
    if max((z.size for z in starts), default=0) < LEAST_ENTRIES:
        return
    x, z = max(zip(leaves, starts, strict=True), key=lambda pair: pair[1].size)
    x = jnp.asarray(x, z.dtype)
    if abs(jnp.sum(x * z)) < LEAST_COSINE * jnp.linalg.norm(x) * jnp.linalg.norm(z):
        logger.warning(
            "the first model of this peer looks unrelated to the params given to Peer, "
            "and outer takes the whole difference for progress: if you load weights, "
            "load them first, pass them to Peer, and train from peer.params"
        )
