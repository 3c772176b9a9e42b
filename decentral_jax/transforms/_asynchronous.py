"""Simulated asynchronous training, in which gradients arrive late."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral_jax._core.checks import (
    check_axis_name,
    check_interval,
    check_optimizer,
    check_static,
    check_unmasked,
)
from decentral_jax._core.numbers import (
    PyTree,
    advance,
    fitted,
    mark_one_start,
    rows_of_zeros,
    starting_copy,
    wide,
    wide_copy,
)
from decentral_jax._core.wording import counted
from decentral_jax._exchange.axis import AxisName, WorkerAxis
from decentral_jax._exchange.packing import ALL_REDUCE_BUCKET_BYTES, mapped_packed
from decentral_jax.evaluation import evaluated
from decentral_jax.traces import Trace
from decentral_jax.transforms._checked import checked
from decentral_jax.transforms._local_optimizer import check_base, with_gradients
from decentral_jax.transforms._stacks import on_leaves
from decentral_jax.transforms._worker_counts import check_worker_count

__all__ = [
    "AsynchronousState",
    "DelayState",
    "asynchronous",
    "delay_gradients",
    "scale_by_staleness",
]


class AsynchronousState(NamedTuple):
    """State of `asynchronous`.

    A central coordinator, the master, holds the model, and applies one worker's
    gradient per tick (one call of `update`). With a trace from `dj.traces.from_speeds`,
    that worker then continues from the master's newest model. A trace with *artificial
    delays*, as from `dj.traces.uniform_delay`, can prescribe another version of the
    model for the worker's next gradient. The fields `recent` and `waits_for` are needed
    only for artificial delays. All fields except `waits_for` are equal on all workers.
    """

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of ticks so far
    # The master's current model. Shaped like the parameters, in at least float32.
    master: optax.Params
    # State of the master's optimizer.
    inner: optax.OptState
    # Earlier versions of the master's model. With artificial delays, a worker may
    # receive one of these instead of the newest model. Each leaf has a leading axis
    # with one row per stored model. If there are D rows, the model after j ticks is in
    # row `j % D`. If no earlier models are needed, this field is `()`.
    recent: optax.Params
    # shape=(), dtype=int32: version of the master's model that this worker needs for
    # its next gradient, where version j is the model after j ticks. An artificial delay
    # can prescribe a version that the master has not reached yet. Until the master
    # reaches it, the worker's parameters stay unchanged. The value -1 means that the
    # worker is not waiting for a model.
    waits_for: jax.Array

    def evaluation_params(self, params: optax.Params) -> optax.Params:
        """Returns the central model, the field `master`, for `dj.eval_params`.

        If the wrapped optimizer keeps a separate model for evaluation, as
        `dj.iterate_averaging` does, this method returns that model instead.
        """
        master = starting_copy(self.master, params, self.count)
        return optax.tree.cast_like(evaluated(self.inner, master), params)


def asynchronous(
    optimizer: optax.GradientTransformation,
    trace: Trace,
    *,
    axis_name: AxisName = "workers",
) -> optax.GradientTransformationExtraArgs:
    r"""Simulates asynchronous training, in which gradients arrive out of date.

    Each call of `update` is one *tick*, in which the master applies one gradient to its
    model, the iterate :math:`x_k`. In tick :math:`k`, worker :math:`w_k` delivers a
    gradient with the staleness :math:`\tau_k`:

    .. math:: x_{k+1} = x_k + \operatorname{optimizer}(g_{w_k}(x_{k - \tau_k}))

    `trace`, from `dj.traces`, lists :math:`w_k` and :math:`\tau_k`. After its last
    tick, the parameters no longer change. `optimizer` is the master's optimizer. It
    receives :math:`x_k` as `params`, and :math:`\tau_k` as the keyword argument
    `staleness`, which `dj.scale_by_staleness` reads.

    A worker's `params` are the last iterate that it has received. `dj.eval_params`
    returns the master's model, or the model that `optimizer` keeps for evaluation if it
    has one. :doc:`/reference/algorithms` says which iterates are received and stored.

    All workers compute a gradient in every tick, although only one gradient is used.
    `decentral_jax.engine` trains asynchronously without this wasted computation.

    References:
      See `dj.apam` and :doc:`/papers/apam`.

    Example:
      >>> import decentral_jax as dj, optax
      >>> trace = dj.traces.from_speeds([1.0, 1.0, 3.0], num_ticks=1000)
      >>> tx = dj.asynchronous(optax.adam(1e-3), trace)
    """
    check_optimizer("optimizer", optimizer)
    if not isinstance(trace, Trace):
        raise TypeError(
            f"trace must be a dj.traces.Trace, got {trace!r}: create one with "
            "dj.traces.from_speeds."
        )
    check_axis_name(axis_name)
    base, plan = optax.with_extra_args_support(optimizer), _Plan(trace)

    def step_until_end(gradient, state, master, *, trace_is_over, **extra_args):
        step, new = base.update(gradient, state, master, **extra_args)
        return step, optax.tree.where(trace_is_over, state, new)

    inner = on_leaves(base._replace(update=step_until_end))

    def init_fn(params):
        master = jax.tree.map(wide_copy, params)
        opt_state = inner.init(master)
        check_base(opt_state, alone=True)
        check_worker_count(opt_state, trace.num_workers)
        zero, none = jnp.zeros([], jnp.int32), jnp.full([], -1, jnp.int32)
        return AsynchronousState(zero, master, opt_state, plan.rows(master), none)

    def update_fn(updates, state, params, **extra_args):
        axis = WorkerAxis.bind(axis_name)
        if axis.size != trace.num_workers:
            raise ValueError(
                f"trace has {counted(trace.num_workers, 'worker')}, but the axis "
                f"{axis_name!r} has {axis.size}."
            )
        me, k = axis.index, axis.unvmap(state.count)
        mark_one_start(params, axis_name, state.count)
        master = starting_copy(state.master, params, k, None)
        state = state._replace(master=master)
        # The entries of the trace for this tick; after its end, those of the last tick.
        tick, over = jnp.minimum(k, len(trace) - 1), k >= len(trace)
        worker = jnp.asarray(trace.workers)[tick]
        mine = worker == me
        staleness = jnp.asarray(trace.staleness)[tick]

        # The master's step with the gradient of the worker that arrives.
        def of_one(g):
            # `where` instead of a product: other gradients may be inf or NaN.
            return axis.total(jnp.where(mine, wide(g), 0))

        def of_all(grads):
            return mapped_packed(of_one, grads, axis, ALL_REDUCE_BUCKET_BYTES)

        # So is the loss, if the optimizer reads one or differentiates it.
        if callable(extra_args.get("obj_fn")):
            extra_args["obj_fn"] = with_gradients(extra_args["obj_fn"], of_all)
        if extra_args.get("value") is not None:
            extra_args["value"] = of_one(jnp.asarray(extra_args["value"], float))
        gradient = of_all(updates)
        extra_args |= {"worker": worker, "staleness": staleness, "trace_is_over": over}
        step, inner_state = inner.update(
            gradient, state.inner, state.master, **wanted(extra_args, state.inner)
        )
        new = optax.apply_updates(state.master, step)
        master = optax.tree.where(over, state.master, new)
        # The iterate that this worker receives, and whether the master has reached it.
        waits_for = jnp.where(k == 0, jnp.asarray(plan.first)[me], state.waits_for)
        waits_for = jnp.where(mine, jnp.asarray(plan.next)[tick], waits_for)
        takes = (waits_for >= 0) & (waits_for <= k + 1) & ~over
        recent, given = plan.remember(state.recent, k, state.master, master, waits_for)
        # A worker without staleness holds x_k: it takes the master's step itself, which
        # avoids the rounding of x_{k+1} - x_k. In half precision, the worker holds only
        # a rounded x_k, in which small steps would vanish one by one.
        same = takes & mine & (staleness == 0) & (waits_for == k + 1)

        def change(step, given, old):
            moved = given - wide(old)
            if old.dtype == given.dtype:
                moved = jnp.where(same, step, moved)
            return jnp.where(takes, moved, jnp.zeros_like(moved)).astype(old.dtype)

        updates = jax.tree.map(change, step, given, params)
        waits_for = jnp.where(takes, -1, waits_for).astype(jnp.int32)
        count = jnp.asarray(optax.safe_increment(k), jnp.int32)
        return updates, AsynchronousState(count, master, inner_state, recent, waits_for)

    # Rows of recent iterates are no entries of the parameters.
    return checked(
        *("asynchronous", init_fn, update_fn),
        like="master",
        elementwise=not plan.depth,
    )


class _Plan:
    """The iterates that workers receive, by number, precomputed from a trace."""

    def __init__(self, trace: Trace):
        # What the worker of each tick receives next: the newest one if it does not
        # arrive again.
        self.next = np.arange(1, len(trace) + 1, dtype=np.int32)
        # What each worker receives first; -1 if it is the initial one.
        self.first = np.full(trace.num_workers, -1, np.int32)
        # How many iterates before the newest one the master must keep.
        self.depth = 0
        # The gradient of tick k was evaluated at iterate k - tau_k.
        taken = np.arange(len(trace)) - trace.staleness
        for worker in range(trace.num_workers):
            ticks = np.flatnonzero(trace.workers == worker)
            if ticks.size:
                # Between two arrivals, a worker receives the iterate of the second one.
                self.first[worker] = taken[ticks[0]] or -1
                self.next[ticks[:-1]] = taken[ticks[1:]]
                back = ticks[:-1] + 1 - taken[ticks[1:]]
                self.depth = max(self.depth, int(back.max(initial=0)))

    def rows(self, tree: PyTree) -> PyTree:
        """Returns the room for the iterates that the master must keep."""
        if not self.depth:
            return ()
        return jax.tree.map(lambda x: rows_of_zeros(self.depth, x), tree)

    def remember(
        self, recent: PyTree, k: jax.Array, old: PyTree, new: PyTree, wanted: jax.Array
    ) -> tuple[PyTree, PyTree]:
        """Stores iterate k, `old`, in `recent`, and also returns the wanted iterate.

        This is one of those from k + 1 - depth to k + 1, `new`, by its number.
        """
        if not self.depth:
            return recent, new
        recent = jax.tree.map(
            lambda rows, x: rows.at[k % self.depth].set(x), recent, old
        )
        row, newest = wanted % self.depth, wanted == k + 1
        given = jax.tree.map(
            lambda x, rows: jnp.where(newest, x, rows[row]), new, recent
        )
        return recent, given


def scale_by_staleness(
    power: float | jax.Array = 1.0,
) -> optax.GradientTransformationExtraArgs:
    r"""Scales down updates that come from outdated gradients.

    The staleness :math:`\tau` is the number of steps by which the gradient is out of
    date. Let :math:`p` be the argument `power`. The update :math:`u` becomes

    .. math:: u \leftarrow u / \max(1, \tau)^p

    `power` must be positive. In an optax chain, place this transformation after any
    optimizer with momentum, such as Adam. It then scales only the update, and not the
    stored momentum. Pass the chain as the optimizer to `dj.asynchronous` or
    `dj.engine.run`, which supply the staleness.

    References:
      Zhang et al., "Staleness-aware Async-SGD for Distributed Deep Learning", IJCAI
      2016.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> tx = dj.scale_by_staleness()
      >>> tx.update(jnp.array([4.0]), tx.init(jnp.zeros(1)), staleness=2)[0]
      Array([2.], dtype=float32)
    """
    power = check_interval("power", power, 0.0, float("inf"), closed="neither")

    def update_fn(updates, state, params=None, **extra_args):
        staleness = from_master("staleness", extra_args, "scale_by_staleness")
        base = jnp.maximum(staleness, 1).astype(jnp.result_type(float))
        factor = base ** -fitted(power, base)
        return jax.tree.map(lambda u: u * factor.astype(u.dtype), updates), state

    return optax.GradientTransformationExtraArgs(
        lambda params: optax.EmptyState(), update_fn
    )


def wanted(extra_args: dict[str, Any], opt_state: optax.OptState) -> dict[str, Any]:
    """Leaves out `worker` unless a state wants it, as some optimizers refuse it."""

    def wants(node):
        return getattr(node, "wants_worker", False)

    if any(map(wants, jax.tree.leaves(opt_state, is_leaf=wants))):
        return extra_args
    return {name: x for name, x in extra_args.items() if name != "worker"}


def from_master(keyword: str, extra_args: dict[str, Any], name: str) -> jax.Array:
    """Returns what a master passes to its optimizer, `name`."""
    if keyword not in extra_args:
        # A synchronous step has the staleness 0, but no single worker.
        exception = " unless synchronous=True" if keyword == "worker" else ""
        raise ValueError(
            f"{name} needs the keyword {keyword}: place it in the optimizer of "
            f"dj.asynchronous or engine.run, which pass it{exception}."
        )
    return jnp.asarray(extra_args[keyword])


class DelayState(NamedTuple):
    """State of `delay_gradients`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    # The last D + 1 gradients, where D is the largest delay. Each leaf has a leading
    # axis of length D + 1, and the gradient of step k is in row `k % (D + 1)`.
    recent: optax.Updates


def delay_gradients(
    delay: int | Sequence[int] | np.ndarray,
) -> optax.GradientTransformationExtraArgs:
    r"""Replaces each gradient by the gradient of an earlier step.

    Let :math:`g_k` be the gradient of step :math:`k = 0, 1, \dots`, and let
    :math:`\tau_k` be the delay of that step. Step :math:`k` returns

    .. math:: g_{\max(k - \tau_k, 0)}

    Use this transformation to study the effect of delays on a single model, without any
    workers. Place it first in a chain. If the largest delay is `D` steps, the state
    holds `D + 1` gradients. A delayed gradient comes from the model and the batch of an
    earlier step. With `dj.asynchronous`, in contrast, a gradient comes from an old
    model and the current batch.

    `delay` is an integer of at least 0, or a sequence with one such integer per step,
    such as `dj.traces.uniform_delay(100, 1000).staleness`. A sequence repeats from its
    start when it ends.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> tx = dj.delay_gradients(1)
      >>> state = tx.init(jnp.zeros(1))
      >>> for step in range(3):
      ...     updates, state = tx.update(jnp.array([float(step)]), state)
      ...     print(updates)
      [0.]
      [0.]
      [1.]
    """
    check_static("delay", delay, "integers")
    check_unmasked("delay", delay)
    delays = np.atleast_1d(np.asarray(delay))
    if delays.dtype.kind not in "iu":
        raise TypeError(f"delay must hold integers, got {delay!r}.")
    if delays.ndim != 1 or not delays.size or delays.min() < 0:
        raise ValueError(
            "delay must be an integer of at least 0, or a nonempty list of them, got "
            f"{delay!r}."
        )
    rows = int(delays.max()) + 1

    def init_fn(params):
        recent = jax.tree.map(lambda x: rows_of_zeros(rows, x), params)
        return DelayState(jnp.zeros([], jnp.int32), recent)

    def update_fn(updates, state, params=None, **extra_args):
        count = jnp.asarray(state.count)
        # Write this step's gradient, then read the one of `now` steps ago.
        recent = jax.tree.map(
            lambda old, g: old.at[count % rows].set(g.astype(old.dtype)),
            state.recent,
            updates,
        )
        now = jnp.asarray(delays.astype(np.int32))[count % len(delays)]
        step = jnp.maximum(count - now, 0)
        delayed = jax.tree.map(lambda old: old[step % rows], recent)
        count = advance(count, math.lcm(rows, len(delays)))
        return delayed, DelayState(count, recent)

    return checked(
        "delay_gradients", init_fn, update_fn, needs_params=False, sends=False
    )
