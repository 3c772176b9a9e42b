"""Diagnostics: how similar the workers' changes are, and how much is still unsent."""

import math
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.explicit import for_any_axes
from decentral_jax._collectives.inner import for_squared_norm, sum_over_parts
from decentral_jax._collectives.model_axes import counted_once, model_sum
from decentral_jax._collectives.packing import mapped_packed
from decentral_jax._collectives.stacking import stacked
from decentral_jax._core.checks import check_axis_name, check_weight
from decentral_jax._core.nnx import values
from decentral_jax._core.numbers import (
    PyTree,
    safe_sqrt,
    starting_copy,
    weighted,
    wide,
    widest,
)
from decentral_jax._core.states import received_params
from decentral_jax.transforms._base._checked import check_exchange, states_in
from decentral_jax.transforms._base._worker_shares import times_share
from decentral_jax.transforms._error_feedback._def import DetachedState, ResidualState
from decentral_jax.transforms._error_feedback._def_sparse import implied_residual
from decentral_jax.transforms._error_feedback._error_reset import ErrorResetState
from decentral_jax.transforms._error_feedback._promptness import (
    is_prompt,
    with_promptness,
)


class AgreementState(NamedTuple):
    """State of `measure_agreement`."""

    # shape=(), at least float32: how similar the workers' updates were in the last
    # exchange, or 0 before the first exchange
    agreement: jax.Array
    # shape=(), at least float32: norm of the workers' concatenated residuals (what they
    # have not sent yet), divided by the norm of their concatenated updates in the last
    # exchange. `dj.measure_agreement` gives the formula. The value is 0 before the
    # first exchange.
    residual: jax.Array
    # State of the transformation that `dj.measure_agreement` wraps.
    inner: optax.OptState


def measure_agreement(
    exchange: optax.GradientTransformation, *, axis_name: AxisName = "workers"
) -> optax.GradientTransformationExtraArgs:
    r"""Records the similarity of workers' updates, and how much compression holds back.

    Suppose that `exchange` gets the update :math:`d_i` from worker :math:`i`, and
    returns :math:`\bar d`. This wrapper passes :math:`\bar d` on unchanged, and records
    two numbers for `dj.diagnostics`, at the price of one tiny message:

    .. math::
       \text{agreement} = \frac{\|\bar d\|^2}{\frac1n \sum_i \|d_i\|^2}, \qquad
       \text{residual} = \sqrt{\frac{\sum_i \|e_i\|^2}{\sum_i \|d_i\|^2}}.

    :math:`e_i` is what a `dj.error_feedback` or `dj.error_reset` in `exchange` has not
    sent yet; without them, it is 0. Both numbers are 0 if all :math:`d_i` are 0. For
    weighted and sharded workers, see :doc:`/reference/send_less`.

    Args:
      exchange: Transformation that averages over the workers, such as
        `dj.average_gradients()` or `dj.error_feedback(compressor)`. The agreement is
        meaningful only if it returns the same on all workers. That excludes
        `dj.error_reset`, and `dj.error_feedback` with a `detach` above 0 or a `period`
        above 1.
      axis_name: Name of the worker axis.

    Returns:
      A transformation to use in place of `exchange`, as in `dj.average_parameters`.

    Example:
      >>> import decentral_jax as dj, optax
      >>> exchange = dj.measure_agreement(dj.error_feedback(dj.compression.sign()))
      >>> tx = dj.diloco(optax.adamw(1e-3), period=30, exchange=exchange)
    """
    check_exchange(exchange)
    check_axis_name(axis_name)
    inner = optax.with_extra_args_support(exchange)

    def init_fn(params):
        state = inner.init(params)
        dtype = widest(params)
        return AgreementState(jnp.zeros([], dtype), jnp.zeros([], dtype), state)

    def update_fn(updates, state, params=None, *, worker_share=None, **extra_args):
        mean, new = inner.update(updates, state.inner, params, **extra_args)
        if extra_args.get("worker_weight") is not None:
            # `average_parameters` scales the changes before the exchange, and passes
            # `worker_share`. Here the exchange has scaled them itself.
            weight = check_weight("worker_weight", extra_args["worker_weight"])
            updates, worker_share, _ = times_share(
                updates, weight, axis_name, if_all_zero=0
            )
        axis = WorkerAxis.bind(axis_name)
        state = state._replace(inner=new)
        squares, _ = mean_squares(state, updates, mean, params, worker_share, axis)
        return mean, with_ratios(state, squares)

    return with_promptness(for_any_axes(init_fn, update_fn), is_prompt(exchange))


def mean_squares(
    state: AgreementState,
    updates: PyTree,
    mean: PyTree,
    params: PyTree,
    worker_share: jax.Array | None,
    axis: WorkerAxis,
    others: PyTree = (),
) -> tuple[jax.Array, PyTree]:
    """Returns the squared norms of the exchange that has led to the state's `inner`.

    Those of parts of the model add up. It also returns the mean of a few `others`
    numbers, which share the message.
    """
    dtype = state.agreement.dtype
    residuals = _residuals(state.inner, params, mean)
    scaled = partial(for_squared_norm, "The agreement of dj.measure_agreement")
    trees = scaled(updates), list(map(scaled, residuals)), scaled(mean)
    axes = axis.model_axes(updates)
    norms = jnp.stack([_squared_norm(x, dtype) for x in counted_once(trees, axes)])
    norms = model_sum(sum_over_parts(norms), axes)
    terms = norms[:2]
    if worker_share is not None:
        # The change arrives multiplied by the share, so its squared norm has this
        # factor twice. A weighted mean of the squared norms needs it once.
        share = worker_share.astype(dtype)
        change = norms[:1] / jnp.where(share > 0, share, 1)
        # The residual holds the shares of earlier exchanges, which no division can
        # remove. So it is compared with the change as the exchange gets it.
        terms = jnp.concatenate([change, weighted(terms, share)])
    terms, others = mapped_packed(axis.mean_of_few, (terms, others), axis, math.inf)
    return jnp.stack([norms[2], terms[0], terms[-1], terms[-2]]), others


def with_ratios(state: AgreementState, squares: jax.Array) -> AgreementState:
    """Returns the state with the two numbers that follow from `mean_squares`."""
    mean, change, residual, scaled_change = squares
    return state._replace(
        agreement=_ratio(mean, change),
        residual=safe_sqrt(_ratio(residual, scaled_change)),
    )


def _ratio(numerator: jax.Array, denominator: jax.Array) -> jax.Array:
    """Returns the quotient, or 0 if the denominator is 0."""
    return numerator / jnp.where(denominator == 0, jnp.inf, denominator)


def _residuals(state: optax.OptState, params: PyTree, updates: PyTree) -> list[PyTree]:
    """Returns what a worker has not sent, after an exchange has returned `updates`."""

    def implied(found, detach):
        # The state leaves out a residual that follows from the new parameters.
        new_params = _part_like(found.shared, optax.apply_updates(params, updates))
        if new_params is None:
            raise ValueError(
                "dj.measure_agreement cannot find the residual of an exchange that "
                "gets reshaped parameters, as in optax.flatten: put it directly around "
                "dj.error_feedback or dj.error_reset."
            )
        shared = starting_copy(found.shared, new_params, found.count)
        return implied_residual(shared, new_params, detach)

    residuals = [found.residual for found in states_in(state, ResidualState)]
    for found in states_in(state, DetachedState):
        is_stored = bool(jax.tree.leaves(found.residual))
        residuals.append(found.residual if is_stored else implied(found, found.detach))
    for found in states_in(state, ErrorResetState):
        is_stored = bool(jax.tree.leaves(found.error))
        residuals.append(found.error if is_stored else implied(found, 1.0))
    return residuals


def _part_like(shared: optax.Params, params: optax.Params) -> optax.Params | None:
    """Returns `params` with the masks of `shared`, or None if the shapes differ."""
    received = received_params(shared, params)
    if received is None:
        return None
    part, _ = received
    leaves = zip(jax.tree.leaves(shared), jax.tree.leaves(part), strict=True)
    return part if all(x.shape == y.shape for x, y in leaves) else None


def _squared_norm(tree: PyTree, dtype: jnp.dtype) -> jax.Array:
    """Returns the sum of the squared magnitudes of all entries."""
    leaves = jax.tree.leaves(tree)
    stack, _ = stacked(leaves)
    # XLA on CPU has a product ready, and would compile several kernels for each sum.
    dot = partial(jnp.tensordot, precision="highest")
    sums = [
        dot(x.conj(), x, x.ndim).real.astype(dtype) for x in map(wide, stack(leaves))
    ]
    return sum(sums, jnp.zeros([], dtype))


def diagnostics(opt_state: optax.OptState) -> dict[str, jax.Array]:
    r"""Returns the similarity of workers' changes, and how much compression holds back.

    It sends nothing, so you can call it inside or outside a step. :doc:`/slow_networks`
    says how to read the numbers, and :doc:`/reference/send_less` has the formulas and
    special cases.

    Args:
      opt_state: State of `dj.send_less` or `dj.stream_changes`, or another optimizer
        state that contains exactly one `AgreementState`, the state of
        `dj.measure_agreement`. For an `nnx.Optimizer`, pass its attribute `opt_state`.

    Returns:
      A dict of two numbers about the last exchange, which are 0 before the first one.
      "agreement" is about :math:`1/n` if the changes of :math:`n` workers are
      independent noise, and about 1 if they are equal. "residual" is the norm of what a
      worker has not sent yet, divided by the norm of its change. With streaming, both
      are moving averages.

    Raises:
      ValueError: If `opt_state` contains no `AgreementState`, or more than one.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> tx = dj.send_less(0.1, ratio=30, num_steps=1000)
      >>> sorted(dj.diagnostics(tx.init(jnp.zeros(3))))
      ['agreement', 'residual']
    """
    found = states_in(values(opt_state), AgreementState)
    if not found:
        raise ValueError(
            "opt_state must be the state of dj.send_less, or of an exchange in "
            f"dj.measure_agreement, got a {type(opt_state).__name__} without one: pass "
            "the optimizer's state, such as optimizer.opt_state."
        )
    if len(found) > 1:
        raise ValueError(
            f"opt_state must hold one measured exchange, got {len(found)}, as with "
            "fragments or optax.partition: pass the part of the state that holds one."
        )
    return {"agreement": found[0].agreement, "residual": found[0].residual}
