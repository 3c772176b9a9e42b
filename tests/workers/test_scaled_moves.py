"""A step that scales the move to an exchanged model is told so."""

import jax
import jax.numpy as jnp
import optax
import pytest

import decentral_jax as dj
from decentral_jax._core.checks import warn_once

pytestmark = pytest.mark.usefixtures("standard_promotion")

ALGORITHMS = {
    "send_less": lambda: dj.send_less(0.1, ratio=30, num_steps=100),
    "streaming": lambda: dj.send_less(0.1, ratio=30, num_steps=100, streaming=True),
    "diloco": lambda: dj.diloco(0.1, period=2),
    "d_psgd": lambda: dj.d_psgd(0.1, dj.topology.ring(4)),
    "accumulated": lambda: dj.accumulate(dj.local_sgd(0.1, period=2), 2),
}
SCHEDULE = optax.scale_by_schedule(lambda step: 1 / (1 + step))


def is_told(tx, caplog):
    def step(params, state, average):
        updates, state = tx.update(params - 1, state, params)
        # Monitoring, which also multiplies the updates.
        average = 0.9 * average + 0.1 * updates
        return optax.apply_updates(params, updates), state, average

    workers, params = dj.Workers(4, devices=jax.devices()[:1]), jnp.zeros(64)
    warn_once.cache_clear()
    caplog.clear()
    workers.spmd(step).eval_shape(*workers.replicate((params, tx.init(params), params)))
    return "chain that part into the optimizer" in caplog.text


@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_rate_after_an_algorithm_is_named(name, caplog):
    assert is_told(optax.chain(ALGORITHMS[name](), SCHEDULE), caplog)
    assert not is_told(optax.chain(SCHEDULE, ALGORITHMS[name]()), caplog)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("last", "scales"),
    [
        (optax.clip_by_global_norm(1.0), True),
        (optax.zero_nans(), False),
        (optax.stateless(lambda updates, _: updates * (jnp.arange(64) < 9)), False),
    ],
    ids=["clipping", "guard", "pruning"],
)
def test_only_a_common_factor_counts(last, scales, caplog):
    assert is_told(optax.chain(ALGORITHMS["d_psgd"](), last), caplog) == scales


def test_a_rate_may_follow_an_exchange_of_gradients(caplog):
    assert not is_told(optax.chain(dj.average_gradients(), SCHEDULE), caplog)
