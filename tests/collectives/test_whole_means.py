"""Programs compare a mean with 1 to ask whether something holds on all workers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._collectives.axis import divided

pytestmark = pytest.mark.slow

# Workers and devices. In float32, n * (1 / n) is not 1 for 41, 47, 55, 61, 82, and 83.
COUNTS = [(41, 1), (55, 5), (82, 2), (7, 7)]


def means(count, devices, fn):
    workers = dj.Workers(count, devices=jax.devices()[:devices])
    return workers.spmd(fn)(jnp.ones(count))


@pytest.mark.parametrize(("count", "devices"), COUNTS)
def test_the_mean_of_ones_is_one(count, devices):
    dtypes = ["bool", "int32", "float32", "bfloat16", "float16", "complex64"]

    def average(one):
        tree = [one.astype(dtype) for dtype in dtypes]
        narrow = dj.average(one > 0, wire_dtype="bfloat16")
        return [*dj.average(tree), narrow, dj.mix(one, dj.topology.complete(count))]

    for mean in means(count, devices, average):
        assert (np.array(mean).astype(complex) == 1).all(), mean.dtype


@pytest.mark.parametrize(("count", "devices"), COUNTS)
def test_one_worker_that_disagrees_is_noticed(count, devices):
    found = means(count, devices, lambda _: dj.average(dj.worker_index() > 0))
    np.testing.assert_allclose(found, 1 - 1 / count, rtol=1e-6)


def test_whole_quotients_are_exact_for_any_number_of_workers():
    whole = np.arange(-100, 1000, dtype=np.float32)
    counts = range(1, 257)
    quotients = jax.jit(lambda totals: list(map(divided, totals, counts)))
    for quotient in quotients([whole * count for count in counts]):
        np.testing.assert_array_equal(quotient, whole)


def test_other_quotients_and_derivatives_stay():
    x = jnp.array([41.0, 0.0, 0.3, 1e-30, 3e38, jnp.inf, -jnp.inf, jnp.nan])
    np.testing.assert_allclose(jax.jit(lambda x: divided(x, 41))(x), x / 41, rtol=2e-7)
    derivatives = jax.vmap(jax.grad(lambda x: divided(x, 41)))(x)
    np.testing.assert_allclose(derivatives, 1 / 41, rtol=1e-6)
