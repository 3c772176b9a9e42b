"""An optimizer whose steps are shortened only if they grow with the gradient."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import jax
import optax

from decentral_jax._core.checks import check_trees
from decentral_jax._core.numbers import PyTree, fitted
from decentral_jax.transforms._gradient_scale import ScaleResponse, scale_response
from decentral_jax.transforms._local_optimizer import Optimizer

Report = Callable[[ScaleResponse, optax.Params], None]


class ShortenedSteps:
    """Multiplies the steps of SGD by a factor, and leaves those of Adam as they are.

    It multiplies the gradients. A weight decay that the optimizer adds to them must be
    multiplied, too, so the optimizer gets multiplied parameters if it reads them for
    nothing else. `report` is told once what the optimizer is like.
    """

    def __init__(self, optimizer: Optimizer, report: Report):
        self._optimizer = optimizer
        self._report = report
        self._responses: dict[Any, ScaleResponse] = {}  # by the parameters' structure

    def init(self, params: optax.Params) -> optax.OptState:
        """Returns the optimizer's state, and examines the optimizer."""
        state = self._optimizer.init(params)
        # Some optimizers cannot be traced without the axes or arguments of a step. The
        # first step then examines them, and raises any real error.
        with contextlib.suppress(Exception):
            self._response(params, state, params)
        return state

    def by(self, factor: float | jax.Array) -> Optimizer:
        """Returns the optimizer with a factor."""

        def times(x: jax.Array) -> jax.Array:
            return fitted(factor, x) * x

        def update_fn(updates, state, params=None, **extra_args):
            check_trees("updates", updates)
            response = self._response(updates, state, params, **extra_args)
            leaves, structure = jax.tree.flatten(params)
            cases = zip(leaves, response.adds_decay, response.reads_params, strict=True)
            params = structure.unflatten(
                times(x) if adds and not reads else x for x, adds, reads in cases
            )
            updates = jax.tree.map(times, updates)
            return self._optimizer.update(updates, state, params, **extra_args)

        return optax.GradientTransformationExtraArgs(self.init, update_fn)

    def linear_leaves(self, params: optax.Params) -> list[bool]:
        """Returns which leaves' steps `by` shortens, once its `update` has run."""
        return self._responses[jax.tree.structure(params)].is_linear

    def _response(
        self, updates: PyTree, state: PyTree, params: PyTree, /, **extra_args: Any
    ) -> ScaleResponse:
        structure = jax.tree.structure(params)
        if structure not in self._responses:
            update = functools.partial(self._optimizer.update, **extra_args)
            self._responses[structure] = scale_response(update, updates, state, params)
            self._report(self._responses[structure], params)
        return self._responses[structure]
