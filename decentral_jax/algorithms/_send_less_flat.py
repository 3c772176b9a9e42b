"""`dj.send_less` with `outer="flat"`: chooses the period of `flat_exchange`."""

import jax
import numpy as np
import optax

from decentral_jax import transforms
from decentral_jax._core.checks import check_trees, require_params, warn_once
from decentral_jax._exchange.axis import AxisName, WorkerAxis
from decentral_jax.algorithms._send_less_period import period_for
from decentral_jax.transforms._flat_exchange import exchanged_bytes
from decentral_jax.transforms._local_optimizer import Optimizer
from decentral_jax.transforms._turns import entry_bits


def with_flat_rule(
    local: Optimizer, ratio: float, num_steps: int | None, axis_name: AxisName
) -> Optimizer:
    """Constructs the algorithm from checked arguments."""

    def algorithm(params: optax.Params | None) -> Optimizer:
        params = require_params(params, "send_less")
        check_trees("params", params)
        whole = sum(entry_bits(x) * np.size(x) for x in jax.tree.leaves(params)) / 8
        # An all-reduce sends all entries twice: to be summed, and as their sum.
        saving = 2 * whole / exchanged_bytes(params) if whole else 1.0
        period = period_for(ratio, saving, num_steps)
        exchange = transforms.flat_exchange(
            period=period, num_steps=num_steps, axis_name=axis_name
        )
        averaging = transforms.average_parameters(
            period=period, exchange=exchange, axis_name=axis_name
        )
        return optax.chain(local, averaging)

    def init_fn(params):
        return algorithm(params).init(params)

    def update_fn(updates, state, params=None, **extra_args):
        params = require_params(params, "send_less")
        result = algorithm(params).update(updates, state, params, **extra_args)
        _warn_of_padding(params, WorkerAxis.bind(axis_name).size)
        return result

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def is_mostly_padding(params: optax.Params, num_workers: int) -> bool:
    """Returns whether a model has too few tiles to fill half of the messages."""
    return exchanged_bytes(params, num_workers) > 2 * exchanged_bytes(params)


def _warn_of_padding(params: optax.Params, num_workers: int) -> None:
    if is_mostly_padding(params, num_workers):
        factor = exchanged_bytes(params, num_workers) / exchanged_bytes(params)
        warn_once(
            f'dj.send_less with outer="flat" sends up to {factor:.1f} times as many '
            f"bytes as its ratio allows, because this model is too small to be divided "
            f'evenly among {num_workers} workers: leave out outer="flat".'
        )
