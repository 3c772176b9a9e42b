"""Warns if an outer step with much momentum gets the workers' changes too late.

Error feedback sends a part of each change in later exchanges. Until that part arrives,
the momentum keeps moving the common model in the old direction. If it moves too far,
each swing is larger than the last. Two measurements on made-up changes tell whether it
does: how many times the outer optimizer applies a change in all, and by how many
exchanges the change is late.
"""

import concurrent.futures
import logging
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.checks import warn_once
from decentral_jax._core.numbers import is_placeholder
from decentral_jax._exchange.axis import AxisName

logger = logging.getLogger(__name__)

EXCHANGES = 48  # in one measurement
WORKERS = 4
LONGEST_AXIS = 128  # of the made-up changes
# Up to this gain, less momentum is no remedy. The default outer step has 7.
HARMLESS_GAIN = 3.0
# Of gain times delay. A small classifier trained well up to 3, and diverged from 6.5.
LIMIT = 5.0

TOO_LATE = (
    "training can diverge: the outer optimizer applies each change {gain:.1f} "
    "times in all, as momentum does, and exchange delivers a change {delay:.1f} "
    "exchanges late on average. Keep the product of these numbers below {limit:g}: "
    "pass outer=optax.sgd(1.0), or compress less, as with dj.compression.quantize(4)."
)


def with_check_of_delay(
    averaging: optax.GradientTransformationExtraArgs,
    outer: optax.GradientTransformation,
    exchange: optax.GradientTransformation,
    axis_name: AxisName,
) -> optax.GradientTransformationExtraArgs:
    """Makes the first `init` of an averaging check its `outer` and its `exchange`."""
    is_checked = False

    def init_fn(params):
        nonlocal is_checked
        state = averaging.init(params)
        shapes = [] if is_placeholder(params) else jax.tree.leaves(params)
        if shapes and not is_checked:
            is_checked = True
            shape = max(map(jnp.shape, shapes), key=math.prod)
            # Another thread is outside the caller's traces, axes, and mesh.
            with concurrent.futures.ThreadPoolExecutor(1) as pool:
                pool.submit(_check, outer, exchange, shape, axis_name).result()
        return state

    return optax.GradientTransformationExtraArgs(init_fn, averaging.update)


def _check(
    outer: optax.GradientTransformation,
    exchange: optax.GradientTransformation,
    shape: tuple[int, ...],
    axis_name: AxisName,
) -> None:
    try:
        gain = gain_of(outer, axis_name)
        delay = delay_of(exchange, shape, axis_name) if gain > HARMLESS_GAIN else 0.0
    except Exception as error:  # as from a mask, which needs the model's own tree
        logger.info("cannot tell whether outer suits exchange: %r", error)
        return
    if gain * delay > LIMIT:
        warn_once(TOO_LATE.format(gain=gain, delay=delay, limit=LIMIT))


def gain_of(outer: optax.GradientTransformation, axis_name: AxisName) -> float:
    """Returns how many times an outer optimizer applies one change in all."""
    return float(-_response(outer, (), axis_name).sum())


def delay_of(
    exchange: optax.GradientTransformation, shape: tuple[int, ...], axis_name: AxisName
) -> float:
    """Returns by how many exchanges a change is late; what is lost is not late."""
    shape = tuple(min(size, LONGEST_AXIS) for size in shape[-2:])
    return float(np.arange(EXCHANGES) @ _response(exchange, shape, axis_name))


def _response(
    tx: optax.GradientTransformation, shape: tuple[int, ...], axis_name: AxisName
) -> np.ndarray:
    """Returns the share of one mean change in each result, if only zeros follow it."""
    names = axis_name if isinstance(axis_name, tuple) else (axis_name,)
    sizes = (WORKERS,) + (1,) * (len(names) - 1)
    changes = np.random.default_rng(0).standard_normal(sizes + shape, np.float32)
    mean = changes.reshape(WORKERS, *shape).mean(0)

    def worker(change: jax.Array) -> jax.Array:
        params = jnp.zeros_like(change)

        def step(carry: Any, _: None) -> tuple[Any, jax.Array]:
            given, state = carry
            result, state = tx.update(given, state, params)
            return (jnp.zeros_like(change), state), jnp.sum(mean * result)

        return jax.lax.scan(step, (change, tx.init(params)), length=EXCHANGES)[1]

    for name in reversed(names):
        worker = jax.vmap(worker, axis_name=name)
    products = np.asarray(jax.jit(worker)(changes)).reshape(WORKERS, EXCHANGES)
    return products.mean(0) / np.sum(mean**2)
