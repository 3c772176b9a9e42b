"""Compressors treat huge and tiny arrays like ordinary ones."""

import jax
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._collectives.axis import WorkerAxis
from tests.support.compressors import PAYLOADS, SHAPES, normal

C = dj.compression
KEY = jax.random.key(0)
COMPRESSORS = [
    *PAYLOADS,
    C.bidirectional(C.block_quantize(2)),
    C.cosine_top_k(2, tile=4, divided_by="senders"),
]


def test_every_compressor_is_listed():
    classes = {x for x in map(vars(C).get, C.__all__) if isinstance(x, type)}
    interfaces = {C.Codec, C.Compressor, C.Exchange, C.Selection}
    assert classes - interfaces == set(map(type, COMPRESSORS))


@pytest.mark.slow
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=str)
def test_a_power_of_two_scales_the_result(compressor):
    """The squares of the scaled entries are outside the range of float32."""

    def average(leaves):
        memory, axis = compressor.init(leaves), WorkerAxis.bind("workers")
        for _ in range(2):
            own, mean, memory = compressor.average(KEY, leaves, memory, axis)
        return own + mean

    run = jax.jit(jax.vmap(average, axis_name="workers"))
    leaves = [normal((4, *SHAPES["matrix"]))]
    expected = run(leaves)
    for scale in 2.0**-90, 2.0**-64, 2.0**64, 2.0**110:
        found = run([scale * x for x in leaves])
        for x, y in zip(found, expected, strict=True):
            np.testing.assert_allclose(np.asarray(x) / scale, y, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entries", "rows"),
    [
        ([1e20, 1e25, 1e21, 3e38], [1, 3]),
        ([0, 1e-37, 3e-37, 2e-37], [2, 3]),
        ([1e-30, 1e30, 0, 2e-30], [1, 3]),
        ([0, 0, 0, 1e-30], [0, 3]),
        ([1, 2, np.inf, 3], [2, 3]),
        ([1, 3e38, np.nan, np.inf], [2, 3]),
        ([1, 2, np.nan, np.nan], [2, 3]),
    ],
)
def test_arc_top_k_compares_rows_of_any_size(entries, rows):
    sketch = np.tile(np.float32(entries)[:, None], 4)
    assert C.arc_top_k(2).largest(sketch).tolist() == rows


@pytest.mark.slow
def test_block_quantize_treats_blocks_of_any_size_alike():
    codec = C.block_quantize(2, block=4)
    scales = np.float32([[1e-37], [1e-25], [1], [1e20], [2e37]])
    x = scales * np.float32([1, -9, 2, -3])
    found = jax.jit(lambda x: codec.decompress(KEY, codec.compress(KEY, x), x))(x)
    np.testing.assert_allclose(found, scales * np.float32([2, -9, 2, -2]), rtol=1e-6)
