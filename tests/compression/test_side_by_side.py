"""How leaves are arranged for an exchange changes neither results nor bytes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.compression import _side_by_side
from decentral_jax.transforms._outer_steps import _stacks
from tests.support.layouts import LAYOUTS

N = 2
# None is small, and two that are alike fill no blocks. The others are joined.
SHAPES = [(67, 131), (7,), (67, 131), (8, 2048), (5, 6), (9001,), (7,)]


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(x, marks=pytest.mark.medium) for x in range(1, 12))]
)
def test_each_piece_is_compressed_as_if_it_were_alone(seed, monkeypatch):
    monkeypatch.setattr(_side_by_side, "CHUNK", 10**6 if seed % 2 else 17)
    rng = np.random.default_rng(seed)
    bits, block = int(rng.integers(1, 3)), int(rng.choice([5, 8, 16]))
    codec = dj.compression.block_quantize(bits, block=block)
    lengths = rng.choice([1, 3, block, block + 1, 3 * block, 4 * block - 2], 4)
    shapes = [(int(rng.integers(1, 4)), int(length)) for length in lengths]
    arrays = [rng.standard_normal((1, *shape), np.float32) for shape in shapes]
    arrays[0].flat[0] = 0
    joined = _side_by_side.SideBySide.of(codec, arrays)

    def twice(codec, x):
        """The second time, the padding holds what the first has left there."""
        for _ in range(2):
            payload = codec.compress(None, x)
            x = codec.decompress(None, payload, x) + x
        return x, payload

    @jax.jit
    def both(arrays):
        together, (planes, _) = twice(joined, joined.join(arrays)[0])
        alone = [jax.vmap(lambda x: twice(codec, x)[0])(x[0])[None] for x in arrays]
        return joined.cut(together[None], shapes), alone, planes

    together, alone, planes = both(arrays)
    for found, expected in zip(together, alone, strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-5)
    assert planes.size == bits * -(-sum(x.size for x in arrays) // 8)


def after_an_exchange(optimizer):
    """Returns the parameters and the state, and the cost of that step."""
    tx = dj.send_less(optimizer, ratio=200)
    rng = np.random.default_rng(0)
    params = [rng.standard_normal(x, np.float32) for x in SHAPES]
    grads = [rng.standard_normal((N, 14, *x), np.float32) for x in SHAPES]
    grads[0][:, :, :9] = 0

    def step(carry, grads):
        updates, state = tx.update(grads, carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    def worker(grads):
        start = [*map(jnp.asarray, params)]
        return jax.lax.scan(step, (start, tx.init(start)), grads)[0]

    cost = dj.communication_costs(tx, params, axis_sizes={"workers": N})[-1]
    return jax.jit(jax.vmap(worker, axis_name="workers"))(grads), cost


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize("optimizer", [optax.sgd, optax.adamw])
@pytest.mark.parametrize(
    ("setting", "more_messages"), [("STACKED_BELOW", False), ("PORTION_BYTES", True)]
)
def test_stacks_and_portions_do_not_show(
    optimizer, setting, more_messages, monkeypatch
):
    expected, usual = after_an_exchange(optimizer(0.1))
    monkeypatch.setattr(_stacks, setting, 1)
    monkeypatch.setattr(_stacks, "MOST_PORTIONS", len(SHAPES))
    found, cost = after_an_exchange(optimizer(0.1))
    for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-5)
    assert (cost.count > usual.count) == more_messages
    assert cost.bytes_sent == pytest.approx(usual.bytes_sent, rel=0.01)


@pytest.mark.medium
@pytest.mark.parametrize("layout", ["shard_map", "pmap", "folded_2"])
def test_chunks_run_under_each_map(layout, monkeypatch):
    """The loop's arrays must vary between workers from its start."""
    codec = dj.compression.block_quantize(2, block=8)
    tx = dj.error_feedback(dj.compression.bidirectional(codec))
    rng = np.random.default_rng(0)
    grads = [rng.standard_normal((4, size), np.float32) for size in (16_390, 50)]

    def mean():
        return LAYOUTS[layout](lambda x: tx.update(x, tx.init(x))[0], 4)(grads)

    expected = mean()
    monkeypatch.setattr(_side_by_side, "CHUNK", 100)
    for x, y in zip(mean(), expected, strict=True):
        np.testing.assert_allclose(x, y, rtol=1e-5)
