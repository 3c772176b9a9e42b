"""torchft's streaming DiLoCo with Muon as its outer optimizer, for the simulation.

`dj.diloco` cannot stand in for it: its fragments are rows of all matrices, whereas
torchft's are whole ones, which Muon orthogonalizes. `torch_model.OuterMuon` is the
optimizer of the clocked program.
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from benchmarks.race.task import outer_rate_share
from experiments.training.loop import AXIS


class Outer(NamedTuple):
    """What a machine holds for one array of the model."""

    common: jax.Array  # its value after the last outer step
    momentum: jax.Array
    pseudo_gradient: jax.Array  # the mean that was sent last


def outer_step(
    outer: Outer, is_kernel: bool, share: Any, settings: dict[str, Any]
) -> Outer:
    """Takes a step of Muon for a kernel, or else one of Nesterov's at the rate 1."""
    momentum = settings["momentum"] * outer.momentum + outer.pseudo_gradient
    step: Any = outer.pseudo_gradient + settings["momentum"] * momentum
    if is_kernel:
        orthogonalize = optax.contrib.scale_by_muon(beta=0.0)
        step, _ = orthogonalize.update(step, orthogonalize.init(step))
        step *= 0.2 * max(momentum.shape) ** 0.5
        step += settings["outer_decay"] * outer.common
        step *= settings["outer_rate"] * share
    return outer._replace(common=outer.common - step, momentum=momentum)


def exchange(settings: dict[str, Any]) -> optax.GradientTransformation:
    """Constructs the exchange, which follows the inner optimizer in a chain."""
    period = settings["period"]
    fragments = settings["fragments"]
    shares = [outer_rate_share(k, settings) for k in range(settings["steps"] + 1)]

    def init_fn(params):
        return jnp.int32(0), [Outer(x, 0 * x, 0 * x) for x in jax.tree.leaves(params)]

    def update_fn(updates, state, params=None):
        count, outers = state
        count = lax.pmax(count, AXIS) + 1  # unbatched, so that `cond` stays a branch

        def send(own, outer):
            mean = lax.pmean(outer.common - own, AXIS)
            return own, outer._replace(pseudo_gradient=mean)

        def adopt(is_kernel, own, outer):
            outer = outer_step(outer, is_kernel, jnp.asarray(shares)[count], settings)
            return outer.common + settings["blend"] * (own - outer.common), outer

        leaves, tree = jax.tree.flatten_with_path(optax.tree.add(params, updates))
        pairs = [(x, outer) for (_, x), outer in zip(leaves, outers, strict=True)]
        largest_first = sorted(range(len(leaves)), key=lambda i: -leaves[i][1].size)
        for rank, i in enumerate(largest_first):
            is_kernel = "kernel" in jax.tree_util.keystr(leaves[i][0])
            arrival = (rank % fragments + 1) * period // fragments
            for step, act in (
                (arrival - settings["delay"], send),
                (arrival, functools.partial(adopt, is_kernel)),
            ):
                is_due = (count - step) % period == 0
                pairs[i] = lax.cond(is_due, act, lambda *same: same, *pairs[i])
        moved = tree.unflatten([own for own, _ in pairs])
        return optax.tree.sub(moved, params), (count, [outer for _, outer in pairs])

    return optax.GradientTransformation(init_fn, update_fn)
