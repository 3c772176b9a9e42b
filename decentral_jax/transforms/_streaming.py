"""Exchanges in which fragments of the model take turns, while the steps go on."""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import (
    check_axis_name,
    check_int,
    check_period,
    check_weight,
)
from decentral_jax._core.numbers import (
    advance,
    cast_like,
    starting_copy,
    wide_copy,
    wide_zeros,
    widest,
)
from decentral_jax._exchange.axis import AxisName, WorkerAxis
from decentral_jax._exchange.inner import sum_over_parts
from decentral_jax.transforms import _block_rule as rule
from decentral_jax.transforms._agreement import AgreementState
from decentral_jax.transforms._checked import checked
from decentral_jax.transforms._turns import Turns

__all__ = ["StreamingState", "stream_changes"]

Fragment = list[jax.Array]  # a result of `Turns.take`


class StreamingState(NamedTuple):
    """State of `stream_changes`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    # The next three are shaped like the parameters, in at least float32.
    common: optax.Params  # the common model, equal on all workers
    momentum: optax.Updates  # of the outer step, per step; equal on all workers
    residual: optax.Updates  # what compression has held back of this worker's changes
    # With a `delay` above 1, each fragment of the parameters as it was sent; else ().
    sent: optax.Params
    measured: AgreementState  # for `dj.diagnostics`: moving averages over a period

    schedules = ("count",)  # continues if the number of workers changes


def stream_changes(
    *,
    period: int,
    fragments: int,
    delay: int = 1,
    num_steps: int | None = None,
    axis_name: AxisName = "workers",
) -> optax.GradientTransformationExtraArgs:
    r"""Exchanges the workers' changes at two bits per entry, one fragment at a time.

    Chain it after any optimizer. `dj.send_less` with `streaming=True` does that, and
    chooses the arguments. Sites without a `period` follow the same rule.

    The rule treats each *block* alone: a row of an array, or an equal part of at most
    256 entries of a longer row. An array with rows of fewer than 16 entries counts as
    one row. Let :math:`z` be a block of the common model, and :math:`x_i` that of
    worker :math:`i` before the present step. Once per period of :math:`H` steps, each
    worker sends its change :math:`q_i`, and keeps the error :math:`e_i`:

    .. math::
       q_i = C(e_i + z - x_i), \qquad e_i \leftarrow e_i + z - x_i - q_i.

    :math:`C` is `dj.compression.block_quantize(2, keep_zeros=True)` with levels in
    bfloat16. One worker computes the block's mean change :math:`d` and its agreement
    :math:`\rho`, and sends both to the others:

    .. math::
       d = C(\bar q), \qquad
       \rho = \frac{\|\bar q\|^2}{\frac1n \sum_i \|q_i\|^2}
       \text{, clipped to } [1/n, 1].

    With the parts of :math:`d` that are orthogonal and parallel to :math:`z`, all
    workers then take the outer step

    .. math::
       m \leftarrow (1 - a) \, m + \frac aH (g - 1) \, d_\perp, \qquad
       z \leftarrow z - d_\perp - \delta \, d_\parallel - \phi H m.

    The gain is :math:`g = \min(1 / \rho, 5)`. If :math:`d_\parallel` shrinks the block,
    as weight decay does, :math:`\delta = \max(\rho, 1/3)`; else :math:`\delta = 1`.
    The rate of the momentum is :math:`a = \min(H / 160, 1/5)`. If :math:`r` steps of
    the run remain, its share is :math:`\phi = \min(1, a r / 2 H)`. After `delay` steps,
    each worker continues from :math:`z`, plus :math:`(1 + 1/n) / 2` of these steps.

    A block that only decays, such as an unused row of an embedding, has the agreement
    1, and moves as in an all-reduce. An entry that no worker changes keeps its value.
    With `worker_weight` in `update`, all means are weighted, and :math:`\rho` is at
    least the sum of the squared shares.

    Args:
      period: :math:`H`, the steps from one exchange of a block to its next one.
      fragments: Number of parts of the model that take turns; a divisor of `period`.
      delay: Steps from sending a fragment to adopting its result, at most
        `period // fragments`. The transfer can overlap only with the first of them, so
        a longer delay serves to simulate sites.
      num_steps: Number of steps of the whole run. With None, :math:`\phi = 1`.
      axis_name: Name of the worker axis.

    Example:
      >>> import decentral_jax as dj, optax
      >>> exchange = dj.stream_changes(period=24, fragments=24, num_steps=10_000)
      >>> tx = optax.chain(optax.adamw(1e-3), exchange)
    """
    period = check_period(period)
    fragments = check_int("fragments", fragments, minimum=1)
    delay = check_int("delay", delay, minimum=1)
    if num_steps is not None:
        num_steps = check_int("num_steps", num_steps, minimum=1)
    check_axis_name(axis_name)
    stride = _stride(period, fragments, delay)

    def init_fn(params):
        zero = functools.partial(jnp.zeros, [], widest(params))
        return StreamingState(
            count=jnp.zeros([], jnp.int32),
            common=jax.tree.map(wide_copy, params),
            momentum=jax.tree.map(wide_zeros, params),
            residual=jax.tree.map(wide_zeros, params),
            sent=jax.tree.map(jnp.copy, params) if delay > 1 else (),
            measured=AgreementState(zero(), zero(), ()),
        )

    # `dj.send_less` passes `_shortening`: one number per leaf, as in `outer_step`.
    def update_fn(
        updates, state, params, *, worker_weight=None, _shortening=None, **extra_args
    ):
        axis = WorkerAxis.bind(axis_name)
        if worker_weight is not None:
            worker_weight = check_weight("worker_weight", worker_weight)
        turns = Turns(jax.tree.leaves(params), fragments, axis.size)
        # A fragment is sent at the start of a stride, and arrives within it. Before the
        # first step, nothing has changed, so the first stride sends zeros.
        steps_done = axis.unvmap(state.count)
        turn = (steps_done // stride - 1) % fragments

        def take(tree):
            return turns.take(jax.tree.leaves(tree), turn)

        def put(tree, fragment):
            leaves, structure = jax.tree.flatten(tree)
            return structure.unflatten(turns.put(leaves, turn, fragment))

        def begin(updates, state):
            common = starting_copy(state.common, params, state.count, axis_name)
            return updates, state._replace(common=common)

        def send(updates, state):
            # The local steps have begun at the common model in the parameters' dtype.
            start = take(_rounded_like(state.common, params))
            changes = optax.tree.sub(start, take(params))
            means, agreements, residual, measured = _exchange(
                changes, take(state.residual), worker_weight, axis, widest(params)
            )
            measured = optax.incremental_update(measured, state.measured, 1 / fragments)
            remaining = math.inf
            if num_steps is not None:
                remaining = float(num_steps) - steps_done.astype(float)

            def step(*arrays, shortening):
                times = {"steps": period, "remaining": remaining}
                return rule.outer_step(
                    *arrays, rule.Rule(), **times, shortening=shortening
                )

            factors = [None] * len(means)
            if _shortening is not None:
                pairs = zip(_shortening, jax.tree.leaves(state.common), strict=True)
                whole = [jnp.full_like(leaf, factor) for factor, leaf in pairs]
                # Padding has the factor 0, and no change.
                factors = [jnp.where(x[:, :1] > 0, x[:, :1], 1) for x in take(whole)]
            fragment = take(state.common), take(state.momentum), means, agreements
            results = [
                step(*arrays, shortening=factor)
                for *arrays, factor in zip(*fragment, factors, strict=True)
            ]
            return updates, state._replace(
                common=put(state.common, [common for common, _ in results]),
                momentum=put(state.momentum, [momentum for _, momentum in results]),
                residual=put(state.residual, residual),
                sent=put(state.sent, take(params)) if delay > 1 else (),
                measured=measured,
            )

        def arrive(updates, state):
            own, progress = take(params), take(updates)
            if delay > 1:
                earlier = optax.tree.sub(own, take(state.sent))
                progress = optax.tree.add(progress, earlier)
            jump = optax.tree.sub(take(state.common), own)
            new = optax.tree.add_scale(jump, rule.kept_share(axis.size), progress)
            # The first stride has exchanged nothing, and keeps all its steps.
            new = optax.tree.where(steps_done >= stride, new, take(updates))
            return put(updates, new), state

        count = advance(state.count, period)
        given = optax.tree.cast_like(updates, params), state
        # Only the first step of a period asks whether it is the first of the run.
        given = axis.switch_in_turn(period, [(1, begin)], count, *given)
        actions = [(1, send), (delay, arrive)]
        updates, state = axis.switch_in_turn(stride, actions, count, *given)
        return updates, state._replace(count=count)

    return checked("stream_changes", init_fn, update_fn, like="common", weighted=True)


def _stride(period: int, fragments: int, delay: int) -> int:
    """Returns the steps from one fragment to the next, and checks the arguments."""
    if period % fragments:
        raise ValueError(
            f"fragments must divide period={period}, got {fragments}: pass, for "
            f"example, period={math.ceil(period / fragments) * fragments}."
        )
    if delay > period // fragments:
        raise ValueError(
            f"delay must be at most period // fragments = {period // fragments}, got "
            f"{delay}: the exchange of one fragment ends before the next one begins."
        )
    return period // fragments


def _rounded_like(tree: optax.Params, params: optax.Params) -> optax.Params:
    """Rounds as `cast_like` does, but elementwise, so that XLA rounds only a slice."""

    def rounded(x, like):
        info = jnp.finfo(jnp.result_type(like))
        if info.dtype == jnp.float16:  # whose subnormal numbers count
            return cast_like(x, like)
        return jax.lax.reduce_precision(x, info.nexp, info.nmant)

    return jax.tree.map(rounded, tree, params)


def _exchange(
    changes: Fragment,
    residuals: Fragment,
    weight: jax.Array | None,
    axis: WorkerAxis,
    dtype: jnp.dtype,
) -> tuple[Fragment, Fragment, Fragment, AgreementState]:
    """Returns the mean change, its agreement, the next residual, and the diagnostics.

    Worker `k` merges part `k` of each array, and sends the result to all workers.
    """
    n = axis.size
    pending = [x.reshape(n, -1, x.shape[1]) for x in optax.tree.add(residuals, changes)]

    def decoded(messages: list[rule.Message]) -> Fragment:
        """Returns the blocks of `n` messages per array, `[n, blocks, length]`."""
        pairs = zip(messages, pending, strict=True)
        return [jax.vmap(rule.decode)(message, like) for message, like in pairs]

    def joined(parts: Fragment) -> Fragment:
        return [x.reshape(-1, x.shape[2]) for x in parts]

    messages = [jax.vmap(rule.encode)(x) for x in pending]
    left = joined(optax.tree.sub(pending, decoded(messages)))
    weights = None if weight is None else jnp.full(n, weight, dtype)
    messages, weights = axis.all_to_all((messages, weights))
    shares = jnp.full(n, 1 / n, dtype)
    if weights is not None:
        shares = jnp.where(weights.any(), weights / weights.sum(), shares)
        # A change without weight is lost, and may be NaN.
        left = optax.tree.where((weight > 0) | ~weights.any(), left, residuals)

    merged = [_merged(x, shares.astype(x.dtype)) for x in decoded(messages)]
    norms = jnp.stack([_total(map(jnp.square, x), dtype) for x in (left, changes)])
    merged, norms = axis.gather((merged, norms))
    means = joined(decoded([message for message, _ in merged]))
    agreements = joined([agreement for _, agreement in merged])
    agreements = optax.tree.cast_like(agreements, means)
    norms = jnp.where(shares[:, None] > 0, shares[:, None] * norms, 0).sum(0)
    return means, agreements, left, _diagnostics(means, agreements, norms)


def _merged(changes: jax.Array, shares: jax.Array) -> tuple[rule.Message, jax.Array]:
    """Returns the encoded mean of changes `[n, blocks, length]`, and its agreement."""
    factors = shares[:, None, None]
    changes = jnp.where(factors > 0, changes, 0)
    mean = jnp.sum(factors * changes, 0)
    spread = jnp.sum(factors * rule.squared_norms(changes), 0)
    agreement = rule.agreement_of(mean, spread, shares)
    return rule.encode(mean), agreement.astype(jnp.bfloat16)


def _total(arrays: Any, dtype: jnp.dtype) -> jax.Array:
    return sum((jnp.sum(x).astype(dtype) for x in arrays), jnp.zeros([], dtype))


def _diagnostics(
    means: Fragment, agreements: Fragment, norms: jax.Array
) -> AgreementState:
    """Returns the mean agreement of the blocks that move, and the relative residual."""
    moves = [jnp.any(x != 0, 1, keepdims=True) for x in means]
    of_moving = map(jnp.where, moves, agreements, [0] * len(moves))
    sums = jnp.stack([_total(of_moving, norms.dtype), _total(moves, norms.dtype)])
    agreement, count, residual, change = sum_over_parts(jnp.concatenate([sums, norms]))
    relative = jnp.sqrt(residual / jnp.where(change == 0, jnp.inf, change))
    return AgreementState(agreement / jnp.maximum(count, 1), relative, ())
