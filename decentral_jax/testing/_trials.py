"""Tries an optimizer on made-up data, when the user asks for that."""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._collectives.axis import AxisName
from decentral_jax._core import checks
from decentral_jax._core.numbers import PyTree
from decentral_jax._core.undone_moves import undoes
from decentral_jax.transforms._base._checked import check_exchange
from decentral_jax.transforms._base._noise import with_noise

# A schedule-free optimizer undoes moves only in its first steps.
STEPS_BEFORE_MOVE = 16
MOVE = 1000.0  # far longer than a step

EXCHANGES = 48  # in one measurement
WORKERS = 4
LONGEST_AXIS = 128  # of the made-up changes

# Up to this gain of an outer optimizer, less momentum is no remedy. DiLoCo's has 7.
HARMLESS_GAIN = 3.0
# Of gain times delay. A small classifier trained well up to 3, and diverged from 6.5.
DIVERGENCE_LIMIT = 5.0


def check_optimizer(
    optimizer: optax.GradientTransformation,
    params: optax.Params,
    *,
    exchange: optax.GradientTransformation | None = None,
    axis_name: AxisName = "workers",
) -> None:
    """Tries on made-up gradients whether an optimizer works with exchanges.

    Without `exchange`, it tries the optimizer of a worker or a site. It takes some
    steps, moves the parameters as an exchange does, and checks that the next step keeps
    that move. With master weights, it does not.

    With `exchange`, it tries the `outer` optimizer of `dj.diloco`. Error feedback sends
    a part of each change late, and momentum keeps moving the model until that part
    arrives. The check measures both, on one small array like the largest of `params`;
    see :doc:`/reference/compression`.

    The optimizer really runs, so its callbacks fire, and its errors pass through.

    Args:
      optimizer: An optax optimizer whose `update` needs no extra arguments.
      params: One worker's parameters, or a smaller model that the optimizer accepts.
      exchange: The argument of `dj.diloco` with this name.
      axis_name: Name of the worker axis in `exchange`.

    Raises:
      AssertionError: If training is likely to fail. The message names a remedy.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, optax
      >>> params = jnp.ones((32, 64))
      >>> dj.testing.check_optimizer(optax.sgd(0.1, momentum=0.9), params)
      >>> exchange = dj.error_feedback(dj.compression.random_block(4))
      >>> dj.testing.check_optimizer(optax.sgd(1.0), params, exchange=exchange)
    """
    optimizer = checks.as_transformation("optimizer", optimizer)
    checks.check_arrays("params", params)
    checks.check_axis_name(axis_name)
    shapes = [jnp.shape(x) for x in jax.tree.leaves(params)]
    if not shapes:
        raise ValueError("params must hold at least one array: pass the trained ones.")
    if exchange is None:
        with with_noise(axis_name, WORKERS):
            undone = undone_leaves(optimizer, params)
        if undone:
            raise AssertionError(
                f"the optimizer's steps return to its own copy of {undone[0]}, and so "
                "undo every exchange: pass dj.follow_exchanges(optimizer)."
            )
        return
    check_exchange(exchange)
    with with_noise(axis_name, 1):
        gain = gain_of(optimizer, axis_name)
    delay = delay_of(exchange, max(shapes, key=math.prod), axis_name)
    if gain > HARMLESS_GAIN and gain * delay > DIVERGENCE_LIMIT:
        raise AssertionError(
            f"training can diverge: the outer optimizer applies each change {gain:.1f} "
            "times in all, as momentum does, and exchange delivers a change "
            f"{delay:.1f} exchanges late on average. Keep the product of these numbers "
            f"below {DIVERGENCE_LIMIT:g}: pass outer=optax.sgd(1.0), or compress less, "
            "as with dj.compression.quantize(4)."
        )


def undone_leaves(optimizer: optax.GradientTransformation, params: PyTree) -> list[str]:
    """Trains a model, moves it, and names the leaves that the next step takes back."""

    @jax.jit
    def step(params: PyTree, state: optax.OptState) -> tuple[PyTree, optax.OptState]:
        updates, state = optimizer.update(optax.tree.ones_like(params), state, params)
        return optax.apply_updates(params, updates), state

    def is_undone(*stages: jax.Array) -> bool:
        return bool(undoes(*(np.ravel(x).astype(np.complex64) for x in stages)))

    state = optimizer.init(params)
    for _ in range(STEPS_BEFORE_MOVE):
        params, state = step(params, state)
    moved = jax.tree.map(lambda x: x + MOVE, params)
    after, _ = step(moved, state)
    verdicts = jax.tree.leaves_with_path(jax.tree.map(is_undone, params, moved, after))
    return [f"params{jax.tree_util.keystr(path)}" for path, x in verdicts if x]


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
