"""Compression that keeps zeros, and the scales of small arrays."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.reference.compression import block_quantize
from tests.support.compressors import normal
from tests.support.layouts import LAYOUTS
from tests.support.send_less_runs import outputs

C = dj.compression
N = 4
PLAIN = C.block_quantize(2, keep_zeros=False)
KEEPING = C.block_quantize(2)


def rounded(codec, x):
    return np.asarray(
        jax.jit(lambda x: codec.decompress(None, codec.compress(None, x), x))(x)
    )


def mean_of(compressor, leaves):
    """Returns the compressed mean of leaves with one row per worker."""
    tx = dj.error_feedback(compressor)
    means = LAYOUTS["vmap"](lambda x: tx.update(x, tx.init(x))[0], N)(leaves)
    return [np.asarray(x[0], "float32") for x in means]


def test_only_blocks_with_a_zero_get_a_level_for_it():
    x = normal((3 * 512 + 9,))
    x[512:1024:3] = 0
    found = rounded(KEEPING, x)
    assert not found[x == 0].any()
    np.testing.assert_allclose(found, block_quantize(x, 2, 512, True), rtol=1e-5)
    others = np.r_[:512, 1024 : x.size]
    np.testing.assert_array_equal(found[others], rounded(PLAIN, x)[others])


@pytest.mark.slow
@pytest.mark.parametrize("power", [1, 2])
def test_a_block_with_zeros_loses_as_little_as_three_levels_can(power):
    """Also with heavy tails, as if its rows had different scales."""
    x = normal((100, 512)) ** power * (np.arange(512) % 2 == 0)
    sizes = -np.sort(-np.abs(x))
    best = (np.cumsum(sizes, 1) ** 2 / np.arange(1, 513)).max(1)
    least_error = 1 - best.sum() / np.sum(x**2)
    error = np.sum((rounded(KEEPING, x) - x) ** 2) / np.sum(x**2)
    assert error == pytest.approx(least_error, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_what_is_not_finite_is_not_rounded_to_zero(bad):
    assert not np.isfinite(rounded(KEEPING, np.float32([0, 1, bad]))).all()


@pytest.mark.slow
@pytest.mark.parametrize("codec", [C.sign(), KEEPING], ids=str)
def test_a_small_leaf_trains_beside_one_whose_steps_are_a_thousand_times_longer(codec):
    tx = dj.ef_sgd(0.05, C.bidirectional(codec))
    sizes = [1, 1e-3]
    noise = [normal((N, 400, n), n) for n in (1024, 64)]

    def step(carry, noise):
        params, state = carry
        parts = zip(params, sizes, noise, strict=True)
        grads = [x - size * (1 + e) for x, size, e in parts]
        updates, state = tx.update(grads, state, params)
        return (optax.apply_updates(params, updates), state), None

    def train(noise):
        start = [jnp.zeros(x.shape[1:]) for x in noise]
        return dj.scan(step, (start, tx.init(start)), noise)[0][0]

    _, small = LAYOUTS["vmap"](train, N)(noise)
    assert np.sqrt(np.mean((np.asarray(small) / 1e-3 - 1) ** 2)) < 0.15


def test_one_bit_cannot_keep_zeros():
    assert not C.block_quantize(1).keep_zeros
    with pytest.raises(ValueError, match="pass bits=2"):
        C.block_quantize(1, keep_zeros=True)


@pytest.mark.slow
def test_similar_leaves_without_zeros_keep_their_numbers():
    """Neither padding nor a frozen leaf is a zero, and an outlier is no scale."""
    dtype = "float16"
    leaves = [normal((N, size), size).astype(dtype) for size in (700, 31)]
    leaves[0][:, 5] = 40
    leaves[1] /= 2
    leaves.insert(1, np.zeros((N, 9), dtype))
    expected = mean_of(C.bidirectional(PLAIN, balance=False), leaves)
    found = mean_of(C.bidirectional(KEEPING), leaves)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, 2e-3), found, expected)


@pytest.mark.slow
def test_with_balance_each_leaf_has_an_error_of_its_own_size():
    sizes = [1, 1e-4, 0.25, 1e-12, 0] * 20
    leaves = [size * (1 + normal((N, 40), i)) for i, size in enumerate(sizes)]

    def is_near(compressor):
        pairs = zip(mean_of(compressor, leaves), leaves, strict=True)
        norm = np.linalg.norm
        return [norm(x - y.mean(0)) <= 0.7 * norm(y.mean(0)) for x, y in pairs]

    assert all(is_near(C.bidirectional(KEEPING)))
    assert not all(is_near(C.bidirectional(KEEPING, balance=False)))


@pytest.mark.slow
def test_errors_and_scales_do_not_raise_each_other():
    """The worker that averages a scalar keeps n times the error of its mean."""
    num_workers = 32
    steps = 200
    sizes = {(): 1.0, (1,): 1e-4, (3,): 1e-2, (900,): 1.0, (40, 50): 1e-1}
    leaves = [
        size * (0.3 + normal((num_workers, steps, *shape), seed))
        for seed, (shape, size) in enumerate(sizes.items())
    ]
    leaves[3][..., ::2] = 0
    tx = dj.error_feedback(C.bidirectional(KEEPING))
    means, _ = outputs(tx, leaves, [x[0, 0] for x in leaves])
    for mean, given, size in zip(means, leaves, sizes.values(), strict=True):
        unsent = np.cumsum(given.mean(0) - mean[0], 0)
        assert np.sqrt(np.mean(unsent**2)) < size
