"""An optimizer whose steps are shortened only if they grow with the gradient."""

import contextlib
import functools
import logging
import operator
from typing import Any

import jax
import optax
from jax.extend.core import jaxpr_as_fun

from decentral_jax._core.checks import check_trees
from decentral_jax._core.numbers import PyTree, fitted
from decentral_jax._jaxpr_analysis.jaxprs import without_callbacks
from decentral_jax.algorithms._send_less._gradient_scale import (
    ScaleResponse,
    scale_response,
)
from decentral_jax.transforms._base._local_optimizer import Optimizer

logger = logging.getLogger(__name__)


class ShortenedSteps:
    """Multiplies the steps of SGD by a factor, and leaves those of Adam as they are.

    It multiplies the gradients. A weight decay that the optimizer adds to them must be
    multiplied, too, so the optimizer gets multiplied parameters, which its step must
    read for nothing else. What its state records of them comes from the true ones.
    """

    def __init__(self, optimizer: Optimizer):
        self._optimizer = optimizer
        self._responses: dict[Any, ScaleResponse] = {}  # by the parameters' structure

    def init(self, params: optax.Params) -> optax.OptState:
        """Returns the optimizer's state, and examines the optimizer."""
        state = self._optimizer.init(params)
        # Some optimizers cannot be traced without the axes or arguments of a step. The
        # first step then examines them, and raises any real error.
        response = None
        with contextlib.suppress(Exception):
            response = self._response(params, state, params)
        if response is not None:
            _check_decay(response)
        return state

    def by(self, factor: float | jax.Array) -> Optimizer:
        """Returns the optimizer with a factor."""

        def times(x: jax.Array) -> jax.Array:
            return fitted(factor, x) * x

        def update_fn(updates, state, params=None, **extra_args):
            check_trees("updates", updates)
            response = self._response(updates, state, params, **extra_args)
            _check_decay(response)
            updates = jax.tree.map(times, updates)
            update = functools.partial(
                self._optimizer.update, updates, state, **extra_args
            )
            if not any(response.adds_decay):
                return update(params)
            scaled = [times(x) for x in jax.tree.leaves(params)]
            steps, new_state = update(_replaced(params, scaled, response.adds_decay))
            if any(response.records_params):
                # The compiler keeps only the records of this second update.
                program = jax.make_jaxpr(lambda: update(params)[1])()
                records = jaxpr_as_fun(without_callbacks(program))()
                new_state = _replaced(new_state, records, response.records_params)
            return steps, new_state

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
            _warn_of_threshold(self._responses[structure])
        return self._responses[structure]


def _replaced(tree: PyTree, others: list[Any], is_replaced: list[bool]) -> PyTree:
    """Returns a tree with other values in some of its leaves."""
    leaves, structure = jax.tree.flatten(tree)
    cases = zip(leaves, others, is_replaced, strict=True)
    return structure.unflatten(new if replaces else old for old, new, replaces in cases)


def _check_decay(response: ScaleResponse) -> None:
    """Checks that a decay that is added to the gradient can be multiplied with it."""
    if any(map(operator.and_, response.adds_decay, response.reads_params)):
        raise ValueError(
            "dj.send_less divides gradients by up to the number of workers before this "
            "optimizer adds its weight decay, which would make the decay that much "
            'stronger: pass outer="mean", or add the decay first, as in '
            "optax.chain(optax.add_decayed_weights(5e-4), dj.send_less(...))."
        )


def _warn_of_threshold(response: ScaleResponse) -> None:
    if response.has_threshold:
        logger.warning(
            "dj.send_less divides gradients by up to the number of workers before this "
            "optimizer compares them with a threshold, as clipping does, which makes "
            "the threshold that much higher. To clip each worker's gradient at the "
            "threshold itself, clip first, as in "
            "optax.chain(optax.clip_by_global_norm(1.0), dj.send_less(...))."
        )
