"""Continues the state of `dj.send_less` after a resume with another period.

The state does not hold its period, but it counts steps and exchanges. They fit each
other unless the run has been resumed with another ratio, or with another number of
workers, for which the steps may be counted anew.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from decentral_jax._collectives.axis import AxisName
from decentral_jax._collectives.explicit import for_any_axes
from decentral_jax._core import numbers
from decentral_jax._core.numbers import fitted
from decentral_jax.transforms._base._checked import states_in
from decentral_jax.transforms._local_steps._averaging import (
    ExchangeState,
    average_parameters,
)
from decentral_jax.transforms._outer_steps._adaptive_momentum import (
    AdaptiveMomentumState,
)


class Counters(NamedTuple):
    """What the counters of a state mean for the present period; all are scalars."""

    steps: jax.Array  # of the whole run, so far
    exchanges: jax.Array  # that the run would have had with the present period
    last_period: jax.Array  # with which the last exchange took place
    has_changed: jax.Array  # whether that was another period


def read_counters(state: ExchangeState, period: int) -> Counters:
    """Interprets the counts of steps and exchanges before a step."""
    (momentum,) = states_in(state, AdaptiveMomentumState)
    steps = jnp.asarray(state.count)
    exchanges = jnp.asarray(momentum.count)
    # The host repeats this arithmetic in every step, and `lax.div` is one operation.
    expected = lax.div(steps, jnp.asarray(period, steps.dtype))
    # Near the end of int32, the count of steps jumps back, and says nothing any more.
    is_in_range = exchanges < numbers.LARGEST_COUNT // period // 2
    differs = is_in_range & (exchanges != expected)
    # The longest period that gives so many exchanges. Since the last of them, less than
    # one such period has passed before the resume, and less than a new one after it.
    # Without a difference it is 0, so that `dj.communication_costs` sees steps repeat.
    longest = lax.div(steps * differs.astype(steps.dtype), jnp.maximum(exchanges, 1))
    fits = (longest > 0) & (steps - exchanges * longest < longest + period)
    has_changed = differs & (fits | (exchanges < expected))
    # Otherwise, further exchanges are those of earlier workers, whose steps are added.
    # A count of 0 stays, because it marks the first step of the new workers.
    adds_steps = (differs ^ has_changed) & (steps > 0)
    return Counters(
        steps + jnp.where(adds_steps, (exchanges - expected) * period, 0),
        jnp.where(has_changed, expected, exchanges),
        jnp.where(has_changed, longest, period),
        has_changed,
    )


def average_with_any_period(
    momentum: optax.GradientTransformationExtraArgs, period: int, axis_name: AxisName
) -> optax.GradientTransformationExtraArgs:
    """Constructs `average_parameters` around an `adaptive_momentum`.

    The first exchange after a change of the period converts the state of the momentum,
    which is a step per exchange, and so proportional to the period.
    """

    def averaging(exchange):
        return average_parameters(period=period, exchange=exchange, axis_name=axis_name)

    def update_fn(updates, state, params=None, **extra_args):
        counters = read_counters(state, period)

        def convert_and_exchange(changes, old, common, **extra_args):
            ratio = period / counters.last_period.astype(float)
            factor = jnp.where(counters.has_changed, ratio, 1)
            scaled = jax.tree.map(lambda m: fitted(factor, m) * m, old.momentum)
            converted = old._replace(count=counters.exchanges, momentum=scaled)
            return momentum.update(changes, converted, common, **extra_args)

        update = averaging(momentum._replace(update=convert_and_exchange)).update
        state = state._replace(count=counters.steps)
        return update(updates, state, params, **extra_args)

    return for_any_axes(averaging(momentum).init, update_fn)


class SummedStepsState(NamedTuple):
    """State of `with_summed_steps`."""

    steps: jax.Array  # shape=(), dtype=int32: since the correction's last exchange
    inner: optax.OptState


def with_summed_steps(
    correction: Callable[[int | jax.Array], optax.GradientTransformationExtraArgs],
    period: int,
) -> optax.GradientTransformationExtraArgs:
    """Tells a `drift_correction` how many gradients it has summed, with any period."""

    def init_fn(params):
        return SummedStepsState(jnp.zeros([], jnp.int32), correction(1).init(params))

    def update_fn(updates, state, params=None, **extra_args):
        steps = state.steps + 1
        update = correction(steps).update
        updates, inner = update(updates, state.inner, params, **extra_args)
        has_exchanged = inner.count % period == 0  # pyright: ignore
        return updates, SummedStepsState(jnp.where(has_exchanged, 0, steps), inner)

    return for_any_axes(init_fn, update_fn)
