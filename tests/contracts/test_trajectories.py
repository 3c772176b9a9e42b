"""Whole trajectories equal plain NumPy references in every layout."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from tests.support.layouts import LAYOUTS, named
from tests.support.registry import ALGORITHMS
from tests.support.trajectories import expected, problem, schedule, trajectory

# test_common.py covers one device: it compares one device with eight.
COMPARED_LAYOUTS = [layout for layout in LAYOUTS if layout != "one_device"]


def cases():
    """All layouts of each algorithm. The default run has one, and few variants."""
    constructors = {x.build for x in ALGORITHMS.values() if not x.variant}
    for number, (name, algorithm) in enumerate(ALGORITHMS.items()):
        layouts = ["folded_2"] if algorithm.variant else COMPARED_LAYOUTS
        is_repeated = algorithm.variant and algorithm.build in constructors
        for i, layout in enumerate(layouts):
            has_turn = i == number % len(layouts) and not is_repeated
            yield pytest.param(name, layout, marks=[pytest.mark.quick] * has_turn)


@pytest.mark.sample(120)
@pytest.mark.parametrize(("name", "layout"), list(cases()))
def test_equals_reference_in_float64(name, layout, x64):
    algorithm = ALGORITHMS[name]
    run = trajectory(algorithm.make(schedule), tuple(named(algorithm.shape)))
    data = jax.tree.map(jnp.asarray, problem())
    path = LAYOUTS[layout](run, algorithm.shape)(data)
    assert path.dtype == np.float64
    np.testing.assert_allclose(path, expected(name), rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_equals_reference_in_float32(name):
    algorithm = ALGORITHMS[name]
    run = trajectory(algorithm.make(schedule), tuple(named(algorithm.shape)))
    data = jax.tree.map(lambda x: jnp.asarray(x, jnp.float32), problem())
    path = LAYOUTS["shard_map"](run, algorithm.shape)(data)
    assert path.dtype == np.float32
    # A reference that does not move would make the comparison meaningless.
    last = expected(name)[:, -1]
    assert np.isfinite(last).all()
    assert np.abs(last).max() > 0.1
    np.testing.assert_allclose(path, expected(name), rtol=0, atol=1e-5)
