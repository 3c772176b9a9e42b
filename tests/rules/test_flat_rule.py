"""Parts of the flat rule. The tests of its users compare whole runs."""

import jax
import numpy as np
import pytest

from decentral_jax._rules.flat_rule import flattened


def test_flattening_evens_out_the_singular_values_at_the_same_norm():
    left, _, right = np.linalg.svd(np.random.default_rng(0).normal(size=(40, 16)))
    matrix = (left[:, :16] * np.geomspace(1, 0.01, 16) @ right).astype("float32")
    matrix[3] = 0
    result = jax.jit(flattened, static_argnums=1)(matrix, 5)
    values = np.linalg.svdvals(result)
    assert values.max() < 1.8 * values.min()
    assert np.linalg.norm(result) == pytest.approx(np.linalg.norm(matrix), rel=1e-5)
    assert not result[3].any()
