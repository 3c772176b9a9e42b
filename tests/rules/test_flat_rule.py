"""Parts of the flat rule. The tests of its users compare whole runs."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from decentral_jax._rules import flat_rule
from decentral_jax._rules.flat_rule import Move, Rule, flattened
from decentral_jax.transforms._outer_steps import _flat_streaming
from tests.reference import flat


@pytest.mark.each_commit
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


@pytest.mark.each_commit
def test_a_row_that_shrinks_slowly_and_hardly_turns_keeps_shrinking():
    row, turn = np.float32([[[0.6, 0.8]], [[8e-4, -6e-4]]])
    move = Move(turn, growths=jnp.array([[-0.02]]), agreement=jnp.array(1 / 8))
    step, _ = flat_rule.outer_step(row, 0 * row, move, Rule(), steps=16)
    expected, _ = flat.outer_step(row, 0 * row, turn, [-0.02], 1 / 8, 16, np.inf)
    np.testing.assert_allclose(row - step, expected, rtol=1e-5)
    assert np.linalg.norm(row - step) < 0.982


# Squares vanish below 1e-19, or on a GPU below 1e-23, and overflow above 1e19.
POWERS = np.ldexp(np.float32(1), np.arange(-100, 100))[:, None, None]


def normal(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


@pytest.mark.each_commit
@pytest.mark.parametrize("shape", [(64, 8), (8, 64)])
def test_flattening_does_not_depend_on_the_unit(shape):
    matrix = normal(0, *shape)
    results = jax.jit(jax.vmap(lambda x: flattened(x, 5)))(POWERS * matrix)
    np.testing.assert_allclose(results / POWERS - flattened(matrix, 5), 0, atol=1e-4)


@pytest.mark.each_commit
def test_each_tile_is_flattened_in_its_own_unit():
    first, second = normal(0, 2, 8, 32)
    tiles = jnp.repeat(jnp.arange(2), 8)[:, None]

    def both(power):
        flat = flattened(jnp.concatenate([power * first, second]), 5, tiles)
        return jnp.concatenate([flat[:8] / power, flat[8:]])

    expected = np.concatenate([flattened(first, 5), flattened(second, 5)])
    results = np.asarray(jax.jit(jax.vmap(both))(POWERS))
    np.testing.assert_allclose(results - expected, 0, atol=1e-4)


def test_the_part_along_a_faded_row_is_no_longer_than_the_change():
    rows = POWERS[:130] * normal(0, 16, 64)
    change = normal(0, 16, 64)[None]
    parts = np.asarray(flat_rule.nearest_multiples(change, rows)) * rows
    assert np.all(np.abs(parts) <= 1.001 * np.abs(change))


@pytest.mark.each_commit
def test_rows_rest_although_the_division_is_inexact(monkeypatch):
    """On a GPU, a quotient may be off by two units of its last digit."""
    exact = flat_rule._divided
    monkeypatch.setattr(flat_rule, "_divided", lambda *x: exact(*x) * (1 + 2**-22))
    rows = jnp.asarray(normal(0, 6, 16))
    moves = np.float32(np.arange(6) < 2)[:, None]
    move = Move(0.01 * moves * normal(1, 6, 16), 0.01 * moves, jnp.array(1 / 8))
    step, _ = flat_rule.outer_step(rows, 0 * rows, move, Rule(), steps=16)
    assert step[:2].all()
    assert not step[2:].any()
