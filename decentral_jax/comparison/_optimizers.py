"""Adapts the optimizer of an all-reduce to papers that need other settings."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import as_transformation, check_int
from decentral_jax._core.numbers import PyTree, fitted, wide_zeros, with_dtypes_of
from decentral_jax.transforms import weight_prediction

# By the types of optax's states, the fields that hold a momentum.
MOMENTA = {optax.ScaleByAdamState: "mu", optax.TraceState: "trace"}
# For how many rounds of the other workers' gradients a master predicts its model.
# A prediction multiplies the noise of a step, so without a momentum, it takes only one.
PREDICTED_ROUNDS = 4


class RoundsState(NamedTuple):
    """State of the optimizer in `as_master`. Its trees are at least float32."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of gradients so far
    smoothed: optax.Updates  # their moving average
    mean: optax.Updates  # of this round's gradients
    inner: optax.OptState  # of the wrapped optimizer, after the last whole round


def as_master(
    optimizer: optax.GradientTransformation, num_workers: int
) -> optax.GradientTransformationExtraArgs:
    r"""Turns the optimizer of an all-reduce into that of an asynchronous master.

    A master gets :math:`n` gradients for each step of an all-reduce. For each, it takes
    :math:`1 / n` of the optimizer's step along a moving average of the gradients, whose
    decay is :math:`(n - 1) / (n + 1)`. The optimizer's state advances once per
    :math:`n` gradients, with their mean. So its schedule, momentum, clipping, and
    weight decay stay as they are. `dj.weight_prediction` offsets the staleness, with
    :math:`4 (n - 1)` steps, or :math:`n - 1` if the optimizer has no momentum.

    Pass the result to `dj.asynchronous` or `dj.engine.run`, and train for :math:`n`
    gradients per step of the all-reduce. It stores three copies of the model.

    Args:
      optimizer: The optax optimizer, with the settings of your all-reduce.
      num_workers: :math:`n`.

    Example:
      >>> import decentral_jax as dj, optax
      >>> master = dj.comparison.as_master(optax.adamw(3e-3), num_workers=8)
      >>> tx = dj.asynchronous(master, dj.traces.round_robin(8, 3200))
    """
    inner = optax.with_extra_args_support(as_transformation("optimizer", optimizer))
    n = check_int("num_workers", num_workers, minimum=1)

    def init_fn(params: optax.Params) -> RoundsState:
        smoothed, mean = (jax.tree.map(wide_zeros, params) for _ in range(2))
        return RoundsState(jnp.zeros([], jnp.int32), smoothed, mean, inner.init(params))

    def update_fn(
        updates: optax.Updates, state: RoundsState, params: Any = None, **extra: Any
    ) -> tuple[optax.Updates, RoundsState]:
        def optimizer_step(gradients: PyTree) -> tuple[PyTree, PyTree]:
            gradients = with_dtypes_of(gradients, updates)
            return inner.update(gradients, state.inner, params, **extra)

        count = optax.safe_increment(state.count)
        position = jnp.asarray(state.count) % n + 1
        memory = jnp.minimum(jnp.asarray(count, float), (n + 1) / 2)
        smoothed = _toward(state.smoothed, updates, 1 / memory)
        mean = _toward(state.mean, updates, 1 / jnp.asarray(position, float))
        step, _ = optimizer_step(smoothed)
        advanced = with_dtypes_of(optimizer_step(mean)[1], state.inner)
        inner_state = optax.tree.where(position == n, advanced, state.inner)
        step = jax.tree.map(lambda x: x / n, step)
        return step, RoundsState(count, smoothed, mean, inner_state)

    in_rounds = optax.GradientTransformationExtraArgs(init_fn, update_fn)  # pyright: ignore
    near, far = (
        weight_prediction(in_rounds, x * (n - 1)) for x in (1, PREDICTED_ROUNDS)
    )

    def predicting(updates: Any, state: Any, params: Any = None, **extra: Any) -> Any:
        has_momentum = any(map(_is_momentum, jax.tree.leaves(state, _is_momentum)))
        return (far if has_momentum else near).update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(far.init, predicting)


def _is_momentum(node: object) -> bool:
    """Returns whether a state names a momentum as optax does, as also Muon's does."""
    return not {*MOMENTA.values()}.isdisjoint(getattr(type(node), "_fields", ()))


def _toward(old: PyTree, new: PyTree, weight: jax.Array) -> PyTree:
    def of_leaf(x: jax.Array, y: jax.Array) -> jax.Array:
        return x + fitted(weight, x) * (y.astype(x.dtype) - x)

    return jax.tree.map(of_leaf, old, new)


def without_momentum(
    optimizer: optax.GradientTransformation,
) -> optax.GradientTransformationExtraArgs:
    """Removes the momentum of Adam or SGD, and keeps the length of their steps.

    DEF-A needs that, because its residual already delays each update. Each step is the
    one that the optimizer would take if all earlier gradients had been the present one.
    For Adam and AdamW, that is `b1=0`. For SGD with the momentum `m`, the learning rate
    rises to `1 / (1 - m)` times its value. Other optimizers stay as they are.

    Example:
      >>> import decentral_jax as dj, optax
      >>> adamw = dj.for_workers(dj.comparison.without_momentum(optax.adamw(3e-3)))
      >>> tx = dj.detached_sgd(adamw, dj.compression.random_block(16), variant="DEF-A")
    """
    inner = optax.with_extra_args_support(as_transformation("optimizer", optimizer))

    # A momentum follows m <- b m + c g. In its place, the state holds w, the sum of the
    # powers of b so far. With equal gradients, m would be w c g.
    def update_fn(
        updates: optax.Updates, state: optax.OptState, params: Any = None, **extra: Any
    ) -> tuple[optax.Updates, optax.OptState]:
        def step(state: optax.OptState) -> tuple[PyTree, PyTree]:
            return inner.update(updates, state, params, **extra)

        _, from_zero = step(_map_momenta(jnp.zeros_like, state))  # c g
        _, from_sum = step(state)  # b w + c g
        steps, new = step(_map_momenta(jnp.multiply, state, from_zero))

        def next_sum(_: Any, old: Any, added: Any, both: Any) -> Any:
            # A step that the optimizer skips, as `optax.MultiSteps` does, adds nothing.
            return jnp.where((added == 0) & (both == old), old, both - added + 1)

        return steps, _map_momenta(next_sum, new, state, from_zero, from_sum)

    return optax.GradientTransformationExtraArgs(inner.init, update_fn)


def _map_momenta(fn: Callable[..., Any], state: PyTree, *others: PyTree) -> PyTree:
    """Replaces each momentum by `fn` of its arrays, and of those in other states."""

    def of_node(node: Any, *nodes: Any) -> Any:
        if (field := MOMENTA.get(type(node))) is None:
            return node
        momenta = (getattr(x, field) for x in (node, *nodes))
        return node._replace(**{field: jax.tree.map(fn, *momenta)})

    return jax.tree.map(of_node, state, *others, is_leaf=lambda x: type(x) in MOMENTA)
