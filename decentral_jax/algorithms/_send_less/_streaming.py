"""`dj.send_less` with `streaming=True`: chooses the arguments of `stream_changes`."""

import functools
import math
from collections.abc import Callable

import jax
import optax

from decentral_jax import transforms
from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._rules.adaptive_rule import clip_agreement
from decentral_jax._rules.block_rule import Rule
from decentral_jax._rules.turns import fitting_turns
from decentral_jax.algorithms._send_less._period import all_reduce_bytes, too_short
from decentral_jax.algorithms._send_less._shortened_steps import ShortenedSteps
from decentral_jax.transforms._base._batch_weights import weighing_chain
from decentral_jax.transforms._base._guards import guarded
from decentral_jax.transforms._base._local_optimizer import Optimizer
from decentral_jax.transforms._outer_steps._changed_period import with_summed_steps


def streamed(
    local: Optimizer,
    correction: Callable[[int, int | jax.Array], Optimizer] | None,
    least_period: Callable[[optax.Params | None, float], int],
    *,
    ratio: float,
    num_steps: int | None,
    axis_name: AxisName,
) -> Optimizer:
    """Constructs the algorithm from checked arguments.

    Args:
      local: Each worker's optimizer.
      correction: From the period and the number of summed gradients to the correction
        for different data; None for similar data.
      least_period: From the parameters, which it checks, and a ratio to the period
        without streaming.
      ratio: As in `dj.send_less`.
      num_steps: As in `dj.send_less`.
      axis_name: Name of the worker axis.
    """
    shortened = ShortenedSteps(local)

    def chain(exchange: Optimizer, period: int, scale: float | jax.Array) -> Optimizer:
        """Constructs the chain for one step; all arguments give the same state."""

        def exchange_shortened(updates, state, params, **extra_args):
            is_linear = shortened.linear_leaves(params)
            if any(is_linear):
                extra_args["_shortening"] = scale, is_linear
            return exchange.update(updates, state, params, **extra_args)

        parts = shortened.by(scale), exchange._replace(update=exchange_shortened)
        if correction is None:
            return weighing_chain(*parts)
        first = with_summed_steps(functools.partial(correction, period), period)
        return guarded(optax.chain(first, *parts), axis_name)

    def turns_for(
        params: optax.Params | None, num_workers: int, ratio: float
    ) -> tuple[int, int] | None:
        """Returns the period and the fragments; None if the run is too short."""
        shortest = least_period(params, ratio)
        if num_steps is not None and shortest >= num_steps:
            return None
        leaves = jax.tree.leaves(params)
        budget = all_reduce_bytes(leaves) / ratio / (1 if correction is None else 2)
        period, fragments = fitting_turns(leaves, num_workers, budget, shortest)
        return (period, fragments) if period < (num_steps or math.inf) else None

    def init_fn(params):
        period = least_period(params, ratio)
        exchange = transforms.stream_changes(period=1, fragments=1, axis_name=axis_name)
        return chain(exchange, period, 1.0).init(params)

    def update_fn(updates, state, params=None, **extra_args):
        least_period(params, ratio)  # reports missing parameters before a missing axis
        num_workers = WorkerAxis.bind(axis_name).size
        turns = turns_for(params, num_workers, ratio)
        if turns is None:
            fitting = functools.partial(turns_for, params, num_workers)
            raise too_short(ratio, num_steps, fitting)
        period, fragments = turns
        exchange = transforms.stream_changes(
            period=period, fragments=fragments, num_steps=num_steps, axis_name=axis_name
        )
        # The outer step makes up for shorter steps, but only up to its largest gain.
        agreement = transforms.diagnostics(state[-1])["agreement"]
        scale = clip_agreement(agreement, min(num_workers, Rule().largest_gain))
        update = chain(exchange, period, scale).update
        return update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
