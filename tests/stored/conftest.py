"""Unpacks the entry that a test has as its parameter `stored`."""

import jax
import pytest


@pytest.fixture
def path(stored, tmp_path):
    return stored.unpack(tmp_path)


@pytest.fixture
def commit(stored):
    return stored.commit


@pytest.fixture
def expected(stored):
    return stored.expected()


@pytest.fixture(autouse=True)
def _promotion_of_the_stored_programs():
    """Enables standard dtype promotion, also in the threads of sites and the engine."""
    before = jax.numpy_dtype_promotion.value
    jax.config.update("jax_numpy_dtype_promotion", "standard")
    yield
    jax.config.update("jax_numpy_dtype_promotion", before)
