"""`dj.send_less` with `outer="flat"`: chooses the period and the fragments."""

import math

import jax
import numpy as np
import optax

from decentral_jax import transforms
from decentral_jax._collectives.axis import AxisName
from decentral_jax._core.checks import check_period
from decentral_jax._rules.tile_fragments import Panels
from decentral_jax._rules.turns import shortest_turns
from decentral_jax.algorithms._send_less._period import (
    all_reduce_bytes,
    period_for,
    too_short,
)
from decentral_jax.transforms._base._local_optimizer import Optimizer
from decentral_jax.transforms._outer_steps._flat_exchange import exchanged_bytes
from decentral_jax.transforms._outer_steps._flat_streaming import stream_flat_changes

# Each fragment adds to the time that a step takes to compile.
MOST_FRAGMENTS = 100
# So many more bytes than the ratio allows do not lengthen the period by a whole step.
TOLERANCE = 1.02


def flat_averaging(
    params: optax.Params,
    ratio: float,
    share: float,
    num_steps: int | None,
    streaming: bool,
    axis_name: AxisName,
) -> tuple[int, Optimizer]:
    """Returns the period, and the transformation that follows the optimizer.

    That may send a `share` of the bytes that `ratio` allows.
    """
    exchange = _in_fragments if streaming else _as_a_whole
    return exchange(params, ratio, share, num_steps, axis_name)


def _as_a_whole(
    params: optax.Params,
    ratio: float,
    share: float,
    num_steps: int | None,
    axis_name: AxisName,
) -> tuple[int, Optimizer]:
    whole = all_reduce_bytes(params)
    saving = whole / exchanged_bytes(params) if whole else 1.0
    period = period_for(ratio, share * saving, num_steps)
    exchange = transforms.flat_exchange(
        period=period, num_steps=num_steps, axis_name=axis_name
    )
    return period, transforms.average_parameters(
        period=period, exchange=exchange, axis_name=axis_name
    )


def _in_fragments(
    params: optax.Params,
    ratio: float,
    share: float,
    num_steps: int | None,
    axis_name: AxisName,
) -> tuple[int, Optimizer]:
    def turns_for(ratio: float) -> tuple[int, int] | None:
        return flat_turns(params, ratio / share, num_steps)

    turns = turns_for(ratio)
    if turns is None:
        raise too_short(ratio, num_steps, turns_for)
    period, fragments = turns
    return period, stream_flat_changes(
        period=period, fragments=fragments, num_steps=num_steps, axis_name=axis_name
    )


def flat_turns(
    params: optax.Params, ratio: float, num_steps: int | None = None
) -> tuple[int, int] | None:
    """Returns the period and the number of fragments; None if the run is too short."""
    panels = Panels([*map(np.shape, jax.tree.leaves(params))])
    budget = TOLERANCE * all_reduce_bytes(params) / ratio
    shortest = math.ceil(panels.nbytes(1) / budget) if budget else 1
    if shortest >= (num_steps or math.inf):
        return None
    period, fragments = shortest_turns(
        lambda count: panels.nbytes(min(count, MOST_FRAGMENTS)),
        budget,
        check_period(shortest),
    )
    return (period, fragments) if period < (num_steps or math.inf) else None
