"""Whole trajectories equal plain NumPy references in every layout."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from decentral_jax import testing
from decentral_jax._exchange.axis import AxisName, WorkerAxis
from decentral_jax.testing import SIZE, STEPS, flatten, unflatten
from tests.support.layouts import LAYOUTS, named
from tests.support.registry import ALGORITHMS

WORKERS = 8


@functools.cache
def problem():
    return testing.Losses.drawn(WORKERS)


def learning_rate(t):
    return 0.1 / (1 + 0.05 * t)


def schedule(count):
    return learning_rate(count.astype(jnp.result_type(float)))


def trajectory(tx, axis_name: AxisName = "workers"):
    """One worker's run as one scan: returns the parameters before every iteration."""

    def run(data):
        params = unflatten(jnp.zeros_like(data[1]))
        # A scan's carry needs one type throughout: varying over workers.
        start = jax.tree.map(
            lambda x: WorkerAxis.bind(axis_name).varying(x), (params, tx.init(params))
        )
        _, rest = testing.training(tx)(start, data)
        return jnp.concatenate([flatten(params)[None], rest])

    return run


@functools.cache
def expected(name):
    reference = ALGORITHMS[name].reference
    path = reference(problem().gradient, np.zeros(SIZE), learning_rate, STEPS)
    return np.swapaxes(path, 0, 1)


# test_common.py covers one device: it compares one device with eight.
COMPARED_LAYOUTS = [layout for layout in LAYOUTS if layout != "one_device"]


def cases():
    """All layouts of each algorithm. The quick run has one, and they take turns."""
    for number, (name, algorithm) in enumerate(ALGORITHMS.items()):
        layouts = ["folded_2"] if algorithm.variant else COMPARED_LAYOUTS
        for i, layout in enumerate(layouts):
            turn = i == number % len(layouts)
            marks = [pytest.mark.quick] if turn else []
            yield pytest.param(name, layout, marks=marks)


@pytest.mark.parametrize(("name", "layout"), list(cases()))
def test_equals_reference_in_float64(name, layout, x64):
    algorithm = ALGORITHMS[name]
    run = trajectory(algorithm.make(schedule), tuple(named(algorithm.shape)))
    data = jax.tree.map(jnp.asarray, problem())
    path = LAYOUTS[layout](run, algorithm.shape)(data)
    assert path.dtype == np.float64
    np.testing.assert_allclose(path, expected(name), rtol=0, atol=1e-12)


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
