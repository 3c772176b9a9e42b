"""Short runs of `send_less` and of its parts."""

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from tests.support.layouts import LAYOUTS, batched

N = 4


def outputs(tx, inputs, params):
    """Returns the results of `update` for inputs [workers, steps, ...], and the states.

    The parameters stay as they are.
    """

    def worker(inputs):
        def step(state, updates):
            updates, state = tx.update(updates, state, params)
            return state, (updates, state)

        start = batched(tx.init(params), jax.tree.leaves(inputs)[0])
        return lax.scan(step, start, inputs)[1]

    num_workers = len(jax.tree.leaves(inputs)[0])
    return jax.device_get(LAYOUTS["vmap"](worker, num_workers)(inputs))


# Parameters, and changes at a right angle to them, of which only one worker has any.
ALONG, ACROSS = jnp.array([3.0, 0.0]), np.float32([0, 1])


def of_one_worker(change, steps):
    """Returns changes [N, steps, ...] with the mean `change` and agreement 1 / N."""
    changes = np.zeros((N, steps, *change.shape), np.float32)
    changes[0] = N * change
    return changes
