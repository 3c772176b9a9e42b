"""Gradient accumulation that communicates only in the steps that move the parameters.

`optax.MultiSteps` runs the wrapped optimizer in every micro-step, with everything that
it sends, and discards most results. Here, a `cond` on a step counter skips both.
"""

import functools
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.explicit import for_any_axes
from decentral_jax._core.checks import (
    check_active,
    check_axis_name,
    check_flag,
    check_int,
    check_optimizer,
    check_trees,
    check_weight,
)
from decentral_jax._core.marks import weight_if_active
from decentral_jax._core.numbers import wide_zeros, with_dtypes_of
from decentral_jax._jaxpr_analysis.jaxprs import calls
from decentral_jax.transforms._base._checked import states_in
from decentral_jax.transforms._ordering._ordering import OrderingState
from decentral_jax.transforms._wrappers._storm import StormState

# The extra argument in which `accumulate` passes on the sum of its `weight`.
SUMMED_WEIGHT = "summed_weight"

_REFUSED_WEIGHT = re.compile(f"unexpected keyword argument '(weight|{SUMMED_WEIGHT})'")


# Transformations that need the gradients of single batches, by the types of their
# states: what an error calls them, and an example.
_NEED_BATCHES = {
    OrderingState: ("an ordering transformation", "d_grab"),
    StormState: ("dj.storm", "storm"),
}


def check_fits_in(state: optax.OptState, wrapper: str, *refused: type) -> None:
    """Checks that an optimizer has none of the states that a wrapper refuses."""
    for kind in refused:
        name, example = _NEED_BATCHES[kind]
        if states_in(state, kind):
            raise ValueError(
                f"optimizer must not contain {name}, which must see each batch's whole "
                "gradients: chain it first, as in "
                f"optax.chain(dj.{example}(...), dj.{wrapper}(...))."
            )


class AccumulationState(NamedTuple):
    """State of `accumulate`."""

    # shape=(), dtype=int32: number of gradients since the optimizer's last step
    micro_step: jax.typing.ArrayLike
    # Sum of this worker's gradients since the optimizer's last step. Each gradient is
    # multiplied by its weight, which is 1 by default; see `dj.accumulate`. Shaped like
    # the parameters, in at least float32.
    total: optax.Updates
    # State of the wrapped optimizer.
    inner: optax.OptState
    # shape=(), dtype=float32: internal number from which `accumulate` computes the sum
    # of the weights of the gradients in the field `total`
    excess: jax.typing.ArrayLike = 0.0


def _excess(weights: jax.Array, count: jax.Array) -> jax.Array:
    """Returns how a state stores the sum of the weights of `count` gradients.

    Checkpoints hold `weights - count`, which is at least `-count`. That difference
    would round small weights away. If their mean is below 1/2, the state therefore
    holds `-count / mean`, which is below `-2 * count`. A checkpoint without this field
    gets 0, which means that all weights are 1.
    """
    mean = weights / count
    is_small = (mean > 0) & (mean < 0.5)
    return jnp.where(is_small, -count / jnp.where(is_small, mean, 1), weights - count)


def _weights(excess: jax.Array, count: jax.Array) -> jax.Array:
    """Returns the sum of the weights: the inverse of `_excess`."""
    is_small = excess < -1.5 * count
    reciprocal = -(count**2) / jnp.where(is_small, excess, 1)
    return jnp.where(is_small, reciprocal, excess + count)


def accumulate(
    optimizer: optax.GradientTransformation,
    steps: int,
    *,
    axis_name: AxisName = "workers",
) -> optax.GradientTransformationExtraArgs:
    r"""Collects several gradients, and takes one optimizer step with their mean.

    Each call of `update` is a micro-step. Let :math:`K` be `steps`. With the gradient
    :math:`g_t` and its weight :math:`w_t`, which is 1 by default, the update is

    .. math::
       u_t = \begin{cases}
       \mathrm{optimizer}\Bigl(
       \frac{\sum_{k=0}^{K-1} w_{t-k} g_{t-k}}{\sum_{k=0}^{K-1} w_{t-k}}\Bigr)
       & K \text{ divides } t + 1 \\ 0 & \text{else} \end{cases}

    Micro-steps that do not run the optimizer send nothing, and ignore keyword arguments
    such as `value`. Gradients are summed in at least float32.

    Put `dj.accumulate` around the whole algorithm, as in
    `dj.accumulate(dj.d_psgd(...), 4)`; the reverse would communicate in every
    micro-step. `dj.storm` and transformations that order examples must see every
    gradient, so chain them before it.

    `update` takes these keyword arguments (details: :doc:`/reference/optimizers`):

    - `weight` is :math:`w_t`, such as the batch's number of tokens.
    - `worker_weight` is :math:`w_t`, too, and the sum of these weights also becomes the
      algorithm's `worker_weight`. An algorithm that cannot weigh workers, such as
      `dj.d_psgd`, refuses it. Pass only one of the two.
    - `active=False` is the weight 0 in an all-reduce, which so takes the mean of all
      active gradients. Other algorithms read `active` in the step that runs them.
    - `flush=True`, on all workers, takes the step at once with the gradients collected
      so far, for example at the end of an epoch.

    Raises:
      ValueError: If the optimizer contains `dj.storm`, or if it contains a
        transformation that orders examples, such as `dj.d_grab`.
      ValueError: If gradients and parameters differ in shape.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> tx = dj.accumulate(dj.all_reduce_sgd(1.0), 2)
      >>> def two_steps(first, second):
      ...     update, state = tx.update(first, tx.init(first))
      ...     return update, tx.update(second, state)[0]
      >>> first, second = jnp.array([1.0, 3.0]), jnp.array([5.0, 7.0])
      >>> jax.vmap(two_steps, axis_name="workers")(first, second)
      (Array([0., 0.], dtype=float32), Array([-4., -4.], dtype=float32))
    """
    check_optimizer("optimizer", optimizer)
    steps = check_int("steps", steps, minimum=1)
    check_axis_name(axis_name)
    inner = optax.with_extra_args_support(optimizer)

    def init_fn(params):
        total = jax.tree.map(wide_zeros, params)
        state = inner.init(params)
        check_fits_in(state, "accumulate", OrderingState, StormState)
        return AccumulationState(
            jnp.zeros([], jnp.int32), total, state, jnp.zeros([], jnp.float32)
        )

    def update_fn(updates, state, params=None, *, flush=False, **extra_args):
        check_trees("updates", updates, state.total)
        weight = _weight_of(extra_args)
        nested = bool(states_in(state.inner, AccumulationState))

        def run(gradients, inner_state, extra_args):
            update = functools.partial(inner.update, gradients, inner_state, params)
            return _offering_weights(update, extra_args, nested=nested)

        is_weight = _is_active_a_weight(
            functools.partial(run, updates, state.inner), extra_args
        )
        if is_weight:
            weight = weight_if_active(check_active(extra_args["active"]), weight)
        # The mean over no tokens may be NaN.
        total = jax.tree.map(
            lambda s, g: jnp.where(
                weight > 0, s + weight.astype(s.dtype) * g.astype(s.dtype), s
            ),
            state.total,
            updates,
        )
        # A run that has resumed with fewer `steps` may have more gradients in its sum.
        count = jnp.asarray(state.micro_step, jnp.int32) + 1
        terms = count.astype(jnp.float32)
        weights = _weights(jnp.asarray(state.excess, jnp.float32), terms - 1) + weight
        if extra_args.get("weight") is not None:
            extra_args[SUMMED_WEIGHT] = weights
        elif is_weight or extra_args.get("worker_weight") is not None:
            extra_args["worker_weight"] = weights
        if is_weight:
            extra_args["active"] = weights > 0

        def step(total, inner_state):
            # If all weights are 0, the sum is 0, too.
            divisor = jnp.where(weights > 0, weights, 1)
            mean = jax.tree.map(
                lambda s, g: (s / divisor.astype(s.dtype)).astype(g.dtype),
                total,
                updates,
            )
            new, after = run(mean, inner_state, extra_args)
            after = with_dtypes_of(after, inner_state)
            return new, optax.tree.zeros_like(total), after

        def wait(total, inner_state):
            # The optimizer decides on the dtypes of its updates.
            shapes, _, _ = jax.eval_shape(step, total, inner_state)
            none = jax.tree.map(lambda s: jnp.zeros(s.shape, s.dtype), shapes)
            return none, total, inner_state

        # The master of `engine.run` has no worker axis.
        axis = WorkerAxis.bind_if_any(axis_name)
        if flush is not False:
            count = jnp.where(check_flag("flush", flush), steps, count)
        new, total, inner_state = axis.cond_every(
            steps, count, step, wait, total, state.inner
        )
        goes_on = count % steps != 0
        excess = jnp.where(goes_on, _excess(weights, terms), 0)
        micro_step = jnp.where(goes_on, count, 0)
        return new, AccumulationState(micro_step, total, inner_state, excess)

    return for_any_axes(init_fn, update_fn)


def _weight_of(extra_args: Mapping[str, Any]) -> jax.Array:
    """Returns the weight of a gradient, from the extra arguments of `update`."""
    names = [k for k in ("weight", "worker_weight") if extra_args.get(k) is not None]
    if not names:
        return jnp.ones([], jnp.float32)
    if len(names) > 1:
        raise ValueError(
            "dj.accumulate takes weight or worker_weight, got both: pass only "
            "worker_weight, which weighs the batches, too."
        )
    # Inside another `accumulate`, a gradient is the mean of several.
    name = names[0]
    return check_weight(name, extra_args.get(SUMMED_WEIGHT, extra_args[name]))


def _is_active_a_weight(run: Callable[..., Any], extra_args: Mapping[str, Any]) -> bool:
    """Returns whether the algorithm gives an inactive worker's gradient the weight 0.

    In gossip and in local steps, such a worker still takes its own step.
    """
    if extra_args.get("active") is None:
        return False
    weights = {} if extra_args.get("weight") is not None else {"worker_weight": 1.0}
    try:
        program = jax.make_jaxpr(lambda: run({**extra_args, **weights}))()
    except ValueError:  # It takes no weights. The step itself raises any other error.
        return False
    return calls(program, weight_if_active)


def _offering_weights(
    update: Callable[..., Any], extra_args: Mapping[str, Any], *, nested: bool
) -> Any:
    """Calls an optimizer's `update`, without the batches' weights if it refuses them.

    A chain hides the signatures of its parts, so only a call can tell. `nested` says
    that the optimizer contains another `accumulate`.
    """
    try:
        return update(**extra_args)
    except TypeError as error:
        refused = _REFUSED_WEIGHT.search(str(error))
        if refused is None or refused[1] not in extra_args:
            raise
    # Another `accumulate` must not take the last batch's weight for the sum.
    dropped = {refused[1], SUMMED_WEIGHT, *(["weight"] if nested else [])}
    rest = {name: x for name, x in extra_args.items() if name not in dropped}
    return _offering_weights(update, rest, nested=nested)
