"""Frozen leaves, as of a model with LoRA: they do not travel."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.registry import ALGORITHMS

pytestmark = pytest.mark.slow

AXES = {"workers": 8}
TRAINED = {"a": jnp.zeros((2, 3)), "b": jnp.zeros(4)}
FROZEN = {"base": "frozen", "lora": "trained"}


def with_frozen(tx):
    return optax.partition({"trained": tx, "frozen": optax.set_to_zero()}, FROZEN)


def sent(tx, params):
    return dj.communication_costs(tx, params, axis_sizes=AXES).bytes_sent


@pytest.mark.parametrize(
    "name",
    [
        "detag_default",
        "detagm",
        "def_a_block",
        "apam",
        "send_less",
        "diloco",
        "powersgd",
    ],
)
def test_only_trained_leaves_travel(name):
    tx = ALGORITHMS[name].make(0.1)
    model = {"base": {"kernel": jnp.ones((3, 3))}, "lora": TRAINED}
    np.testing.assert_array_equal(sent(with_frozen(tx), model), sent(tx, TRAINED))
