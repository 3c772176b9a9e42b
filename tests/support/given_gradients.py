"""Runs of an algorithm whose gradients do not depend on the parameters."""

import functools
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

import decentral_jax as dj
from decentral_jax.testing import SIZE, flatten, unflatten
from tests.support.layouts import LAYOUTS, named
from tests.support.registry import ALGORITHMS

WORKERS, STEPS = 8, 120
# Two unrelated models, which bfloat16 represents exactly.
INITIAL, WEIGHTS = np.random.default_rng(0).integers(-64, 64, (2, SIZE)) / 64


class Run(NamedTuple):
    """The models of a run."""

    first: Any  # [WORKERS, SIZE]: the model to evaluate before the first step
    path: Any  # [WORKERS, STEPS, SIZE]: the parameters after each step
    last: Any  # [WORKERS, SIZE]: the model to evaluate after the last step


def noise():
    """Returns small gradients of all workers in all steps."""
    return 0.01 * np.random.default_rng(1).normal(size=(WORKERS, STEPS, SIZE))


def runner(tx, shape=WORKERS, dtype="float32"):
    """Returns a function that trains from `WEIGHTS`, and is compiled only once."""
    axis_name = tuple(named(shape))

    def tree(x):
        return unflatten(x.astype(dtype))

    def worker(initial, gradients, shifts, restarts, active):
        def step(carry, inputs):
            gradient, shift, restart, active = inputs
            params = optax.apply_updates(carry[0], tree(shift))
            state = optax.tree.where(restart, tx.init(params), carry[1])
            extra_args = {} if active is None else {"active": active}
            updates, state = tx.update(tree(gradient), state, params, **extra_args)
            params = optax.apply_updates(params, updates)
            return (params, state), flatten(params)

        def model(params, state):
            return flatten(dj.eval_params(state, params, axis_name))

        start = tree(jnp.asarray(WEIGHTS)), tx.init(tree(initial))
        end, path = lax.scan(step, start, (gradients, shifts, restarts, active))
        return Run(model(*start), path, model(*end))

    compiled = LAYOUTS["vmap"](worker, shape)

    def run(gradients, *, initial=WEIGHTS, shifted=None, restarted=None, active=None):
        """Trains with a state that `init` has made of `initial`.

        Before step `shifted`, 1 is added to all parameters. Before step `restarted`,
        `init` makes a new state. `active` has a Boolean per worker and step.
        """
        steps = np.tile(np.arange(STEPS), (WORKERS, 1))
        arrays = (
            np.tile(initial, (WORKERS, 1)),
            gradients,
            (steps == shifted)[..., None],
        )
        arrays = [np.float32(x) for x in arrays]
        arrays[-1] = np.repeat(arrays[-1], SIZE, -1)
        found = compiled(*arrays, steps == restarted, active)
        return Run(*(np.asarray(x, np.float64) for x in found))

    return run


@functools.cache
def registered(name, dtype="float32"):
    """Returns the `runner` of an algorithm, with plain SGD and no weight decay."""
    algorithm = ALGORITHMS[name]
    arguments = dict(algorithm.arguments)
    arguments.pop("weight_decay", None)
    optimizer = 0.1 if algorithm.local is None else optax.sgd(0.1)
    return runner(algorithm.build(optimizer, **arguments), algorithm.shape, dtype)
