"""Whose gradients a simulation of slow workers uses in its next step."""

import collections
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.nnx import values
from decentral_jax.transforms._base._checked import states_in

# An attribute of `update`. A state could not hold a trace without another tree.
_RULE = "_uses_gradient"


def uses_gradient(algorithm: optax.GradientTransformation, opt_state: Any) -> jax.Array:
    """Returns whether the next update of a simulation uses this worker's gradient.

    Call it inside the step, and pass it to `dj.in_turns` as `active`, so that the other
    workers compute nothing. It sends no message. If an earlier part of the chain
    remembers the gradients, as a momentum does, the answer is always True.

    Args:
      algorithm: The result of `dj.apam`, `dj.asynchronous`, `dj.mll_sgd`, or
        `dj.operating_rates`, without the chain or the wrappers around it.
      opt_state: This worker's optimizer state, which may be that of such a chain, or
        its `nnx.Optimizer`.

    Raises:
      TypeError: If `algorithm` is another transformation.
      ValueError: If `opt_state` does not hold exactly one state of the algorithm.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> tx = dj.apam(0.1, dj.traces.round_robin(3, 100))
      >>> first = lambda params: dj.uses_gradient(tx, tx.init(params))
      >>> jax.vmap(first, axis_name="workers")(jnp.zeros(3))
      Array([ True, False, False], dtype=bool)
    """
    if not hasattr(getattr(algorithm, "update", None), _RULE):
        raise TypeError(
            "algorithm must be the result of dj.apam, dj.asynchronous, dj.mll_sgd, or "
            f"dj.operating_rates, got another {type(algorithm).__name__}: of a chain, "
            "pass only that part. Other algorithms use every gradient."
        )
    kind, rule = getattr(algorithm.update, _RULE)
    state = values(getattr(opt_state, "opt_state", opt_state))
    found = states_in(state, kind)
    if len(found) != 1:
        raise ValueError(
            f"opt_state must hold exactly one {kind.__name__}, got {len(found)}: pass "
            "the state of the optimizer that has this algorithm."
        )
    remembers = any(map(_remembers_gradients, _earlier_in_chains(state, kind)))
    return jnp.asarray(True if remembers else rule(found[0]))


def _earlier_in_chains(state: Any, kind: type) -> Iterator[Any]:
    """Yields the states that come before the one of a type, in the chains around it."""
    if isinstance(state, kind):
        return
    is_chain = type(state) in (tuple, collections.OrderedDict)
    for child in jax.tree.leaves(state, is_leaf=lambda x: x is not state):
        if states_in(child, kind):
            yield from _earlier_in_chains(child, kind)
            return
        if is_chain:
            yield child


def _remembers_gradients(state: Any) -> bool:
    """Returns whether a state has real numbers, apart from injected hyperparameters."""
    if hasattr(state, "hyperparams"):
        state = state.inner_state
    dtypes = map(jnp.result_type, jax.tree.leaves(state))
    return any(jnp.issubdtype(dtype, jnp.inexact) for dtype in dtypes)


def with_gradient_rule(
    algorithm: optax.GradientTransformationExtraArgs,
    kind: type,
    rule: Callable[[Any], jax.typing.ArrayLike],
) -> optax.GradientTransformationExtraArgs:
    """Lets `uses_gradient` answer for a new algorithm, from its state of one type."""
    setattr(algorithm.update, _RULE, (kind, rule))
    return algorithm
