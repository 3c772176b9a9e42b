"""Codecs: what each of them keeps of an array, and how it is restored."""

import functools
import math
import re

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import strategies as st
from jax import lax

import decentral_jax as dj
from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax.compression import _selection, _top_one
from decentral_jax.compression._quantization import _is_counted, _uniform
from tests.reference import compression
from tests.support.compressors import PAYLOADS, normal
from tests.support.layouts import LAYOUTS, equations

C = dj.compression
KEY = jax.random.key(0)
CODECS = [compressor for compressor in PAYLOADS if isinstance(compressor, C.Codec)]


def selections(key, x, other, ratio):
    """Applies every operation of the selections and of `top_k` to two arrays."""
    positions = jnp.arange(x.size, dtype=jnp.int32).reshape(x.shape)
    found = {}
    for compressor in (C.random_block(ratio), C.random_k(ratio)):
        payload = compressor.compress(key, x)
        found[type(compressor).__name__] = (
            payload,
            compressor.compress(key, positions),
            compressor.decompress(key, payload, x),
            compressor.replace(key, other, payload),
            jnp.where(
                compressor.mask(key, x),
                compressor.decompress(key, payload, x),
                other,
            ),
        )
    top = C.top_k(ratio)
    payload = top.compress(key, x)
    found["TopK"] = (*payload, top.decompress(key, payload, x))
    return found


SELECT = jax.jit(selections, static_argnums=3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "ratio"),
    [((1,), 4.0), ((7,), 1.5), ((3, 4), 4.0), ((2, 1, 5), 1.0)],
)
@hypothesis.settings(max_examples=5, deadline=None)
@hypothesis.given(seed=st.integers(0, 2**32 - 1))
def test_selected_and_remaining_entries_sum_to_input(shape, ratio, seed):
    rng = np.random.default_rng(seed)
    x, other = rng.normal(size=(2, *shape)).astype(np.float32)
    found = jax.device_get(SELECT(jax.random.key(seed), x, other, ratio))
    size = max(1, math.ceil(x.size / ratio))
    for name, (payload, positions, dense, *replaced) in found.items():
        assert payload.shape == positions.shape == (size,), name
        assert len(set(positions.tolist())) == size, name
        # XLA is told that the positions of these codecs increase.
        assert name == "RandomBlock" or (np.diff(positions) > 0).all(), name
        np.testing.assert_array_equal(payload, x.reshape(-1)[positions], name)
        np.testing.assert_array_equal(dense + (x - dense), x, name)
        for base, got in zip((0 * x, *[other] * 2), (dense, *replaced), strict=False):
            expected = base.copy()
            expected.reshape(-1)[positions] = payload
            np.testing.assert_array_equal(got, expected, name)
    start, *_ = block = found["RandomBlock"][1]
    np.testing.assert_array_equal(block, (start + np.arange(size)) % x.size)
    left = np.delete(x.reshape(-1), found["TopK"][1])
    assert np.abs(found["TopK"][0]).min() >= np.abs(left).max(initial=0)


@pytest.mark.parametrize("codec", [C.random_block, C.random_k])
def test_all_entries_are_selected_equally_often(codec):
    """DEF's analysis assumes this. For blocks, it holds because they wrap around."""
    masks = jax.jit(jax.vmap(codec(4).mask, (0, None)))
    frequencies = np.mean(masks(jax.random.split(KEY, 4000), jnp.zeros(12)), axis=0)
    np.testing.assert_allclose(frequencies, 1 / 4, atol=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("over_keys", [None, 0])
def test_blocks_are_replaced_under_maps(over_keys):
    """With one shared key or one key per run, and with mapped and unmapped arrays."""
    block = C.random_block(4)
    keys = jax.random.split(KEY, 3)
    key = KEY if over_keys is None else keys
    x = np.arange(3 * 5 * 10, dtype=np.float32).reshape(3, 5, 10)
    payload = -np.ones((5, 3), np.float32)

    def workers(key, x):
        by_worker = jax.vmap(block.replace, (None, 0, 0))(key, x, payload)
        return by_worker, jax.vmap(block.replace, (None, None, 0))(key, x[0], payload)

    found = jax.device_get(jax.jit(jax.vmap(workers, (over_keys, 0)))(key, x))
    replace = jax.jit(block.replace)
    for run in range(3):
        k = KEY if over_keys is None else keys[run]
        for worker in range(5):
            expected = replace(k, x[run, worker], payload[worker])
            assert np.sum(np.asarray(expected) == -1) == 3
            np.testing.assert_array_equal(found[0][run, worker], expected)
            expected = replace(k, x[run, 0], payload[worker])
            np.testing.assert_array_equal(found[1][run, worker], expected)


@pytest.mark.slow
@pytest.mark.parametrize(("shape", "ratio"), [((4, 3, 5), 4), ((9,), 3), ((5, 3), 1.7)])
def test_blocks_on_tpu(shape, ratio, monkeypatch):
    """XLA there slices and writes whole rows, with the same result for each start."""
    block = C.random_block(ratio)

    def run(keys):
        x = jnp.arange(1.0, 1 + math.prod(shape)).reshape(shape)

        def operations(key, other):
            payload = block.compress(key, x)
            dense = block.decompress(key, payload, x)
            replaced = block.replace(key, other, payload)
            return payload, dense, replaced, block.mask(key, x)

        over_workers = jax.vmap(operations, (None, 0))
        return jax.vmap(over_workers, (0, None))(keys, -jnp.stack([x, 2 * x]))

    keys = jax.random.split(KEY, 200)
    expected = jax.jit(run)(keys)
    _, dense, _, mask = expected
    x = np.arange(1.0, 1 + math.prod(shape)).reshape(shape)
    np.testing.assert_array_equal(dense, np.where(mask, x, 0))
    monkeypatch.setattr(_selection, "on_tpu", lambda: True)
    found = jax.jit(lambda keys: run(keys))(keys)
    jax.tree.map(np.testing.assert_array_equal, found, expected)


@pytest.mark.slow
def test_top_one_chooses_alike_on_every_platform():
    """The first of ties, also of zeros, and NaN as the largest magnitude."""
    columns = [[0, 0, 0], [1, -3, 3], [-0.0, 0, -1], [2, np.nan, np.inf], [-5, 4, 5]]
    values = jnp.asarray(np.array(columns, np.float32).T)
    numbers = jnp.arange(3, dtype=jnp.uint8)[:, None] + jnp.zeros((3, 5), jnp.uint8)
    choices = (_top_one._first_largest, _top_one._first_largest_by_row)
    for chosen, positions in (choose(values, numbers) for choose in choices):
        np.testing.assert_array_equal(positions, [0, 1, 2, 1, 0])
        np.testing.assert_array_equal(chosen, [0, -3, -1, np.nan, -5])


@pytest.mark.slow
def test_blocks_start_anywhere():
    """Every start is equally likely, including those whose block wraps around.

    The blocks hold 2 and 7 of 10 entries. `random_k` selects each entry equally often.
    """
    x = jnp.arange(10)

    def blocks(key):
        compressors = (C.random_block(5), C.random_block(1.5), C.random_k(2.5))
        return [compressor.compress(key, x) for compressor in compressors]

    keys = jax.random.split(KEY, 2000)
    *found, chosen = jax.device_get(jax.jit(jax.vmap(blocks))(keys))
    for size, block in zip((2, 7), found, strict=True):
        start = block[:, :1]
        np.testing.assert_array_equal(block, (start + np.arange(size)) % 10)
        counts = np.bincount(start[:, 0], minlength=10)
        assert np.abs(counts - 200).max() < 5 * np.sqrt(180)
    counts = np.bincount(chosen.ravel(), minlength=10)
    assert np.abs(counts - 800).max() < 5 * np.sqrt(480)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("shape", "k", "chunk", "bits"),
    [
        ((), 1, 4, 1),
        pytest.param((7,), 3, 8, None, marks=pytest.mark.slow),
        ((12, 9), 3, 16, 2),
        pytest.param((5, 300), 7, 600, 8, marks=pytest.mark.slow),
        pytest.param((2, 700), 2, 700, None, marks=pytest.mark.slow),
    ],
)
def test_chunked_top_k(shape, k, chunk, bits):
    x = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    codec = C.chunked_top_k(k, chunk=chunk, bits=bits)
    got = round_trip(codec, x)
    expected = compression.chunked_top_k(x.reshape(-1), k, chunk, bits)
    np.testing.assert_allclose(got, expected.reshape(shape), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "k", "tile"),
    [((), 1, 64), ((6,), 2, 4), ((12,), 2, 5), ((12, 9), 5, 4), ((10, 128), 32, 64)],
)
def test_cosine_top_k(shape, k, tile):
    """The largest frequencies of each tile arrive, of stacked matrices one by one."""
    x = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    codec = C.cosine_top_k(k, tile=tile)
    found = np.atleast_1d(round_trip(codec, x))
    x = np.atleast_1d(x)
    frequencies = compression.cosine_top_k(found, found.size, tile)
    expected = compression.cosine_top_k(x, k, tile)
    np.testing.assert_allclose(frequencies, expected, atol=2e-6)
    if x.ndim == 2:
        stacked = round_trip(codec, np.stack([x, 2 * x]))
        np.testing.assert_allclose(stacked, [found, 2 * found], atol=2e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "tiles"),
    [((3, 131), 3), ((131, 3), 3), ((2, 65, 96), 8), ((64, 10007), 157)],
)
def test_tiles_of_awkward_sizes(shape, tiles):
    """Otherwise, an axis of prime length would have tiles of one entry."""
    x = jnp.asarray(np.random.default_rng(0).normal(size=shape), jnp.float32)
    payload = jax.tree.leaves(jax.eval_shape(C.cosine_top_k(1).compress, KEY, x))
    assert [leaf.size for leaf in payload if leaf.dtype == x.dtype] == [tiles]
    got = round_trip(C.cosine_top_k(64 * 64), x)
    np.testing.assert_allclose(got, x, atol=1e-5)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "dtype", ["float32", pytest.param("bfloat16", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(
    ("shape", "ratio"),
    [
        ((), 1),
        ((7,), 3),
        ((12, 9), 3),
        ((6, 10), 4),  # groups of one and a half rows
        ((6, 2), 1.5),
        ((3, 8, 4), 6),
        ((300, 2), 599),
    ],
)
def test_top_one(shape, ratio, dtype):
    """The first of the largest entries of each group arrives, also in case of ties."""
    x = jnp.asarray(np.random.default_rng(0).integers(-3, 4, shape), dtype)
    payload = values, positions = jax.jit(C.top_one(ratio).compress)(KEY, x)
    groups = math.ceil(x.size / ratio)
    assert values.shape == positions.shape == (groups,)
    assert positions.dtype == (jnp.uint8 if ratio <= 256 else jnp.uint16)
    flat = np.asarray(x, np.float32).reshape(-1)
    expected = compression.top_one(flat, ratio).reshape(shape)
    got = jax.jit(C.top_one(ratio).decompress)(KEY, payload, x)
    np.testing.assert_array_equal(np.asarray(got, np.float32), expected)


@pytest.mark.medium
@pytest.mark.parametrize(
    "shape",
    [
        (3, 8, 6),
        (40, 2),
        (7,),
        (0, 3),
    ],
)
def test_arc_top_k(shape):
    """The same rows of all workers arrive: those with the largest mean."""
    x = np.random.default_rng(0).normal(size=(4, *shape)).astype(np.float32)
    arc = C.arc_top_k(4, rank=1)

    def average(x):
        return arc.average(KEY, [x], (), WorkerAxis.bind("workers"))[:2]

    (own,), (mean,) = LAYOUTS["vmap"](average, 4)(x)
    expected = x
    if x[0].size > 12:
        matrices = x.reshape(4, -1, shape[-1])
        v = arc.sketch(jax.random.split(KEY, 1)[0], jnp.eye(shape[-1]))
        k = math.ceil(matrices.shape[1] / 4)
        expected = compression.arc_top_k(matrices, v, k).reshape(x.shape)
        assert np.count_nonzero(expected[0]) == k * shape[-1]
    np.testing.assert_array_equal(own, expected)
    np.testing.assert_allclose(mean[0], expected.mean(0), atol=1e-6)


@pytest.mark.slow
def test_nan_is_the_largest_entry():
    """So that all workers see it, instead of one worker's residual."""
    x = jnp.array([1.0, -jnp.nan, jnp.inf, 3.0])
    for codec in (C.top_one(4), C.top_k(4)):
        values, positions = codec.compress(KEY, x)
        assert jnp.isnan(values).all()
        assert positions.tolist() == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "dtype"),
    [
        ("normal", "float32"),
        ("ties", "bfloat16"),
        ("zeros", "float32"),
        ("NaN", "float32"),
    ],
)
def test_top_k_of_many_entries(values, dtype):
    """The same entries as by `lax.top_k`, which prefers the first ones if they tie."""
    x = np.random.default_rng(0).normal(size=2003)
    x = {
        "normal": x,
        "ties": x.round(),
        "zeros": x * (x > 3),
        "NaN": np.where(x > 1.5, np.nan, x),
    }[values]
    x = jnp.asarray(x, dtype)
    codec = C.top_k(k=20)
    found, positions = jax.jit(codec.compress)(KEY, x)
    expected = np.sort(lax.top_k(jnp.abs(x), 20)[1])
    np.testing.assert_array_equal(positions, expected)
    np.testing.assert_array_equal(found, np.asarray(x)[expected])
    # The residual is what decompressing the payload leaves.
    tx = dj.error_feedback(codec)
    states = LAYOUTS["vmap"](lambda x: tx.update(x, tx.init(x))[1], 1)(x[None])
    left = np.array(x, np.float32)
    left[expected] -= left[expected]
    np.testing.assert_array_equal(states.residual[0], left)


@pytest.mark.slow
def test_sign():
    x = jnp.array([3.0, -1.0, 2.0, 0.0, -4.0, 1.0, -1.0, 5.0, -2.0])
    payload = bits, scale = C.sign().compress(KEY, x)
    assert (bits.dtype, bits.shape, scale.dtype) == (jnp.uint8, (2,), jnp.float32)
    np.testing.assert_allclose(scale, 19 / 9, rtol=1e-6)
    signs = [1, -1, 1, 1, -1, 1, -1, 1, -1]
    for like in (x, jax.ShapeDtypeStruct((3, 3), jnp.bfloat16)):
        got = C.sign().decompress(KEY, payload, like)
        assert (got.shape, got.dtype) == (like.shape, like.dtype)
        expected = np.reshape(np.float32(scale) * np.float32(signs), like.shape)
        np.testing.assert_array_equal(got, expected.astype(like.dtype))
    nothing = C.sign().compress(KEY, jnp.zeros(3))
    assert not C.sign().decompress(KEY, nothing, jnp.zeros(3)).any()


@pytest.mark.slow
def test_quantize():
    x = jnp.array([[2.0, -2.0, 0.3], [-1.7, 0.0, 1e-3], [0.5, 1.9, -0.61]])
    codecs = [C.quantize(bits) for bits in range(2, 9)]

    @jax.jit
    @functools.partial(jax.vmap, in_axes=(0, None))
    def compress_and_decompress(key, x):
        payloads = [codec.compress(key, x) for codec in codecs]
        zipped = zip(codecs, payloads, strict=True)
        return payloads, [codec.decompress(key, p, x) for codec, p in zipped]

    num = 2000
    keys = jax.random.split(KEY, num)
    payloads, arrived = jax.device_get(compress_and_decompress(keys, x))
    for bits, (packed, scale), got in zip(range(2, 9), payloads, arrived, strict=True):
        assert (packed.dtype, packed[0].size) == (np.uint8, bits * 2)
        np.testing.assert_array_equal(scale, np.full(num, 2, np.float32))
        step = 4 / (2**bits - 1)
        assert np.abs(got - x).max() < step * (1 + 1e-4)
        # Each entry lies on one of the levels, the outer ones to rounding.
        level = (got + 2) / step
        np.testing.assert_allclose(level, level.round(), atol=1e-3)
        ends = np.tile([2.0, -2.0], (num, 1))
        np.testing.assert_allclose(got[:, 0, :2], ends, rtol=2.4e-7)  # two ulps
        error = got.mean(0, dtype=np.float64) - x
        assert np.abs(error).max() < 5 * (step / 2) / np.sqrt(num)
    zeros = compress_and_decompress(keys, 0 * x)[1]
    assert not np.any(zeros)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [2, 8])
def test_quantize_to_the_nearest_level(bits):
    x = np.random.default_rng(0).uniform(-2, 2, 4001).astype(np.float32)
    nearest, stochastic = (
        np.asarray(jax.jit(lambda x, c=c: c.decompress(KEY, c.compress(KEY, x), x))(x))
        for c in (C.quantize(bits, stochastic=False), C.quantize(bits))
    )
    levels = np.abs(x).max() * np.linspace(-1, 1, 2**bits)
    closest = np.abs(x[:, None] - levels).min(1)
    np.testing.assert_allclose(np.abs(nearest - x), closest, atol=1e-5)
    errors = [np.mean((each - x) ** 2) for each in (nearest, stochastic)]
    assert errors[0] == pytest.approx(errors[1] / 2, rel=0.1)


def round_trip(codec, x):
    """Returns what the receiver reconstructs, in float64."""
    restored = jax.jit(lambda x: codec.decompress(KEY, codec.compress(KEY, x), x))(x)
    assert (restored.shape, restored.dtype) == (x.shape, x.dtype)
    return np.asarray(restored, np.float64)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("shape", "block", "bits", "dtype"),
    [
        pytest.param((), 4, 2, "float32", marks=pytest.mark.slow),
        ((0, 3), 4, 2, "bfloat16"),
        ((7,), 1, 1, "float32"),
        pytest.param((7,), 8, 2, "bfloat16", marks=pytest.mark.slow),
        pytest.param((12, 9), 16, 1, "float16", marks=pytest.mark.slow),
        ((12, 9), 16, 2, "float32"),
        pytest.param((3, 343), 512, 2, "float16", marks=pytest.mark.slow),
    ],
)
def test_block_quantize(shape, block, bits, dtype):
    """Last blocks are shorter; the squares of the entries exceed float16's range."""
    x = jnp.asarray(1000 * np.random.default_rng(0).normal(size=shape), dtype)
    expected = compression.block_quantize(np.asarray(x, float).ravel(), bits, block)
    found = round_trip(C.block_quantize(bits, block=block), x)
    tolerance = max(1e-6, float(jnp.finfo(dtype).eps))
    np.testing.assert_allclose(found.ravel(), expected, rtol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bits", "error", "shrinkage"), [(1, 0.36, 30.12), (2, 0.12, 15.06)]
)
def test_block_quantize_has_its_documented_error_and_size(bits, error, shrinkage):
    codec, x = C.block_quantize(bits), normal(512 * 200)
    assert round(np.sum((round_trip(codec, x) - x) ** 2) / np.sum(x**2), 2) == error
    payload = jax.tree.leaves(jax.eval_shape(codec.compress, KEY, x))
    sent = sum(part.size * part.dtype.itemsize for part in payload)
    assert round(x.nbytes / sent, 2) == shrinkage


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2])
@pytest.mark.parametrize("outlier", [1e6, np.inf, np.nan])
def test_block_quantize_keeps_an_outlier_in_its_block(outlier, bits):
    """A block of zeros stays 0, and an entry that is not finite stays visible."""
    codec, x = C.block_quantize(bits, block=8), normal((3, 8))
    x[2] = 0
    without = round_trip(codec, x)
    x[1, 3] = outlier
    found = round_trip(codec, x)
    np.testing.assert_array_equal(found[0], without[0])
    np.testing.assert_array_equal(found[2], 0)
    assert np.isfinite(found[1, 3]) == np.isfinite(outlier)
    assert not found[1, 3] < 1e5


def test_block_quantize_does_not_pad_a_leaf_to_a_longer_block():
    """A very long block means one block per leaf, and must not fill the memory."""
    codec, x = C.block_quantize(2, block=2**30), normal(7)
    program = jax.make_jaxpr(lambda x: codec.decompress(KEY, codec.compress(KEY, x), x))
    results = [var for step in equations(program(x)) for var in step.outvars]
    assert max(var.aval.size for var in results) < 100


@pytest.mark.medium
@pytest.mark.parametrize("impl", ["threefry2x32", "rbg"])
@pytest.mark.parametrize("partitionable", [False, True])
def test_quantization_draws_the_numbers_of_jax(impl, partitionable):
    key = jax.random.key(3, impl=impl)
    with jax.threefry_partitionable(partitionable):
        expected = jax.random.uniform(key, (5, 7))
        np.testing.assert_array_equal(_uniform(key, (5, 7)), expected)
        if _is_counted(key):
            rest = _uniform(key, (3, 7), first=14)
            np.testing.assert_array_equal(rest, expected[2:])


@pytest.mark.slow
@pytest.mark.parametrize("codec", [C.random_block, C.random_k, C.top_k, C.top_one])
def test_any_ratio_keeps_an_entry(codec):
    x = jnp.array([3.0, 1.0, 2.0, 4.0])
    codec = codec(1e9)
    assert jnp.count_nonzero(codec.decompress(KEY, codec.compress(KEY, x), x)) == 1


@pytest.mark.slow
def test_chunked_top_k_has_finite_values():
    """The range is sent as bfloat16, rounded to 65536, which float16 does not have."""
    x = jnp.full(4096, 65472, jnp.float16)
    codec = C.chunked_top_k(64, bits=2)
    kept = round_trip(codec, x)
    assert np.isfinite(kept).all()
    assert kept.max() == 65504


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_cast_keeps_finite_numbers_finite(dtype):
    """bfloat16 does not have 65504, the largest number of float16."""
    x = jnp.array([1e6, -1e6, 2, np.inf], dtype)
    payload = C.cast("float16").compress(KEY, x)
    assert payload.tolist() == [65504, -65504, 2, np.inf]


def test_cast_and_identity():
    x = jnp.array([1.0, 1 / 3, -1e-30])
    payload = C.cast("bfloat16").compress(KEY, x)
    assert payload.dtype == jnp.bfloat16
    got = C.cast("bfloat16").decompress(KEY, payload, x)
    assert got.dtype == x.dtype
    np.testing.assert_array_equal(got, np.asarray(payload).astype(np.float32))
    np.testing.assert_allclose(got, x, rtol=2**-8)
    same = C.identity().decompress(KEY, C.identity().compress(KEY, x), x)
    np.testing.assert_array_equal(same, x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "dtype", "size"),
    [
        (C.cast("float16"), "float32", 1e5),
        (C.cast("float8_e4m3fn"), "float32", 500.0),
        # The lowest frequency of a constant is 64 times as large, and PowerSGD would
        # square the length of a matrix.
        (C.cosine_top_k(), "float16", 1500.0),
        (C.low_rank(1), "float16", 1500.0),
        (C.low_rank(1), "float16", 2e-6),
        (C.arc_top_k(1.5), "float16", 1500.0),
    ],
    ids=str,
)
def test_what_exceeds_the_range_is_sent_later(codec, dtype, size):
    """An overflow would leave an infinite residual, and NaN in all later steps."""
    tx = dj.error_feedback(codec)
    x = jnp.full((2, 64, 64), size, dtype)
    state, total = jax.vmap(tx.init)(x), 0
    step = LAYOUTS["vmap"](tx.update, 2)
    for update in (x, x, 0 * x, 0 * x):
        found, state = step(update, state, x)
        total += found.astype(jnp.float32)
    np.testing.assert_allclose(total, 2 * x.astype(jnp.float32), rtol=0.002)


@pytest.mark.slow
def test_a_sum_of_float16_gradients_that_exceeds_the_range():
    """An entry may have to wait for its turn while large gradients arrive."""
    tx = dj.error_feedback(C.random_block(4))

    def run(x):
        def step(state, t):
            update = jnp.where(t < 8, x, jnp.zeros_like(x))
            found, state = tx.update(update, state, x)
            return state, found

        return lax.scan(step, tx.init(x), jnp.arange(60))

    x = jnp.full((2, 64), 20_000, jnp.float16)
    state, found = jax.vmap(run, axis_name="workers")(x)
    np.testing.assert_array_equal(state.residual, 0)
    total = found.astype(jnp.float32).sum(1)
    np.testing.assert_allclose(total, 8 * x.astype(jnp.float32), rtol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "codec", {type(codec): codec for codec in CODECS}.values(), ids=str
)
def test_what_is_not_sent_remains(codec):
    tx = dj.error_feedback(codec)
    x = jnp.asarray(np.random.default_rng(0).normal(size=(2, 40, 24)), "bfloat16")

    def step(x):
        moved, state = tx.update(x, tx.init(x), x)
        return moved, state.residual

    moved, residual = LAYOUTS["vmap"](step, 2)(x)
    found = np.asarray(moved, np.float32)[0] + np.asarray(residual).mean(0)
    np.testing.assert_allclose(found, np.asarray(x, np.float32).mean(0), atol=3e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "dtype"),
    [((), "bfloat16"), ((0,), "float32"), ((4, 0), "bfloat16")],
)
@pytest.mark.parametrize("codec", CODECS, ids=str)
def test_codecs_restore_shape_and_dtype(codec, shape, dtype):
    """For leaves with and without entries."""
    x = jnp.ones(shape, dtype)
    if isinstance(codec, C.TopK) and codec.k is not None and 0 < x.size < codec.k:
        with pytest.raises(ValueError, match="at most the leaf's size"):
            codec.compress(KEY, x)
        return

    @jax.jit
    def checked_payload(key, x):
        payload = codec.compress(key, x)
        for like in (x, jax.ShapeDtypeStruct(shape, x.dtype)):
            back = codec.decompress(key, payload, like)
            assert (back.shape, back.dtype) == (shape, x.dtype)
        if isinstance(codec, C.Selection):
            assert codec.mask(key, x).shape == shape
            assert codec.replace(key, x, payload).shape == shape
        return payload

    assert all(
        np.isfinite(leaf).all() for leaf in jax.tree.leaves(checked_payload(KEY, x))
    )


@pytest.mark.slow
@pytest.mark.parametrize("codec", [*CODECS, C.random_block(1.5)], ids=str)
def test_positions_need_not_be_sorted_to_write_entries(codec):
    """XLA on TPU would sort them, and take five times as long to compile."""

    def roundtrip(x):
        payload = codec.compress(KEY, x)
        replaced = isinstance(codec, C.Selection) and codec.replace(KEY, x, payload)
        return codec.decompress(KEY, payload, x), replaced

    for shape in ((3, 700), (20, 20)):
        traced = jax.jit(roundtrip).trace(jnp.ones(shape))
        text = traced.lower(lowering_platforms=("tpu",)).as_text()
        scatters = re.findall(r'"stablehlo.scatter"\(.*', text)
        assert all("indices_are_sorted = true" in line for line in scatters)
        assert all("unique_indices = true" in line for line in scatters)


@pytest.mark.parametrize("sparsity", [0.9, 0.99, 0.999])
def test_a_ratio_meant_to_be_whole_keeps_a_whole_share(sparsity):
    """1 / (1 - 0.99) is slightly below 100, which must not round up to 11 of 1,000."""
    codec = C.top_k(ratio=1 / (1 - sparsity))
    values, _ = jax.eval_shape(codec.compress, None, jnp.ones(1000))
    assert values.size == round(1000 * (1 - sparsity))


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [*PAYLOADS, C.random_block(1.5)], ids=str)
def test_numpy_arrays_work_with_a_traced_key(compressor):
    """NumPy cannot index its arrays by traced positions."""

    def results(key, x):
        exchange = WorkerAxis.bind("workers")
        found = [compressor.average(key, [x], compressor.init([x]), exchange)]
        if isinstance(compressor, C.Codec):
            payload = compressor.compress(key, x)
            found += [payload, compressor.decompress(key, payload, x)]
        if isinstance(compressor, C.Selection):
            found += [compressor.mask(key, x), compressor.replace(key, x, found[1])]
        return found

    def types(x):
        one_worker = jax.vmap(lambda key, _: results(key, x), (None, 0), 0, "workers")
        return jax.eval_shape(one_worker, KEY, jnp.zeros(2))

    x = normal((12, 9))
    assert types(x) == types(jnp.asarray(x))


def test_quantize_rounds_each_entry_independently():
    """The first entry sets the scale, and all others lie between two levels."""
    codec, x = C.quantize(2), np.eye(1, 32, dtype="float32")[0]

    def rounded(key):
        return codec.decompress(key, codec.compress(key, x), x)[1:]

    draws = jax.jit(jax.vmap(rounded))(jax.random.split(KEY, 1000))
    np.testing.assert_allclose(np.corrcoef(draws.T), np.eye(31), atol=0.2)
