"""An algorithm that chooses its own settings to reach a given saving in bytes."""

import functools
import math
import statistics
from typing import Literal, get_args

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax import compression, transforms
from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._core.checks import (
    check_axis_name,
    check_bool,
    check_choice,
    check_int,
    check_interval,
    check_static,
    check_trees,
    require_params,
)
from decentral_jax._rules.adaptive_rule import clip_agreement
from decentral_jax._rules.turns import entry_bits
from decentral_jax.algorithms._send_less._flat import with_flat_rule
from decentral_jax.algorithms._send_less._period import built_from_params, period_for
from decentral_jax.algorithms._send_less._shortened_steps import ShortenedSteps
from decentral_jax.algorithms._send_less._streaming import streamed
from decentral_jax.transforms._base._batch_weights import weighing_chain
from decentral_jax.transforms._base._guards import guarded
from decentral_jax.transforms._base._local_optimizer import (
    Optimizer,
    OptimizerLike,
    local_optimizer,
)
from decentral_jax.transforms._outer_steps._changed_period import (
    average_with_any_period,
    read_counters,
    with_summed_steps,
)

__all__ = ["send_less"]

Outer = Literal["adaptive", "flat", "mean"]

CODEC = compression.block_quantize(2)
# The outer momentum remembers this many steps, but at least this many exchanges.
HORIZON_STEPS = 120
HORIZON_EXCHANGES = 10
# The longest period for which the correction of different data has its full strength.
FULL_CORRECTION = 4


def send_less(
    optimizer: OptimizerLike,
    *,
    ratio: float,
    num_steps: int | None,
    different_data: bool = False,
    streaming: bool = False,
    outer: Outer = "adaptive",
    axis_name: AxisName = "workers",
) -> Optimizer:
    r"""Sends about `ratio` times fewer bytes than ordinary data-parallel training.

    The workers take local steps, compress the resulting changes of their models to two
    bits per parameter, and apply the mean change with momentum.

    For a short run, pass `outer="mean"`, and keep the settings of your all-reduce, with
    `dj.worker_adamw` in place of `optax.adamw`.

    For a long run of up to eight workers with similar data, tune the optimizer on one
    machine. For n workers, multiply its learning rate by the square root of n, and
    divide its weight decay by n. If a round trip takes at most half a step, pass
    `outer="flat"` and `streaming=True`. For a short fine-tuning, pass neither, and keep
    your optimizer. :doc:`/slow_networks` has the table for all runs, and the ratio.

    Every :math:`H = \lceil \text{ratio} / 15.06 \rceil` steps, the workers compute
    their mean change :math:`\bar d`, and update their common model :math:`z`:

    .. math::
       m \leftarrow \beta m + (1 - \beta) \Bigl(\frac1\rho - 1\Bigr) \bar d_\perp,
       \qquad z \leftarrow z - \bar d - \phi \, m.

    :math:`\rho` is the agreement of their changes, :math:`\bar d_\perp` is the part of
    :math:`\bar d` that is orthogonal to :math:`z`, and :math:`\phi` fades the momentum
    out. :doc:`/reference/send_less` has the whole rule, its reasons, and its
    restrictions.

    Warning:
      Exempt embedding tables with unused rows from weight decay, or the momentum
      rescales these rows. Clip gradients before this algorithm in an `optax.chain`,
      because `optimizer` receives them multiplied by :math:`\rho`.

    Args:
      optimizer: The optax optimizer that each worker runs. For plain SGD, you can pass
        just a learning rate or a schedule.
      ratio: How many times fewer bytes to send than `dj.all_reduce_sgd`; at least 1.
        Rounding the period up can raise the saving, and padding lowers it for a tiny
        model. Parameters in half precision are exchanged about half as often.
      num_steps: Number of calls of `update` in the whole run, at whose end the momentum
        fades out. For a run of unknown length, pass None, and the momentum stays on.
      different_data: Whether the workers hold different kinds of data, such as
        different classes, languages, or sources. The option corrects their drift, and
        about doubles the period. With a `ratio` above 30, it can also raise the loss.
      streaming: Whether to send one fragment of the model in each step, which
        takes two round trips. With `outer="flat"`, `Workers.spmd` computes the gradient
        meanwhile. Otherwise, the exchange is `dj.stream_changes`, for which CPUs wait.
      outer: The outer step. "adaptive" is the one above. "mean" is
        :math:`z \leftarrow z - \bar d`, and does not work with `streaming`. "flat" is
        `dj.flat_exchange`. The warning above applies only to "adaptive".
      axis_name: Name of the JAX axis that runs over the workers, as in `jax.vmap`.

    Returns:
      An optax optimizer. Its state adds three copies of the parameters in at least
      float32, or two with the flat rule or the mean, and two more with
      `different_data`. Evaluate with `dj.eval_params`, and monitor with
      `dj.diagnostics`. Its `update` accepts each batch's size as `worker_weight`,
      unless `different_data` is True. It does not accept `active`.

    Raises:
      TypeError, ValueError: If an argument is invalid. The algorithm's `init` raises a
        ValueError if `optimizer` cannot work with averaging, as Prodigy cannot, or if
        `num_steps` is less than the period. With `streaming=True`, `num_steps` must
        exceed the period, which the first `update` checks at the latest.

    Example:
      >>> import decentral_jax as dj, optax
      >>> schedule = optax.warmup_cosine_decay_schedule(0.0, 3e-3, 500, 10_000)
      >>> tx = dj.send_less(optax.adamw(schedule), ratio=200, num_steps=10_000)
    """
    check_static("ratio", ratio, "a Python number")
    ratio = check_interval("ratio", ratio, 1.0, math.inf, closed="left")
    if num_steps is not None:
        num_steps = check_int("num_steps", num_steps, minimum=1)
    check_bool("different_data", different_data)
    check_axis_name(axis_name)
    local = local_optimizer(optimizer)
    check_bool("streaming", streaming)
    check_choice("outer", outer, get_args(Outer))
    if outer == "flat":
        if different_data:
            raise ValueError(
                'outer="flat" does not work with different_data: leave out one of '
                "these arguments."
            )
        return with_flat_rule(local, ratio, num_steps, streaming, axis_name)
    if outer == "mean":
        if streaming:
            raise ValueError(
                'outer="mean" does not work with streaming: leave out one of these '
                "arguments."
            )
        return _with_plain_mean(local, ratio, num_steps, different_data, axis_name)
    if streaming:
        corrected = functools.partial(_correction, axis_name=axis_name)
        return streamed(
            local,
            corrected if different_data else None,
            functools.partial(
                period_of_send_less, num_steps=None, different_data=different_data
            ),
            ratio=ratio,
            num_steps=num_steps,
            axis_name=axis_name,
        )
    shortened = ShortenedSteps(local)
    feedback = transforms.error_feedback(_compressor(), axis_name=axis_name)

    def algorithm(
        period: int, scale: float | jax.Array, summed_steps: int | jax.Array
    ) -> Optimizer:
        """Constructs the chain for one step."""
        momentum = transforms.adaptive_momentum(
            feedback,
            momentum=_outer_momentum(period),
            num_exchanges=None if num_steps is None else num_steps // period,
            axis_name=axis_name,
        )
        averaging = average_with_any_period(momentum, period, axis_name)
        # Stored states have an empty one in the place of the identity.
        parts = optax.identity(), shortened.by(scale), averaging
        if not different_data:
            return weighing_chain(*parts)
        correction = _correction(period, summed_steps, axis_name)
        return guarded(optax.chain(correction, *parts), axis_name)

    def init_fn(params):
        period = period_of_send_less(params, ratio, num_steps, different_data)
        return algorithm(period, 1.0, period).init(params)

    def update_fn(updates, state, params=None, **extra_args):
        period = period_of_send_less(params, ratio, num_steps, different_data)
        agreement = transforms.diagnostics(state[-1])["agreement"]
        scale = clip_agreement(agreement, WorkerAxis.bind(axis_name).size)
        # After a change of the period, the correction has summed the gradients of up to
        # both periods. If it comes out too small, the next one makes up for that.
        counters = read_counters(state[-1], period)
        summed_steps = period + jnp.where(counters.has_changed, counters.last_period, 0)
        update = algorithm(period, scale, summed_steps).update
        return update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _with_plain_mean(
    local: Optimizer,
    ratio: float,
    num_steps: int | None,
    different_data: bool,
    axis_name: AxisName,
) -> Optimizer:
    """Constructs the algorithm with `outer="mean"` from checked arguments."""
    feedback = transforms.error_feedback(_compressor(), axis_name=axis_name)
    measured = transforms.measure_agreement(feedback, axis_name=axis_name)

    def algorithm(params: optax.Params | None) -> Optimizer:
        period = period_of_send_less(params, ratio, num_steps, different_data)
        averaging = transforms.average_parameters(
            period=period, exchange=measured, axis_name=axis_name
        )
        if not different_data:
            return weighing_chain(local, averaging)
        correction = functools.partial(_correction, period, axis_name=axis_name)
        first = with_summed_steps(correction, period)
        return guarded(optax.chain(first, local, averaging), axis_name)

    return built_from_params(algorithm)


def _compressor() -> compression.Compressor:
    return compression.bidirectional(CODEC)


def _correction(
    period: int, summed_steps: int | jax.Array, axis_name: AxisName
) -> Optimizer:
    """Constructs the correction for different data."""
    strength = min(1.0, math.sqrt(FULL_CORRECTION / period))
    correction = transforms.drift_correction(
        _compressor(), period=period, strength=strength, axis_name=axis_name
    )
    correct = functools.partial(correction.update, _summed_steps=summed_steps)
    return correction._replace(update=correct)


def _outer_momentum(period: int) -> float:
    """Returns the momentum of the outer step for a period."""
    return 1 - min(period / HORIZON_STEPS, 1 / HORIZON_EXCHANGES)


def period_of_send_less(
    params: optax.Params | None,
    ratio: float,
    num_steps: int | None,
    different_data: bool,
) -> int:
    """Returns the shortest period that saves enough bytes."""
    check_trees("params", require_params(params, "send_less"))
    leaves = jax.tree.leaves(params)
    sizes = [np.size(x) for x in leaves]
    mean_bits = statistics.fmean(map(entry_bits, leaves), sizes) if any(sizes) else 32
    # Changes are widened before they are compressed, so magnitudes have 32 bits.
    sent_bits = CODEC.bits * (1 + 32 / CODEC.block)
    saving = mean_bits / sent_bits / (2 if different_data else 1)
    return period_for(ratio, saving, num_steps)
