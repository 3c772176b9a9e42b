"""Checks of your own algorithm or optimizer, to call in your tests."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from decentral_jax._core import checks
from decentral_jax._core.keys import is_key
from decentral_jax._traffic.one_period import communication_costs
from decentral_jax._workers import Workers
from decentral_jax.testing._trials import check_optimizer

__all__ = ["check_method", "check_optimizer"]

# The least number of steps of a check, and the number of parameters.
STEPS, SIZE = 26, 10

# Steps in which to look for new kinds of messages if the traffic has no period.
HORIZON = 1000


def check_method(
    tx: optax.GradientTransformation,
    rule: Callable[[Callable[..., np.ndarray], np.ndarray, int], np.ndarray],
    num_workers: int | Mapping[str, int] = 8,
    *,
    bytes_sent: float | Sequence[float] | None = None,
    atol: float = 1e-5,
    steps: int | None = None,
) -> None:
    """Checks that your algorithm takes the same steps as your NumPy version of it.

    The check trains a model of ten parameters with both, and compares the parameters
    after each step. It does so on one device, with several workers on each of several
    devices, and on as many devices as possible, so run it with eight real or fake ones.
    It also checks that the state survives a checkpoint, and that a step in bfloat16
    changes no dtype. :doc:`/compose` says how.

    Args:
      tx: The algorithm to check, as the optax transformation that each worker runs.
      rule: Your NumPy version, a function `rule(gradient, x, steps)`. `x` holds the
        initial parameters of all `n` workers, with shape `[n, 10]`. The function call
        `gradient(step, worker, params)` returns one worker's gradient, where `step`
        counts from 0. `rule` must return one array of shape `[steps + 1, n, 10]`. Entry
        `t` of this array holds the parameters after `t` steps, so entry 0 is `x`.
      num_workers: Number of workers `n`. For several axes of workers, pass a dictionary
        from their names to their sizes.
      bytes_sent: The bytes that you expect a worker to send in each step, for a model
        of two float32 arrays of shapes (4,) and (2, 3). Pass one number if all steps
        send the same. Otherwise, pass a list for one repetition of the pattern, which
        must cover a whole cycle of the topology. If no pattern repeats, set `steps`,
        and pass a list of that length. With None, the bytes are not checked.
      atol: Largest allowed difference between the parameters from `tx` and those from
        `rule`. To keep rounding errors small, let `rule` compute in float64.
      steps: Number of steps to compare, at least 2. The default is 26, or more if that
        is needed to cover each kind of message that `tx` sends in its first 1,000
        steps.

    Raises:
      AssertionError: If the results of `tx` and `rule` differ or are not finite, if the
        counted bytes differ from `bytes_sent`, or if `tx` calls a collective of
        `jax.lax` that fails with several workers on each of several devices.
      TypeError: If a step changes a dtype.

    Example:
      >>> import decentral_jax as dj, numpy as np, optax
      >>> ring = dj.topology.ring(4)
      >>> def rule(gradient, x, steps):
      ...     path = [x]
      ...     for t in range(steps):
      ...         x = x - [0.1 * gradient(t, i, x[i]) for i in range(4)]
      ...         path.append(x := ring.matrix @ x)
      ...     return np.array(path)
      >>> tx = optax.chain(optax.sgd(0.1), dj.gossip(ring, order="adapt_then_combine"))
      >>> dj.testing.check_method(tx, rule, num_workers=4, bytes_sent=80)
    """
    checks.check_optimizer("tx", tx)
    sizes = Workers(num_workers, devices=jax.devices()[:1]).sizes
    n = math.prod(sizes.values())
    if steps is None:
        steps = _enough_steps(tx, sizes)
    steps = checks.check_int("steps", steps, 2)
    losses = Losses.drawn(n, steps)
    expected = np.asarray(rule(losses.gradient, np.zeros((n, SIZE)), steps))
    if expected.shape != (steps + 1, n, SIZE):
        raise ValueError(
            f"rule must return parameters of shape {(steps + 1, n, SIZE)}, before each "
            f"step and after the last, got {expected.shape}."
        )
    # Two runs that end in NaN or infinity would count as equal.
    is_finite = np.isfinite(expected).all(axis=(1, 2))
    if not is_finite.all():
        raise AssertionError(
            f"rule returns parameters that are not finite in row {is_finite.argmin()}, "
            "which nothing can be compared with: look for a division by 0, or lower "
            "the learning rate of tx and rule."
        )
    if bytes_sent is not None:
        params = unflatten(jnp.zeros(SIZE, jnp.float32))
        costs = communication_costs(tx, params, steps, axis_sizes=sizes)
        if costs.period is not None:
            costs = communication_costs(tx, params, axis_sizes=sizes)
        np.testing.assert_allclose(costs.bytes_sent, bytes_sent, err_msg="bytes")
    for count in _device_counts(sizes):
        workers = Workers(num_workers, devices=jax.devices()[:count])
        _check_trace(tx, workers, losses)
        found = np.moveaxis(_path(tx, workers, losses).reshape(n, steps, SIZE), 1, 0)
        where = f"tx and rule differ, with the workers on {count} of the devices"
        np.testing.assert_allclose(found, expected[1:], 0, atol, err_msg=where)


def _device_counts(sizes: Mapping[str, int]) -> list[int]:
    """Returns 1, the fewest devices that divide each axis, and the most that fit."""
    available, n = len(jax.devices()), math.prod(sizes.values())
    counts = {1, max(k for k in range(1, available + 1) if n % k == 0)}
    # `Workers` divides an axis only after those before it have a device per worker.
    before = 1
    for size in sizes.values():
        parts = next((k for k in range(2, size + 1) if size % k == 0), 1)
        counts.add(before * parts)
        before *= size
    return sorted(count for count in counts if count <= available)


def _check_trace(
    tx: optax.GradientTransformation, workers: Workers, losses: "Losses"
) -> None:
    """Checks that a step can be traced in the workers' layout, and keeps its dtypes."""
    half = _inputs(tx, workers, losses, jnp.bfloat16)
    try:
        # The scan raises an error if a step changes a dtype.
        jax.eval_shape(workers.spmd(training(tx)), *half)
    except NameError as error:
        # A name that is unbound even on one device is misspelled.
        if workers.num_devices == 1 or "unbound axis name" not in str(error):
            raise
        raise AssertionError(
            f"tx fails with {workers.num_workers} workers on {workers.num_devices} "
            "devices, because the collectives of jax.lax do not work with several "
            "workers on each of several devices: call dj.send_to_neighbors or dj.mix "
            "in place of ppermute, dj.average in place of pmean and psum, and "
            "dj.worker_index in place of axis_index. In place of axis_size, take "
            "topology.num_workers. For all_gather and all_to_all, call "
            "dj.send_to_neighbors with dj.topology.complete(n)."
        ) from error


def _enough_steps(tx: optax.GradientTransformation, sizes: Mapping[str, int]) -> int:
    """Returns a number of steps in which every kind of exchange takes place."""
    params = unflatten(jnp.zeros(SIZE, jnp.float32))
    costs = communication_costs(tx, params, HORIZON, axis_sizes=sizes)
    needed = costs.period
    if needed is None:
        if not costs.bytes_sent.any():
            raise ValueError(
                f"tx sends nothing in its first {HORIZON} steps, so the check would "
                "end before the first exchange: pass steps, a number beyond it."
            )
        # The traffic changes, as after a warm-up: go up to the last new kind of step.
        needed = 1 + max(map(costs.steps.index, costs.steps))
    # A second period shows what an exchange has left in the state.
    return STEPS if needed <= STEPS else 2 * needed + 2


class Losses(NamedTuple):
    """Quadratics that differ between workers, with fresh noise in each step."""

    curvature: Any  # [n, SIZE]
    optimum: Any  # [n, SIZE]
    noise: Any  # [n, steps, SIZE]

    @classmethod
    def drawn(cls, num_workers: int, steps: int = STEPS) -> "Losses":
        """Draws the losses of some workers, always the same."""
        rng = np.random.default_rng(0)
        return cls(
            rng.uniform(0.5, 1.5, (num_workers, SIZE)),
            rng.normal(size=(num_workers, SIZE)),
            rng.normal(size=(num_workers, steps, SIZE)),
        )

    def gradient(self, t: int, i: int, x: np.ndarray) -> np.ndarray:
        """Returns the gradient of worker i in step t at x."""
        return self.curvature[i] * (x - self.optimum[i]) + self.noise[i, t]


def flatten(tree: Any) -> jax.Array:
    """Returns the parameters as one vector."""
    return jnp.concatenate([leaf.ravel() for leaf in jax.tree.leaves(tree)])


def unflatten(x: Any) -> dict[str, Any]:
    """Returns parameters in two leaves."""
    return {"bias": x[:4], "kernel": x[4:].reshape(2, 3)}


def training(tx: optax.GradientTransformation) -> Callable[..., Any]:
    """Returns one worker's run: from params and state to these, and to its path."""

    def run(carry, losses):
        curvature, optimum, noise = losses

        def step(carry, noise_now):
            params, state = carry
            gradient = curvature * (flatten(params) - optimum) + noise_now
            updates, state = tx.update(unflatten(gradient), state, params)
            new = optax.apply_updates(params, updates)
            return (new, state), flatten(new)

        return lax.scan(step, carry, noise)

    return run


def _inputs(tx: Any, workers: Workers, losses: Losses, dtype: Any) -> tuple[Any, Any]:
    """Returns the first params and states of all workers, and their losses."""
    params = unflatten(jnp.zeros(SIZE, dtype))
    parts = [x.reshape(*workers.shape, *x.shape[1:]).astype(dtype) for x in losses]
    return workers.replicate((params, tx.init(params))), workers.shard(parts)


def _path(tx: Any, workers: Workers, losses: Losses) -> np.ndarray:
    """Returns the parameters of all workers after each step, in two programs."""
    carry, halves = None, []
    for noise in np.array_split(losses.noise, 2, axis=1):
        start, given = _inputs(tx, workers, losses._replace(noise=noise), jnp.float32)
        start = start if carry is None else workers.shard(carry)
        carry, path = workers.spmd(training(tx))(start, given)
        halves.append(path)
        carry = jax.tree.map(lambda x: x if is_key(x) else np.asarray(x), carry)
    return np.concatenate(halves, axis=-2)
