"""Any optimizer for a worker that steps before the exchange.

It is a change of variables, so nobody has to find out whether the optimizer normalizes
its gradients. `_jaxpr_analysis/model_uses.py` finds where the model takes part in it.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import jaxpr_as_fun

from decentral_jax._collectives.axis import AxisName
from decentral_jax._collectives.explicit import for_any_axes
from decentral_jax._collectives.inner import EXPECTS_WHOLE, scope_on_parts
from decentral_jax._collectives.model_axes import named_model_axes
from decentral_jax._core.checks import as_transformation, check_arrays
from decentral_jax._core.numbers import (
    PyTree,
    fitted,
    is_narrow,
    wide,
    wide_zeros,
    with_dtypes_of,
)
from decentral_jax._core.varying import varying_along, varying_axes
from decentral_jax._jaxpr_analysis.model_uses import ModelUses, model_uses, traced_init
from decentral_jax.transforms._base._master_weights import master_follower
from decentral_jax.transforms._base._noise import (
    check_noise_arguments,
    noise_left,
    with_corrected_noise,
)
from decentral_jax.transforms._base._whole_model import on_whole_model

# The decay of the two sums of squares, which so remember about a hundred steps.
MEMORY = 0.99
# An entry whose sums are below this has had no gradient, and has the gain 1.
NEGLIGIBLE = 1e-30


class ForWorkersState(NamedTuple):
    """State of `for_workers`. Its trees are like the parameters, at least float32."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    smoothed: optax.Updates  # s
    own_squares: optax.Updates  # a
    smoothed_squares: optax.Updates  # b
    inner_state: optax.OptState  # of the wrapped optimizer

    wraps_optimizer = True


class ForWorkers(optax.GradientTransformationExtraArgs):
    """The result of `for_workers`, by which `dj.send_less` recognizes it."""


def for_workers(
    optimizer: optax.GradientTransformation | optax.MultiSteps,
    *,
    num_workers: int | None = None,
    axis_name: AxisName | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Lets an optimizer that gets a worker's own gradient keep its tuned settings.

    Adam, Muon, and their relatives divide by the size of the gradients that they see.
    Before an exchange, that includes a worker's own noise, so the mean step of
    :math:`n` workers is up to :math:`\sqrt n` times shorter than after an all-reduce.
    Wrap the optimizer of gossip, `dj.d2`, `dj.detached_sgd`, or `dj.mll_sgd` in this
    function. `dj.send_less` does that by itself, and `dj.detag` does not need it.

    A moving average :math:`s` with the decay :math:`\alpha = (n - 1) / (n + 1)` has as
    little noise as the workers' mean. For each entry, step :math:`t` computes

    .. math::
       s &\leftarrow \alpha s + (1 - \alpha) g, \qquad
       a \leftarrow 0.99 \, a + g^2, \qquad
       b \leftarrow 0.99 \, b + \Bigl(\frac{s}{1 - \alpha^t}\Bigr)^2, \\
       \gamma &= \sqrt{a / b} \text{, clipped to } [1, \sqrt n], \qquad
       u = \gamma \cdot \mathrm{optimizer}(g / \gamma, \; x / \gamma).

    So Adam's steps grow by the *gain* :math:`\gamma`, while SGD and a weight decay stay
    as they are, and clipping sees a gradient as large as the mean. The steps of Lion
    have the gain :math:`\sqrt\gamma`. :doc:`/reference/optimizers` has the rules for
    optimizers that read the parameters, such as LAMB.

    It sends nothing, and stores three copies of the model in at least float32.
    `dj.worker_adamw` has the same effect on AdamW, with one.

    Args:
      optimizer: The optax optimizer, with the settings of your all-reduce.
      num_workers: :math:`n`, where no axis has it, as for sites. An algorithm around
        this wrapper knows :math:`n`, and this argument can then only lower it.
      axis_name: In an `optax.chain`, the axes over which the steps are averaged
        afterward. By default, these are all workers.

    Raises:
      TypeError, ValueError: If an argument is invalid. `update` raises a ValueError if
        `optimizer` projects the parameters, adds a penalty other than a weight decay,
        or averages the gradients. Wrap only the part that takes the step then.

    Example:
      >>> import decentral_jax as dj, optax
      >>> muon = dj.for_workers(optax.contrib.muon(0.02))
      >>> tx = dj.d2(muon, dj.topology.ring(8).lazy(0.75))
    """
    inner = optax.with_extra_args_support(as_transformation("optimizer", optimizer))
    check_noise_arguments(num_workers, axis_name)
    follow = master_follower(inner)

    def init_fn(params):
        check_arrays("params", params)
        # New arrays for each field, because a buffer cannot be donated twice.
        smoothed = jax.tree.map(wide_zeros, params)
        own_squares = jax.tree.map(_real_zeros, params)
        smoothed_squares = jax.tree.map(_real_zeros, params)
        count = jnp.zeros([], jnp.int32)
        return ForWorkersState(
            count, smoothed, own_squares, smoothed_squares, inner.init(params)
        )

    def update_fn(updates, state, params=None, **extra_args):
        check_arrays("updates", updates)
        noise = noise_left(num_workers, axis_name)

        def update(*args):
            # On parts of a model, a norm in it must not pass for the library's own.
            with scope_on_parts(EXPECTS_WHOLE):
                return inner.update(*args, **extra_args)

        if isinstance(noise, float) and noise == 1:
            steps, inner_state = update(updates, state.inner_state, params)
            return steps, state._replace(inner_state=inner_state)
        gains, state = _next_gains(updates, state, noise)
        with with_corrected_noise():
            # An algorithm cannot see master weights through the change of variables.
            inner_state = follow(updates, state.inner_state, params, **extra_args)
            given = _widened(inner.init, updates, inner_state, params)
            steps, inner_state = _in_other_variables(inner.init, update, gains, *given)
        inner_state = with_dtypes_of(inner_state, state.inner_state)
        return with_dtypes_of(steps, updates), state._replace(inner_state=inner_state)

    return ForWorkers(*on_whole_model(for_any_axes(init_fn, update_fn)))


def _real_zeros(x: jax.Array) -> jax.Array:
    zeros = wide_zeros(x)
    # Any operation would move an array from the host's memory to the device.
    return zeros.real if jnp.iscomplexobj(zeros) else zeros


def _widened(
    init: Any, gradients: PyTree, state: PyTree, params: PyTree
) -> tuple[PyTree, PyTree, PyTree]:
    """Returns the arguments of `update` as they would be without half precision.

    Rounding the divided model would move the model. Parts of the state whose dtype is a
    setting keep it, because the branches of a guard must return the same dtypes.
    """
    if not is_narrow((gradients, params)):
        return gradients, state, params
    gradients, params = jax.tree.map(wide, (gradients, params))
    if start := traced_init(init, gradients if params is None else params):
        leaves, structure = jax.tree.flatten(state)
        dtypes = [x.dtype for x in start.out_avals]
        state = structure.unflatten(with_dtypes_of(leaves, dtypes))
    return gradients, state, params


def _next_gains(
    gradients: PyTree, state: ForWorkersState, noise: float | jax.Array
) -> tuple[PyTree, ForWorkersState]:
    """Returns the gain of each entry, and the state with this step's gradients."""
    count = optax.safe_increment(state.count)
    decay = (noise - 1) / (noise + 1)
    bias = 1 - decay ** count.astype(jnp.result_type(float))
    numbers = decay, 1 - decay, bias, noise**0.5

    # With `jit`, each shape is traced only once.
    @functools.partial(jax.jit, inline=True)
    def of_leaf(g, s, a, b, numbers):
        decay, weight, bias, largest = numbers
        g = wide(g).astype(s.dtype)
        # A guard in the optimizer may skip this step, so the sums must survive it.
        g = jnp.where(jnp.isfinite(_square(g)), g, 0)
        s = fitted(decay, s) * s + fitted(weight, s) * g
        a = MEMORY * a + _square(g)
        b = MEMORY * b + _square(s / fitted(bias, s))
        # The derivative of a / b would overflow for small gradients.
        gain = jnp.sqrt(a + NEGLIGIBLE) / jnp.sqrt(b + NEGLIGIBLE)
        return jnp.where(gain > 1, jnp.minimum(gain, fitted(largest, a)), 1), s, a, b

    def unless_frozen(g, s, a, b):
        if g is None:  # as Equinox passes it for a frozen leaf
            return None, s, a, b
        return of_leaf(g, s, a, b, numbers)

    leaves, structure = jax.tree.flatten(gradients, lambda x: x is None)
    old = state.smoothed, state.own_squares, state.smoothed_squares
    results = [*map(unless_frozen, leaves, *map(structure.flatten_up_to, old))]
    gains, s, a, b = (structure.unflatten(x[k] for x in results) for k in range(4))
    return gains, ForWorkersState(count, s, a, b, state.inner_state)


def _square(x: jax.Array) -> jax.Array:
    return jnp.real(x * jnp.conj(x))


def _in_other_variables(
    init: Any,
    update: Any,
    gains: PyTree,
    gradients: PyTree,
    state: PyTree,
    params: PyTree,
) -> tuple[PyTree, PyTree]:
    """Takes the optimizer's step in variables that are divided by the gains."""
    # All arrays of a leaf get one type, so that the divided ones fit the same program.
    gradients = jax.tree.map(_varying_like, gradients, gains)
    model_gains = _like_params(gains, params)
    params = jax.tree.map(_varying_like, params, model_gains)
    uses = model_uses(init, update, gradients, state, params)
    _check_uses(uses)
    # Lion takes the sign of its momentum, which has less noise than a gradient.
    leaves, structure = jax.tree.flatten(gains)
    pairs = zip(leaves, uses.are_signs, strict=True)
    gains = structure.unflatten(jnp.sqrt(x) if is_sign else x for x, is_sign in pairs)
    model_gains = _like_params(gains, params)

    states, state_structure = jax.tree.flatten(state)
    starts = jax.tree.leaves(init(model_gains)) if uses.copies else []
    copy_gains = {i: starts[i] for i in uses.copies}
    divided_states = [
        _divided(x, copy_gains[i]) if i in copy_gains else x
        for i, x in enumerate(states)
    ]
    true = jax.tree.leaves((gradients, state, params))
    divided = [
        *jax.tree.leaves(jax.tree.map(_divided, gradients, gains)),
        *divided_states,
        *jax.tree.leaves(jax.tree.map(_divided, params, model_gains)),
    ]
    reads = [(true if is_true else divided)[i] for i, is_true in uses.reads]
    results = jaxpr_as_fun(uses.program)(*divided, *reads)

    steps, new = structure.unflatten(results[: len(leaves)]), results[len(leaves) :]
    for i, gain in copy_gains.items():
        # A copy that the optimizer only reads must not collect rounding errors.
        is_unchanged = new[i] is divided_states[i]
        new[i] = states[i] if is_unchanged else _multiplied(new[i], gain)
    return jax.tree.map(_multiplied, steps, gains), state_structure.unflatten(new)


def _like_params(gains: PyTree, params: PyTree) -> PyTree:
    """Returns the gains of the parameters; 1 for those that have no gradient."""
    if params is None:
        return None

    def of_leaf(gain: Any, x: Any) -> Any:
        return jax.tree.map(jnp.ones_like, x) if gain is None else gain

    return jax.tree.map(of_leaf, gains, params, is_leaf=lambda x: x is None)


def _varying_like(x: jax.Array, gain: jax.Array) -> jax.Array:
    return varying_along(x, varying_axes(gain))


def _divided(x: jax.Array, gain: jax.Array) -> jax.Array:
    return x / gain.astype(x.dtype)


def _multiplied(x: jax.Array, gain: jax.Array) -> jax.Array:
    return x * gain.astype(x.dtype)


def _check_uses(uses: ModelUses) -> None:
    """Checks that the change of variables leaves the optimizer's meaning as it is."""
    if uses.axes - (named_model_axes() or frozenset()):
        raise ValueError(
            "dj.for_workers, which dj.send_less applies, scales each worker's "
            "gradients differently, so the optimizer in it must not average them: "
            "average first, as in optax.chain(dj.average_gradients(axis_name=...), "
            "dj.send_less(optimizer, ...)), or wrap only the part that takes the step, "
            "as in dj.all_reduce_sgd(dj.for_workers(optimizer), axis_name=...). "
            "dj.send_less then adds no wrapper."
        )
    if not uses.is_equivariant:
        raise ValueError(
            "dj.for_workers, which dj.send_less applies, cannot lengthen the steps of "
            "this optimizer, because it projects, rounds, or records the new "
            "parameters, adds a penalty that is no multiple of them, or hides a norm "
            "of them and a decay in one conditional or jit: wrap only the part that "
            "takes the step, as in "
            "optax.chain(dj.for_workers(optax.adam(1e-3)), projection). dj.send_less "
            "then adds no wrapper."
        )
