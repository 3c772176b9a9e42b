"""`init` and `update` run a user's optimizer only on what the user has passed."""

import inspect
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.layouts import named, nested_vmap
from tests.support.registry import ALGORITHMS, CENTRAL

PARAMS = np.linspace(1, 2, 16, dtype="float32").reshape(2, 8)
STEPS = 12
FEEDBACK = dj.error_feedback(dj.compression.quantize(4))
# Functions from an optimizer to an algorithm, and the shapes of their workers.
PLACES = {
    name: (lambda tx, x=algorithm: x.build(tx, **x.arguments), algorithm.shape)
    for name, algorithm in ALGORITHMS.items()
    if "optimizer" in inspect.signature(algorithm.build).parameters
}
PLACES["outer"] = lambda tx: dj.diloco(0.1, period=2, outer=tx, exchange=FEEDBACK), 8


def pruning_sgd(calls):
    """Returns an optimizer with a mask from NumPy, which logs each of its steps."""

    def init(params):
        masks = jax.tree.map(lambda x: np.float32(np.abs(x) > 1.5), params)
        return masks, params  # a copy of the parameters invites suspicion

    def update(grads, state, params=None):
        jax.debug.callback(lambda: calls.append("step"))
        return jax.tree.map(lambda g, mask: -0.1 * mask * g, grads, state[0]), state

    return optax.GradientTransformation(init, update)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        *(name for name in CENTRAL if name in PLACES),
        "defacto",
        "ef21",
        "scaffold",
        "ringmaster",
        "outer",
    ],
)
def test_an_optimizer_may_use_numpy_and_runs_only_in_real_steps(name, monkeypatch):
    build, shape = PLACES[name]
    calls = []
    monkeypatch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread"))
    tx = build(pruning_sgd(calls))
    first_state = tx.init(jnp.asarray(PARAMS))

    def step(carry, _):
        params, state = carry
        updates, state = tx.update(params, state, params)
        return (params + updates, state), None

    def train(params):
        return jax.lax.scan(step, (params, first_state), length=STEPS)[0][0]

    params = np.broadcast_to(PARAMS, (*named(shape).values(), *PARAMS.shape))
    compiled = jax.jit(nested_vmap(train, shape)).lower(params).compile()
    jax.effects_barrier()
    assert not calls
    jax.block_until_ready(compiled(params))
    jax.effects_barrier()
    assert 0 < len(calls) <= STEPS
