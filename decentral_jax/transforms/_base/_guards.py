"""Makes an optimizer's guard against NaN protect the algorithm around it, too.

Some algorithms store a gradient, and send it to other workers, before their optimizer
sees it. One NaN would stay in their state forever.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._collectives.inner import all_finite
from decentral_jax._collectives.mixing import average
from decentral_jax._core.checks import check_weight
from decentral_jax._core.numbers import PyTree
from decentral_jax._jaxpr_analysis.interpreter import Sources
from decentral_jax.transforms._base._checked import states_in

# The extra argument that tells `local_optimizer` whether the gradient was finite: a
# list with one flag for each leaf.
WAS_FINITE = "_gradient_was_finite"


def guarded(
    algorithm: optax.GradientTransformationExtraArgs,
    axis_name: AxisName,
    *,
    alike: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Gives an algorithm zeros for a gradient that its optimizer's guard would refuse.

    The guard still gets NaN in that step, so that it skips and counts as usual. With
    `alike`, all workers skip together. An algorithm without a guard in its state is not
    affected.
    """

    def update_fn(updates, state, params=None, **extra_args: Any):
        count = len(jax.tree.leaves(updates))
        if not (count and _findings_of_guards(state)):
            return algorithm.update(updates, state, params, **extra_args)
        if extra_args.get("worker_weight") is not None:
            # The gradient of a batch of padding is ignored, and so is no failure.
            weight = check_weight("worker_weight", extra_args["worker_weight"])
            updates = _replaced_unless([weight > 0] * count, updates, 0)
        is_finite = all_finite(updates, WorkerAxis.bind_if_any(axis_name).mesh)
        updates = _replaced_unless([is_finite] * count, updates, 0)
        if alike:
            is_finite = average(is_finite, axis_name) == 1

        def update(flags):
            given = extra_args | {WAS_FINITE: flags}
            return algorithm.update(updates, state, params, **given)

        flags = [is_finite] * count
        if _findings_of_guards(states_in(state, optax.MaskedState)):
            # In a leaf that no guard sees, NaN would reach the parameters.
            seen = _seen_by_guards(update, flags)
            flags = [is_finite if i in seen else True for i in range(count)]
        return update(flags)

    return optax.GradientTransformationExtraArgs(algorithm.init, update_fn)


def _findings_of_guards(state: optax.OptState) -> list[PyTree]:
    """Returns what each guard in a state has found in the last gradient."""
    skipping = states_in(state, optax.ApplyIfFiniteState)
    zeroing = states_in(state, optax.ZeroNansState)
    return [x.last_finite for x in skipping] + [x.found_nan for x in zeroing]


def _seen_by_guards(
    update: Callable[[list[Any]], tuple[PyTree, optax.OptState]], flags: list[Any]
) -> frozenset[int]:
    """Returns the numbers of the flags on which the findings of any guard depend."""
    program = jax.make_jaxpr(lambda flags: _findings_of_guards(update(flags)[1]))(flags)
    sources, _ = Sources()(program, [frozenset([i]) for i in range(len(flags))])
    return frozenset[int]().union(*sources)


def as_guard_sees(gradients: PyTree, was_finite: list[Any] | None) -> PyTree:
    """Returns NaN in place of gradients that `guarded` has replaced."""
    if was_finite is None:
        return gradients
    return _replaced_unless(was_finite, gradients, jnp.nan)


def _replaced_unless(flags: list[Any], tree: PyTree, value: float) -> PyTree:
    leaves, structure = jax.tree.flatten(tree)
    pairs = zip(flags, leaves, strict=True)
    return structure.unflatten(jnp.where(flag, x, value) for flag, x in pairs)
