"""What is saved is restored exactly, on any layout."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _arrays
from tests.support.checkpoint_states import (
    ONES,
    assert_equal,
    empty,
    example_state,
    save,
)


@pytest.mark.slow
@pytest.mark.parametrize("devices", [8, 4, 1])
def test_round_trip_on_any_layout(tmp_path, devices):
    workers = dj.Workers(8)
    save(tmp_path, workers, [7])
    other = dj.Workers(8, devices=jax.devices()[:devices])
    params, opt_state = example_state(other)
    with Checkpoints(tmp_path, other) as checkpoints:
        found = checkpoints.restore(*empty((params, opt_state)))
    assert found is not None
    assert (found.step, found.data, found.reset) == (7, {"epoch": 7}, False)
    assert_equal(found.params, jax.tree.map(lambda x: x + 7, params))
    assert_equal(found.opt_state, opt_state)
    for leaf in jax.tree.leaves((found.params, found.opt_state)):
        assert leaf.sharding.is_equivalent_to(other.sharding, leaf.ndim)


@pytest.mark.slow
def test_what_is_equal_on_all_workers_is_stored_once(tmp_path, monkeypatch):
    monkeypatch.setattr(_arrays, "WORTHWHILE", 1)
    workers = dj.Workers(8, devices=jax.devices()[:2])
    rng = np.random.default_rng(0)
    frozen = {
        "float32": rng.normal(size=(100, 100)).astype(np.float32),
        "int8": rng.integers(-100, 100, 20_000).astype(np.int8),
        "bool": rng.normal(size=10_000) > 0,
        "complex64": (rng.normal(size=5_000) * (1 + 2j)).astype(np.complex64),
        "bfloat16": jnp.asarray(rng.normal(size=10_000), jnp.bfloat16),
        "float8": jnp.asarray(rng.normal(size=10_000), jnp.float8_e4m3fn),
        "scalar": np.float32(3),
    }
    trained = workers.shard(rng.normal(size=(8, 10)).astype(np.float32))
    params = {"trained": trained, "frozen": workers.replicate(frozen)}
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, params)
        found = checkpoints.restore(empty(params)).state
    assert_equal(found, params)
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(params), strict=True):
        assert x.sharding.is_equivalent_to(y.sharding, x.ndim)
    size = sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())
    # Compression saves less than half of random numbers.
    assert size < 2 * sum(np.asarray(x).nbytes for x in frozen.values())


@pytest.mark.each_commit
@pytest.mark.parametrize("change", ["one bit", "swap", "sign of zero", "last worker"])
def test_what_nearly_equals_is_stored_for_each_worker(tmp_path, change, monkeypatch):
    monkeypatch.setattr(_arrays, "WORTHWHILE", 1)
    workers = dj.Workers(4)
    x = np.tile(np.arange(12, dtype=np.float32).reshape(3, 4), (4, 1, 1))
    if change == "one bit":
        x[1, 2, 3] = np.nextafter(x[1, 2, 3], 100)
    elif change == "swap":
        x[2] = x[2, ::-1]
    elif change == "sign of zero":
        x[0, 0, 0] = -0.0
    else:
        x[3] += 1
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, workers.shard(x))
        found = checkpoints.restore(workers.shard(np.zeros_like(x))).state
    np.testing.assert_array_equal(np.asarray(found).view(np.int32), x.view(np.int32))


@pytest.mark.slow
def test_random_keys(tmp_path):
    """Typed keys, which Orbax cannot write directly."""
    workers = dj.Workers(4)
    keys = jax.random.split(jax.random.key(3, impl="rbg"), 4)
    params, state = workers.shard((jnp.ones((4, 2)), {"key": keys}))
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, params, state)
        others = {"key": jax.random.split(jax.random.key(0, impl="rbg"), 4)}
        found = checkpoints.restore(params, workers.shard(others))
        raw = workers.shard({"key": jnp.zeros((4, 2), jnp.uint32)})
        with pytest.raises(ValueError, match="has a different model or optimizer"):
            checkpoints.restore(params, raw)
    assert found is not None
    assert found.opt_state["key"].dtype == keys.dtype
    draws = jax.vmap(jax.random.bits)
    np.testing.assert_array_equal(draws(found.opt_state["key"]), draws(keys))


def test_nothing_to_restore(tmp_path):
    workers = dj.Workers(4)
    with Checkpoints(tmp_path / "new" / "folder", workers) as checkpoints:
        assert checkpoints.restore(*example_state(workers)) is None


@pytest.mark.slow
def test_saved_arrays_may_be_donated(tmp_path):
    """Donation is safe while the files are still being written."""
    workers = dj.Workers(4)
    params, opt_state = example_state(workers)
    expected = jax.tree.map(np.asarray, params)
    overwrite = workers.spmd(
        lambda p: jax.tree.map(lambda x: x * 0 - 1, p), donate_argnums=0
    )
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, params, opt_state)
        overwrite(params)
        found = checkpoints.restore(*example_state(workers))
    assert found is not None
    assert_equal(found.params, expected)


@pytest.mark.parametrize(
    "tree",
    [
        {"a": np.zeros((4, 0, 3), np.float32), "b": np.ones((4, 2), np.float32)},
        {"a": np.zeros((4, 0), jnp.bfloat16), "key": None},
        {},
        (),
    ],
)
def test_leaves_without_entries(tmp_path, tree):
    workers = dj.Workers(4)
    tree = workers.shard(tree)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, tree, ())
        found = checkpoints.restore(tree, ())
    assert found is not None
    assert_equal(found.state, (tree, ()))
    for leaf in jax.tree.leaves(found.state):
        assert leaf.sharding.is_equivalent_to(workers.sharding, leaf.ndim)


@pytest.mark.parametrize("bits", [np.random.PCG64, np.random.MT19937, np.random.Philox])
def test_generators_as_data(tmp_path, bits):
    workers, rng = dj.Workers(2), np.random.Generator(bits(3))
    rng.normal(size=5)
    with Checkpoints(tmp_path, workers, keep=None) as checkpoints:
        checkpoints.save(np.int64(1), ONES, data=rng.bit_generator.state)
        found = checkpoints.restore(ONES)
    assert found is not None
    other = np.random.Generator(bits(4))
    other.bit_generator.state = found.data
    np.testing.assert_array_equal(other.normal(size=9), rng.normal(size=9))


def test_parts_by_name(tmp_path):
    workers = dj.Workers(2)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, ONES)
        found = checkpoints.restore(ONES)
        assert found is not None
        with pytest.raises(AttributeError, match=r"no params: use \.state"):
            _ = found.params
        checkpoints.save(2, {"params": ONES, "opt_state": {"m": ONES}})
        found = checkpoints.restore({"params": ONES, "opt_state": {"m": ONES}})
        assert found is not None
        assert_equal((found.params, found.opt_state["m"]), (ONES, ONES))


def test_bytes_as_data(tmp_path):
    """Some data loaders describe their position in bytes."""
    data = {"position": b"\x00\xff", "more": [b"", {"a": 1}]}
    with Checkpoints(tmp_path, dj.Workers(2)) as checkpoints:
        checkpoints.save(1, ONES, data=data)
        assert checkpoints.restore(ONES).data == data
