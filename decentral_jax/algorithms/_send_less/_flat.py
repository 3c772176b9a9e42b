"""`dj.send_less` with `outer="flat"`: chooses the period of `flat_exchange`."""

import jax
import numpy as np
import optax

from decentral_jax import transforms
from decentral_jax._core.checks import check_trees, require_params
from decentral_jax._exchange.axis import AxisName
from decentral_jax._rules.turns import entry_bits
from decentral_jax.algorithms._send_less._period import period_for
from decentral_jax.transforms._flat_exchange import exchanged_bytes
from decentral_jax.transforms._local_optimizer import Optimizer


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
        return algorithm(params).update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
