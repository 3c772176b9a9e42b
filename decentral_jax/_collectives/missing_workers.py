"""Simulates workers that miss an exchange."""

import jax
import jax.numpy as jnp

from decentral_jax._collectives.axis import AxisName, WorkerAxis
from decentral_jax._core.checks import check_int


def sample_active(
    step: jax.typing.ArrayLike,
    missing: int,
    *,
    seed: int = 0,
    axis_name: AxisName = "workers",
) -> jax.Array:
    """Simulates missing workers: returns whether this worker takes part in an exchange.

    In each round of communication, a fixed number of workers are missing. They are
    drawn uniformly at random, with an independent draw for each round.

    Args:
      step: Number of the round, such as `t // 16` in training step `t` if the workers
        communicate every 16 steps. It must be equal on all workers.
      missing: Number of missing workers per round. It must be less than the number of
        workers.
      seed: Seed for the random choice.
      axis_name: Name of the worker axis.

    Returns:
      A Boolean scalar, which is False if this worker is missing. Pass it as `active` to
      `dj.mix`, or to the `update` of an algorithm that :doc:`/reference/topologies`
      lists as accepting it.

    Example:
      >>> import decentral_jax as dj, jax, jax.numpy as jnp
      >>> ring = dj.topology.ring(8)
      >>> def gossip(x, t):
      ...     return dj.mix(x, ring, active=dj.sample_active(t, missing=2))
      >>> mapped = jax.vmap(gossip, axis_name="workers", in_axes=(0, None))
      >>> mapped(jnp.arange(8.0), 0).mean()  # the mean is preserved
      Array(3.5, dtype=float32)
    """
    axis = WorkerAxis.bind(axis_name)
    missing = check_int("missing", missing, minimum=0)
    check_int("seed", seed, minimum=0)
    if missing >= axis.size:
        raise ValueError(
            f"missing={missing} must be fewer than the {axis.size} workers of the axis "
            f"{axis_name!r}."
        )
    step = axis.unvmap(jnp.asarray(step))
    key = jax.random.fold_in(jax.random.key(seed), step)
    # All workers draw the same permutation. Workers in the first places are missing.
    place = jax.random.permutation(key, jnp.arange(axis.size, dtype=jnp.int32))
    return place[axis.index] >= missing
