"""AMSGrad, a variant of Adam, and projections onto allowed parameters."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from decentral_jax._core.checks import (
    check_interval,
    check_learning_rate,
    require_params,
)
from decentral_jax._core.numbers import fitted, safe_sqrt, wide, wide_zeros
from decentral_jax.transforms._stacks import Elementwise

__all__ = ["ScaleByAmsgradState", "amsgrad", "project"]


class ScaleByAmsgradState(NamedTuple):
    """State of `amsgrad`."""

    count: jax.typing.ArrayLike  # shape=(), dtype=int32: number of steps so far
    # Moving average m of the gradients. Shaped like the parameters, in at least
    # float32.
    mean: optax.Updates
    # Moving average v of the squared gradients. Shaped like the parameters, in at least
    # float32.
    square: optax.Updates
    # Elementwise maximum of all values that the field `square` has had so far. Shaped
    # like the parameters, in at least float32.
    largest: optax.Updates


def amsgrad(
    learning_rate: optax.ScalarOrSchedule,
    *,
    b1: float | jax.Array = 0.9,
    b2: float | jax.Array = 0.999,
    eps: float | jax.Array = 1e-8,
    weight_decay: float | jax.Array | None = None,
    projection: Callable[[optax.Params], optax.Params] | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Constructs AMSGrad, a variant of Adam, in the form that `dj.apam` uses.

    With the gradient :math:`g` and the learning rate :math:`\gamma`, step :math:`k`
    computes

    .. math::
       m &\leftarrow \beta_1 m + (1 - \beta_1) g, \qquad
       v \leftarrow \beta_2 v + (1 - \beta_2) g^2, \qquad
       \hat v \leftarrow \max(\hat v, v), \\
       x &\leftarrow P\Bigl(x - \gamma \frac{\sqrt{1 - \beta_2^k}}{1 - \beta_1^k}
       \frac{m}{\sqrt{\hat v} + \epsilon}\Bigr), \qquad k = 1, 2, \dots

    Here :math:`\beta_1`, :math:`\beta_2`, and :math:`\epsilon` are `b1`, `b2`, and
    `eps`. Unlike this optimizer, `optax.amsgrad` corrects the bias before it computes
    :math:`\hat v` and adds :math:`\epsilon`. With `weight_decay`, each step first adds
    `weight_decay * params` to the gradient. The optimizer sends nothing, and also works
    without workers. See :doc:`/papers/apam`.

    The optional `projection` :math:`P` maps the pytree of parameters to the nearest
    allowed values. An example is
    `lambda params: jax.tree.map(lambda x: jnp.clip(x, -1, 1), params)`. It must limit
    each entry separately. Each entry has its own step size, so with a projection onto a
    ball or a simplex, training can get stuck away from the optimum.

    Raises:
      ValueError: If `b1` or `b2` is outside [0, 1), or if `learning_rate`, `eps`, or
        `weight_decay` is negative or not finite.
      ValueError: If `update` gets no `params`, although `weight_decay` or `projection`
        is given.

    References:
      Xu et al., "Parallel and distributed asynchronous adaptive stochastic gradient
      methods", Mathematical Programming Computation 2023, equations (3) to (6).

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp
      >>> tx = dj.amsgrad(0.1)
      >>> updates, state = tx.update(jnp.array([4.0, -2.0]), tx.init(jnp.zeros(2)))
      >>> bool(jnp.allclose(updates, jnp.array([-0.1, 0.1])))
      True
    """
    check_learning_rate(learning_rate)
    b1 = check_interval("b1", b1, 0.0, 1.0, closed="left")
    b2 = check_interval("b2", b2, 0.0, 1.0, closed="left")
    eps = check_interval("eps", eps, 0.0, float("inf"))
    parts = [
        _scale_by_amsgrad(b1, b2, eps),
        optax.scale_by_learning_rate(learning_rate),
    ]
    if weight_decay is not None:
        decay = check_interval("weight_decay", weight_decay, 0.0, float("inf"))
        parts.insert(0, _add_decayed_weights(decay))
    if projection is not None:
        # A projection that couples entries would have to take their step sizes into
        # account, but `projection` receives only the parameters.
        return optax.chain(*parts, project(projection))
    return Elementwise(*optax.chain(*parts))


def _add_decayed_weights(
    decay: float | jax.Array,
) -> optax.GradientTransformationExtraArgs:
    """Adds the decayed parameters to the gradient, in the dtype of the gradient.

    Unlike `optax.add_decayed_weights`, it accepts parameters of a wider dtype than an
    injected decay rate, such as a master's iterate.
    """

    def update(updates, params):
        params = require_params(params, "amsgrad with weight_decay")

        def add(g, x):
            return g + (fitted(decay, x) * x).astype(g.dtype)

        return jax.tree.map(add, updates, params)

    return optax.with_extra_args_support(optax.stateless(update))


def _scale_by_amsgrad(
    b1: float | jax.Array, b2: float | jax.Array, eps: float | jax.Array
) -> optax.GradientTransformationExtraArgs:
    def init_fn(params):
        zeros = [jax.tree.map(wide_zeros, params) for _ in range(3)]
        return ScaleByAmsgradState(jnp.zeros([], jnp.int32), *zeros)

    def update_fn(updates, state, params=None, **extra_args):
        count = optax.safe_increment(jnp.asarray(state.count))
        # The moments m, v and v hat, in at least float32.
        gradient = jax.tree.map(wide, updates)
        mean = jax.tree.map(lambda m, g: _toward(m, g, b1), state.mean, gradient)
        square = jax.tree.map(
            lambda v, g: _toward(v, _squared(g), b2), state.square, gradient
        )
        largest = jax.tree.map(jnp.maximum, state.largest, square)
        # The bias correction sqrt(1 - b2^k) / (1 - b1^k).
        steps = jnp.asarray(count, jnp.result_type(float))
        first, second = (1 - fitted(b, steps) ** steps for b in (b1, b2))
        factor = jnp.sqrt(second) / first

        def direction(m, v, g):
            root = safe_sqrt(v) + fitted(eps, v)
            # With eps = 0, an entry without gradients so far would yield 0 / 0.
            step = factor.astype(m.dtype) * m / jnp.where(root > 0, root, 1)
            return step.astype(jnp.result_type(g))

        updates = jax.tree.map(direction, mean, largest, updates)
        return updates, ScaleByAmsgradState(count, mean, square, largest)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _squared(x: jax.Array) -> jax.Array:
    """Returns the squared magnitudes of real or complex entries, in their dtype."""
    return (x * x.conj()).real.astype(x.dtype)


def _toward(old: jax.Array, new: jax.Array, decay: float | jax.Array) -> jax.Array:
    """Returns the next value of an exponential moving average."""
    return fitted(decay, old) * old + fitted(1 - decay, new) * new


def project(
    projection: Callable[[optax.Params], optax.Params],
) -> optax.GradientTransformationExtraArgs:
    r"""Keeps parameters in an allowed set by projecting them after each update.

    The function `projection`, or :math:`P`, maps parameters into that set. With the
    incoming update :math:`u`, the parameters :math:`x` become

    .. math:: x \leftarrow P(x + u)

    `optax.projections` has functions that can serve as :math:`P`. After an optimizer
    that scales each entry separately, such as Adam, use only projections that limit
    each entry separately, such as clipping. For the reason, see `dj.amsgrad`.

    Place this transformation last in a chain. The updated parameters are then in the
    set, up to rounding. Some algorithms keep a separate model, which `dj.eval_params`
    and `dj.Workers.model` return. The projection does not reach that model, so it can
    diverge. To avoid this:

    - With `dj.detached_sgd`, pass `detach=0.6`, and keep `period=1` and float32
      parameters. The model for evaluation can lie outside the set by one step,
      so apply `projection` to it. Or use `dj.ef_sgd` with its default arguments.
    - With `dj.sgd_ia` or `dj.asynchronous`, chain `project` to the optimizer that you
      pass to the algorithm. `dj.apam` has the argument `projection` for this.

    Raises:
      TypeError: If `projection` is not a function.
      ValueError: If `update` gets no `params`.

    Example:
      >>> import decentral_jax as dj, jax.numpy as jnp, optax
      >>> tx = optax.chain(optax.sgd(1.0), dj.project(lambda x: jnp.clip(x, -1, 1)))
      >>> params = jnp.zeros(2)
      >>> tx.update(jnp.array([5.0, 0.5]), tx.init(params), params)[0]
      Array([-1. , -0.5], dtype=float32)
    """
    if not callable(projection):
        raise TypeError(
            f"projection must be a function of parameters, got {projection!r}: if you "
            "use optax.inject_hyperparams, which treats functions as schedules, pass "
            'static_args=("projection",) to it.'
        )

    def update(updates, params):
        params = require_params(params, "project")
        ends = projection(optax.apply_updates(params, updates))
        return jax.tree.map(jnp.subtract, ends, params)

    return optax.with_extra_args_support(optax.stateless(update))
