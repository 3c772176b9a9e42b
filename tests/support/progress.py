"""A compiled loop that shows how far a transformation moves a model in each step."""

import functools

import jax


@functools.cache
def with_progress(tx):
    """Returns all workers' steps from `(params, state)` along their gradients."""

    def step(carry, grads):
        params, state = carry
        updates, state = tx.update(0.01 * grads, state, params)
        return (params + updates, state), -updates.mean()

    return jax.jit(jax.vmap(lambda *x: jax.lax.scan(step, *x), axis_name="workers"))
