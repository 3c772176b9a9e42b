"""`drift_correction` removes lasting differences between workers."""

import functools

import numpy as np
import pytest

import decentral_jax as dj
from tests.support.compressors import normal
from tests.support.send_less_runs import N, outputs

pytestmark = pytest.mark.slow

C = dj.compression

close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    ("compressor", "dtype"),
    [
        (C.bidirectional(C.block_quantize(2, block=8)), "bfloat16"),
        (C.top_k(4), "float32"),
        (C.random_block(2), "bfloat16"),
    ],
    ids=str,
)
def test_the_sum_of_the_corrections_stays_0(compressor, dtype):
    grads = (normal((N, 1, 50)) + normal((N, 60, 50), seed=1)).astype(dtype)
    tx = dj.drift_correction(compressor, period=3)
    corrections = outputs(tx, grads, grads[0, 0])[1].correction
    assert np.abs(corrections).max() > 1
    close(corrections.sum(0), 0, atol=1e-5)


@pytest.mark.parametrize("strength", [0.0, 0.5, 1.0])
def test_a_correction_removes_its_share_of_a_lasting_difference(strength):
    grads = np.tile(normal((N, 1, 5)), (1, 9, 1))
    tx = dj.drift_correction(C.identity(), period=3, strength=strength)
    found, _ = outputs(tx, grads, grads[0, 0])
    close(found[:, :3], grads[:, :3])
    close(found[:, 3:], (grads - strength * (grads - grads.mean(0)))[:, 3:])


@pytest.mark.parametrize(
    "build", [dj.gradient_differences, lambda x: dj.drift_correction(x, period=2)]
)
def test_a_compressor_without_a_true_mean_is_refused(build):
    with pytest.raises(ValueError, match="drop divided_by"):
        build(C.cosine_top_k(divided_by="senders"))
    assert build(C.cosine_top_k())
