"""Bit planes: the round trip, and the place of each bit."""

import jax
import numpy as np
import pytest

from decentral_jax.compression._planes import eighths, pack, unpack

# No entries, fewer than 8, one more than 8, a multiple of 8, and 8 rows of 128.
SHAPES = [(0,), (5,), (3, 3), (16, 3), (4, 2, 128)]


@pytest.mark.slow
def test_planes_hold_each_bit_once():
    """For several widths: the bytes, the bits in them, and the values they restore.

    Bits beyond the width are dropped.
    """
    rng = np.random.default_rng(0)
    cases = [(bits, shape) for bits in (1, 3, 8) for shape in SHAPES]
    values = [rng.integers(0, 256, shape, np.uint8) for _, shape in cases]

    # Compilation dominates the run time: compile once.
    @jax.jit
    def round_trips(values):
        planes = [
            pack(eighths(x), bits) for x, (bits, _) in zip(values, cases, strict=True)
        ]
        zipped = zip(planes, cases, strict=True)
        return planes, [unpack(each, shape) for each, (_, shape) in zipped]

    planes, restored = jax.device_get(round_trips(values))
    for (bits, shape), x, packed, back in zip(
        cases, values, planes, restored, strict=True
    ):
        # Large rows stay rows.
        packed, size = packed.reshape(bits, -1), -(-x.size // 8)
        assert (packed.dtype, packed.shape) == (np.uint8, (bits, size))
        assert (back.dtype, back.shape) == (np.uint8, shape)
        np.testing.assert_array_equal(back, x & (2**bits - 1))
        # Bit k of byte j of plane b is bit b of entry k * size + j; the rest are 0.
        for b in range(bits):
            unpacked = np.unpackbits(packed[b][:, None], axis=1, bitorder="little")
            entries = unpacked.T.reshape(-1)
            np.testing.assert_array_equal(entries[: x.size], x.reshape(-1) >> b & 1)
            assert not entries[x.size :].any()
