"""Parts of the flat rule. The tests of its users compare whole runs."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from decentral_jax._rules import flat_rule
from decentral_jax._rules.flat_rule import Move, Rule, flattened
from decentral_jax.transforms._outer_steps import _flat_streaming
from tests.reference import flat


def test_flattening_evens_out_the_singular_values_at_the_same_norm():
    left, _, right = np.linalg.svd(np.random.default_rng(0).normal(size=(40, 16)))
    matrix = (left[:, :16] * np.geomspace(1, 0.01, 16) @ right).astype("float32")
    matrix[3] = 0
    result = jax.jit(flattened, static_argnums=1)(matrix, 5)
    values = np.linalg.svdvals(result)
    assert values.max() < 1.8 * values.min()
    assert np.linalg.norm(result) == pytest.approx(np.linalg.norm(matrix), rel=1e-5)
    assert not result[3].any()


@pytest.mark.long
def test_weight_decay_does_not_multiply_the_angles_of_enlarged_turns():
    """The steps are noise of one length, as those of AdamW nearly are."""
    shape, period = (4, 32), 16

    @jax.jit
    def angle(workers, decay, reach):
        rule = Rule(reach=reach)
        shares = jnp.where(jnp.arange(8.0) < workers, 1 / workers, 0)

        def exchange(state, key):
            common, momentum = state
            differences = decay * common + jax.random.normal(key, (8, *shape))
            changes = jax.vmap(flat_rule.change, (None, 0))(common, differences)
            like = jax.ShapeDtypeStruct(shape, common.dtype)
            move = flat_rule.decoded(flat_rule.merge(changes, shares, like, rule), like)
            step, momentum = flat_rule.outer_step(
                common, momentum, move, rule, steps=period
            )
            turn = flat_rule.gain(move.agreement, rule) * jnp.linalg.norm(move.turn)
            return (common - step, momentum), turn / jnp.linalg.norm(common - step)

        keys = jax.random.split(jax.random.key(0), 600)
        start = jnp.ones(shape), jnp.zeros(shape)
        return jax.lax.scan(exchange, start, keys)[1][-200:].mean()

    # With the workers' own lengths, two have 2.1 times the angle, and eight the reach.
    for decay in 0.006, 0.015:  # in a period
        for reach in Rule().reach, _flat_streaming.RULE.reach:
            alone, two, eight = (angle(n, decay, reach) for n in (1.0, 2.0, 8.0))
            assert 0.8 * alone < two < 1.2 * alone
            assert 0.8 * alone < eight < 0.6 * reach * alone


@pytest.mark.medium
def test_a_row_that_shrinks_faster_than_by_any_weight_decay_keeps_doing_so():
    row, turn = np.float32([[0.6, 0.8]]), np.float32([[0.008, -0.006]])
    move = Move(turn, growths=np.float32([[-0.5]]), agreement=np.float32(1 / 8))
    outer_step = jax.jit(lambda *x: flat_rule.outer_step(*x, Rule(), steps=4))
    step, _ = jax.device_get(outer_step(row, 0 * row, move))
    assert 0.5 < np.linalg.norm(row - step) < 0.52


def test_a_row_that_shrinks_slowly_and_hardly_turns_keeps_shrinking():
    row, turn = np.float32([[[0.6, 0.8]], [[8e-4, -6e-4]]])
    move = Move(turn, growths=jnp.array([[-0.02]]), agreement=jnp.array(1 / 8))
    step, _ = flat_rule.outer_step(row, 0 * row, move, Rule(), steps=16)
    expected, _ = flat.outer_step(row, 0 * row, turn, [-0.02], 1 / 8, 16, np.inf)
    np.testing.assert_allclose(row - step, expected, rtol=1e-5)
    assert np.linalg.norm(row - step) < 0.982
