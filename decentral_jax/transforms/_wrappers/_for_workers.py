"""Any optimizer for a worker that steps before the exchange.

It is a change of variables, by the gains of `_gains.py`. In `_interpreters/`,
`_model_uses.py` finds where the model takes part in it, and `_gradient_uses.py` which
optimizers need other gains, or none.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend.core import jaxpr_as_fun

from decentral_jax._collectives.axis import AxisName
from decentral_jax._collectives.explicit import for_any_axes
from decentral_jax._collectives.inner import EXPECTS_WHOLE, scope_on_parts
from decentral_jax._collectives.model_axes import named_model_axes
from decentral_jax._collectives.stacking import stacked
from decentral_jax._core.checks import (
    as_transformation,
    check_arrays,
    check_one_tree_of_params,
)
from decentral_jax._core.numbers import (
    PyTree,
    is_narrow,
    wide,
    wide_zeros,
    with_dtypes_of,
)
from decentral_jax._core.varying import varying_along, varying_axes
from decentral_jax.transforms._base._noise import (
    check_noise_arguments,
    noise_left,
    with_corrected_noise,
)
from decentral_jax.transforms._base._whole_model import on_whole_model
from decentral_jax.transforms._interpreters._gradient_uses import (
    GradientUses,
    gradient_uses,
)
from decentral_jax.transforms._interpreters._master_weights import master_follower
from decentral_jax.transforms._interpreters._model_uses import (
    ModelUses,
    model_uses,
    traced_init,
)
from decentral_jax.transforms._wrappers._gains import Averaging, next_inverse_gain

# `waiting` is a mean over at most about so many calls.
LONGEST_RECORD = 1000


class ForWorkersState(NamedTuple):
    """State of `for_workers`. Its trees are like the parameters, at least float32."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    smoothed: optax.Updates  # s
    own_squares: optax.Updates  # a
    smoothed_squares: optax.Updates  # b
    inner_state: optax.OptState  # of the wrapped optimizer
    # shape=(), dtype=float32: share of the calls in which that has only accumulated
    waiting: PyTree = ()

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
    have the gain :math:`\sqrt\gamma`. So that the sums forget a spike, an entry of
    :math:`g` beyond 50 times its root mean square so far counts in them with 5 times
    that. The first gradient is judged by the second in the same way.
    :doc:`/reference/optimizers` has the rules for others, such as LAMB and AMSGrad.

    It sends nothing, and stores three copies of the model in at least float32.
    `dj.worker_adamw` has the same effect on AdamW, with one.

    Args:
      optimizer: The optax optimizer, with the settings of your all-reduce.
      num_workers: :math:`n`, where no axis has it, as for sites. An algorithm around
        this wrapper knows :math:`n`, and this argument can then only lower it.
      axis_name: In an `optax.chain`, the axes over which the steps are averaged
        afterward. Without an algorithm around it, pass this or `num_workers`.

    Raises:
      TypeError, ValueError: If an argument is invalid. `update` raises a ValueError if
        `optimizer` normalizes its steps, and also projects the parameters, adds noise
        or a penalty other than a weight decay, or averages the gradients. Wrap only the
        part that takes the step then.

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
        sums = smoothed, own_squares, smoothed_squares
        waiting = jnp.zeros([], jnp.float32)
        return ForWorkersState(count, *sums, inner.init(params), waiting)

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
        check_one_tree_of_params(updates, params)
        with with_corrected_noise():
            # An algorithm cannot see master weights through the change of variables.
            inner_state = follow(updates, state.inner_state, params, **extra_args)
            given = _widened(inner.init, updates, inner_state, params)
            steps, new = _corrected(inner.init, update, noise, state, *given)
        inner_state = with_dtypes_of(new.inner_state, state.inner_state)
        return with_dtypes_of(steps, updates), new._replace(inner_state=inner_state)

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


def _corrected(
    init: Any,
    update: Any,
    noise: float | jax.Array,
    state: ForWorkersState,
    gradients: PyTree,
    inner_state: PyTree,
    params: PyTree,
) -> tuple[PyTree, ForWorkersState]:
    """Takes the optimizer's step, with the gains that its program calls for."""
    leaves, structure = jax.tree.flatten(gradients)
    # All arrays of a leaf get one type, so that the divided ones fit the same program.
    sums = _of_trained(gradients, state.smoothed)
    like = structure.unflatten(map(_varying_like, leaves, sums))
    true = (
        like,
        inner_state,
        jax.tree.map(_varying_like, params, _like_params(like, params)),
    )
    model = model_uses(init, update, *true)
    uses = gradient_uses(model.program, len(leaves), model.copies)
    if uses.is_linear:
        steps, inner_state = update(gradients, inner_state, params)
        return steps, state._replace(inner_state=inner_state)
    _check_uses(model, uses)

    inverses, state = _next_gains(gradients, state, noise, uses)
    # A factor that changed would stay in a lasting moment, so that gets a fixed one.
    # If the moment reads a copy of the model, the step toward it would mix both.
    positions = range(len(jax.tree.leaves(true)), len(model.program.in_avals))
    in_moments = [i in uses.in_moments for i in positions]
    may_be_fixed = not (model.copies and any(in_moments))
    factors = [
        jnp.full_like(x, noise**-0.5) if is_lasting and may_be_fixed else x
        for x, is_lasting in zip(inverses, uses.are_lasting, strict=True)
    ]
    inverses, factors = structure.unflatten(inverses), structure.unflatten(factors)
    steps, inner_state = _in_other_variables(
        init, model, true, inverses, factors, in_moments
    )
    if any(uses.are_accumulated):
        state = _with_waiting(state, inner_state, uses.accumulators)
    return steps, state._replace(inner_state=inner_state)


def _of_trained(gradients: PyTree, tree: PyTree) -> list[jax.Array]:
    """Returns the leaves that have a gradient. Equinox passes None for frozen ones."""
    kept = jax.tree.map(
        lambda g, x: None if g is None else x, gradients, tree, is_leaf=_is_none
    )
    return jax.tree.leaves(kept)


def _with_trained(gradients: PyTree, tree: PyTree, leaves: list[jax.Array]) -> PyTree:
    """Returns a tree with other leaves in the places of `_of_trained`."""
    trained = jax.tree.structure(gradients).unflatten(leaves)
    return jax.tree.map(
        lambda new, old: old if new is None else new, trained, tree, is_leaf=_is_none
    )


def _is_none(x: Any) -> bool:
    return x is None


def _next_gains(
    gradients: PyTree,
    state: ForWorkersState,
    noise: float | jax.Array,
    uses: GradientUses,
) -> tuple[list[jax.Array], ForWorkersState]:
    """Returns 1 / gain for each leaf, and the state with this step's gradients."""
    count = optax.safe_increment(state.count)
    usual = accumulated = Averaging.of(count, noise)
    if any(uses.are_accumulated):
        stepping = jnp.maximum(1 - state.waiting, 1 / count.astype(jnp.float32))
        accumulated = Averaging.of(count, noise, 1 / stepping.astype(float))
    leaves = jax.tree.leaves(gradients)
    trees = state.smoothed, state.own_squares, state.smoothed_squares
    lists = [leaves, *(_of_trained(gradients, tree) for tree in trees)]
    # Gains treat all entries alike, so small leaves with the same rule share a stack.
    rules = [*zip(uses.are_accumulated, uses.are_signs, strict=True)]
    stack, unstack = stacked(*lists, kinds=rules)
    results = []
    numbered = map(stack, [np.arange(len(leaves)), *lists])
    for numbers, *arrays in zip(*numbered, strict=True):
        is_accumulated, is_sign = rules[np.ravel(numbers)[0]]
        averaging = accumulated if is_accumulated else usual
        inverse, *sums = next_inverse_gain(*arrays, averaging)
        # Lion takes the sign of its momentum, which has less noise than a gradient.
        results.append([jnp.sqrt(inverse) if is_sign else inverse, *sums])
    inverses, *sums = (unstack([x[k] for x in results]) for k in range(4))
    s, a, b = map(functools.partial(_with_trained, gradients), trees, sums)
    return inverses, ForWorkersState(count, s, a, b, state.inner_state, state.waiting)


def _with_waiting(
    state: ForWorkersState, inner_state: PyTree, accumulators: list[int]
) -> ForWorkersState:
    """Records whether the optimizer's sums of gradients wait for a later step."""
    leaves = jax.tree.leaves(inner_state)
    waits = jnp.stack([jnp.any(leaves[i] != 0) for i in accumulators]).any()
    calls = jnp.minimum(state.count, LONGEST_RECORD).astype(jnp.float32)
    change = (waits.astype(jnp.float32) - state.waiting) / calls
    return state._replace(waiting=state.waiting + change)


def _in_other_variables(
    init: Any,
    model: ModelUses,
    true: tuple[PyTree, PyTree, PyTree],
    inverses: PyTree,
    factors: PyTree,
    in_moments: list[bool],
) -> tuple[PyTree, PyTree]:
    """Takes the optimizer's step in variables that are divided by the gains.

    `true` has the arguments of its `update`, and `inverses` has 1 / gain. The gradients
    are multiplied by `factors`, as are the reads of the model that are `in_moments`.
    """
    gradients, state, params = true
    states, state_structure = jax.tree.flatten(state)
    model_inverses = _like_params(inverses, params)
    starts = jax.tree.leaves(init(model_inverses)) if model.copies else []
    copy_inverses = {i: starts[i] for i in model.copies}
    divided_states = [
        _multiplied(x, copy_inverses[i]) if i in copy_inverses else x
        for i, x in enumerate(states)
    ]

    def inputs(of_model: PyTree) -> list[jax.Array]:
        of_model = _like_params(of_model, params)
        return [
            *jax.tree.leaves(jax.tree.map(_multiplied, gradients, factors)),
            *divided_states,
            *jax.tree.leaves(jax.tree.map(_multiplied, params, of_model)),
        ]

    undivided, divided = jax.tree.leaves(true), inputs(inverses)
    like_gradients = inputs(factors) if any(in_moments) else divided
    reads = [
        (undivided if is_true else like_gradients if is_in_moment else divided)[i]
        for (i, is_true), is_in_moment in zip(model.reads, in_moments, strict=True)
    ]
    results = jaxpr_as_fun(model.program)(*divided, *reads)

    structure = jax.tree.structure(inverses)
    steps = structure.unflatten(results[: structure.num_leaves])
    new = results[structure.num_leaves :]
    for i, inverse in copy_inverses.items():
        # A copy that the optimizer only reads must not collect rounding errors.
        is_unchanged = new[i] is divided_states[i]
        new[i] = states[i] if is_unchanged else _divided(new[i], inverse)
    return jax.tree.map(_divided, steps, inverses), state_structure.unflatten(new)


def _like_params(inverses: PyTree, params: PyTree) -> PyTree:
    """Returns the factors of the parameters; 1 for those that have no gradient."""
    if params is None:
        return None

    def of_leaf(inverse: Any, x: Any) -> Any:
        return jax.tree.map(jnp.ones_like, x) if inverse is None else inverse

    return jax.tree.map(of_leaf, inverses, params, is_leaf=_is_none)


def _varying_like(x: jax.Array, inverse: jax.Array) -> jax.Array:
    return varying_along(x, varying_axes(inverse))


def _multiplied(x: jax.Array, factor: jax.Array) -> jax.Array:
    return x * factor.astype(x.dtype)


def _divided(x: jax.Array, factor: jax.Array) -> jax.Array:
    return x / factor.astype(x.dtype)


def _check_uses(model: ModelUses, uses: GradientUses) -> None:
    """Checks that the change of variables leaves the optimizer's meaning as it is."""
    if model.axes - (named_model_axes() or frozenset()):
        raise ValueError(
            "dj.for_workers, which dj.send_less applies, scales each worker's "
            "gradients differently, so the optimizer in it must not average them: "
            "average first, as in optax.chain(dj.average_gradients(axis_name=...), "
            "dj.send_less(optimizer, ...)), or wrap only the part that takes the step, "
            "as in dj.all_reduce_sgd(dj.for_workers(optimizer), axis_name=...). "
            "dj.send_less then adds no wrapper."
        )
    if not model.is_equivariant:
        raise ValueError(
            "dj.for_workers, which dj.send_less applies, cannot lengthen the steps of "
            "this optimizer, because it projects, rounds, or records the new "
            "parameters, measures how far they have come, adds noise or a penalty that "
            "is no multiple of them, or hides "
            "a norm of them and a decay in one conditional or jit: wrap only the part "
            "that takes the step, as in "
            "optax.chain(dj.for_workers(optax.adam(1e-3)), rest). dj.send_less then "
            "adds no wrapper, but needs a projection after it, in dj.project."
        )
    if uses.normalizes_average:
        raise ValueError(
            "dj.for_workers, which dj.send_less applies, cannot tell how much noise is "
            "left in an average of gradients, and this optimizer takes the second "
            "moment of one, as Adam does after optax.ema or optax.apply_every: pass "
            "the optimizer without a wrapper to dj.detag or dj.all_reduce_sgd. To "
            "accumulate gradients, put dj.accumulate around the algorithm."
        )
