"""The default outer optimizer of `diloco` suits its exchange."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax import compression

pytestmark = pytest.mark.usefixtures("standard_promotion")

PUBLISHED = optax.sgd(0.7, momentum=0.9, nesterov=True)
TARGETS = np.random.default_rng(0).standard_normal((4, 64), np.float32)
BLOCKS = dj.error_feedback(compression.random_block(8))
FOUR_BITS = dj.error_feedback(compression.quantize(4))


def trained(exchange, outer=None):
    tx = dj.diloco(0.01, period=5, exchange=exchange, outer=outer)

    def train(target):
        def step(carry, _):
            params, state = carry
            updates, state = tx.update(params - target, state, params)
            return (params + updates, state), params

        params = jnp.full(64, 3.0)
        return jax.lax.scan(step, (params, tx.init(params)), length=1000)[1]

    return jax.jit(jax.vmap(train, axis_name="workers"))(TARGETS).mean(0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [BLOCKS, optax.chain(BLOCKS), dj.measure_agreement(BLOCKS)],
    ids=["alone", "chained", "measured"],
)
def test_late_changes_do_not_diverge(exchange):
    def error(outer):
        return np.abs(trained(exchange, outer)[-1] - TARGETS.mean(0)).max()

    assert error(None) < 0.5
    assert error(PUBLISHED) > 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [dj.average_gradients(), dj.measure_agreement(FOUR_BITS)],
    ids=["exact", "measured"],
)
def test_prompt_changes_keep_the_published_momentum(exchange):
    np.testing.assert_array_equal(trained(exchange), trained(exchange, PUBLISHED))


def test_a_state_of_the_published_momentum_fits():
    states = (
        dj.diloco(0.1, period=5, exchange=BLOCKS, outer=outer).init(TARGETS)
        for outer in (None, PUBLISHED)
    )
    assert len(set(map(jax.tree.structure, states))) == 1
