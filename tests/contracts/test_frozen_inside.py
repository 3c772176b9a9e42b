"""Leaves that the optimizer inside an algorithm freezes do not move."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from tests.support.compressors import normal
from tests.support.layouts import LAYOUTS

pytestmark = pytest.mark.slow

C = dj.compression
ONE_BIT = C.bidirectional(C.sign())


def trained(compressor, leaves, layout="vmap", only_first=False):
    """Returns parameters that were 1 before DiLoCo. Every second leaf is frozen."""
    labels = ["frozen" if i % 2 else "trained" for i in range(len(leaves))]
    parts = {"trained": optax.sgd(0.1), "frozen": optax.set_to_zero()}
    exchange = dj.error_feedback(compressor)
    tx = dj.diloco(optax.partition(parts, labels), period=2, exchange=exchange)

    def worker(grads):
        def step(carry, _):
            updates, state = tx.update(grads, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        params = jax.tree.map(jnp.ones_like, grads)
        return lax.scan(step, (params, tx.init(params)), length=6)[0][0]

    grads = [normal((8, *shape), seed) for seed, shape in enumerate(leaves)]
    if only_first:
        grads[0][1:] = 0
    return jax.device_get(LAYOUTS[layout](worker)(grads))


@pytest.mark.parametrize(
    "compressor",
    [C.bidirectional(C.block_quantize(2)), C.quantize(4), C.low_rank(2)],
    ids=str,
)
def test_with_a_compressor(compressor):
    moved, frozen = trained(compressor, [(6, 10), (5, 8)])
    np.testing.assert_array_equal(frozen, 1)
    assert (moved != 1).any()


def test_among_many_leaves_of_which_one_moves_on_one_worker():
    shapes = [(7,), (), *[(3, 2)] * 20, (200, 200), (200, 200)]
    params = trained(ONE_BIT, shapes, "folded_2", only_first=True)
    assert [(x != 1).any() for x in params] == [True, False] * 12
    assert all((x == x[0]).all() for x in params)


def test_a_small_leaf_costs_a_scale():
    def sent(params):
        tx = dj.error_feedback(ONE_BIT)
        return dj.communication_costs(tx, params, axis_sizes={"workers": 8}).bytes_sent

    # Each of the seven other workers gets two sizes per leaf; 0 marks a frozen one.
    assert sent([jnp.zeros(8)] * 24)[0] == sent(jnp.zeros(8 * 24))[0] + 7 * 24 * 4
