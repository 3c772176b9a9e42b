"""No entry of a restored state belongs to another weight than it did."""

import jax
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints

# One parameter has the name of a field of the state.
PARAMS = {
    "trace": np.arange(32, dtype=np.float32).reshape(8, 4),
    "w": np.arange(32, 64, dtype=np.float32).reshape(4, 8),
}
# The inner axes, and the specs.
SPLITS = {
    "one": ({"a": 1}, P("a")),
    "two": ({"a": 2}, P("a")),
    "renamed": ({"b": 2}, P("b")),
    "four": ({"a": 4}, P("a")),
    "columns": ({"a": 2}, P(None, "a")),
    "grid": ({"a": 2, "b": 2}, P("a", "b")),
    "transposed": ({"a": 2, "b": 2}, P("b", "a")),
}
# Its state is the initial parameters, so each entry tells to which weight it belongs.
MEMORY = optax.GradientTransformation(
    optax.TraceState, lambda updates, state, params=None: (updates, state)
)
FLAT = optax.flatten(MEMORY)


def of_each_array(reshape):
    return MEMORY._replace(init=lambda x: MEMORY.init(jax.tree.map(reshape, x)))


def start(optimizer, split, num_workers=2, is_sharded=True):
    inner, specs = SPLITS[split]
    workers = dj.Workers(num_workers, inner=inner)
    tx = dj.sharded(optimizer, specs) if is_sharded else optimizer
    params = workers.replicate(PARAMS, specs=specs)
    return workers, tx, (params, workers.spmd(tx.init)(params))


def assert_continues(old, new, folder):
    (before, _, state), (after, tx, like) = old, new
    with Checkpoints(folder, before) as checkpoints:
        checkpoints.save(1, *state)
    found = Checkpoints(folder, after).restore(*like, init=tx.init).state
    jax.tree.map(np.testing.assert_array_equal, found, like)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("optimizer", "old", "new"),
    [
        (FLAT, "two", "four"),
        (FLAT, "two", "one"),
        (FLAT, "one", "two"),
        (FLAT, "two", "columns"),
        (FLAT, "grid", "transposed"),
        (of_each_array(lambda x: x.ravel()), "two", "columns"),
        (of_each_array(lambda x: x.reshape(-1, 2)), "two", "columns"),
    ],
)
def test_joined_parts_refuse_another_split(optimizer, old, new, tmp_path):
    with pytest.raises(ValueError, match="in the order of a worker's devices"):
        assert_continues(start(optimizer, old), start(optimizer, new), tmp_path)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("optimizer", "new", "is_sharded"),
    [
        (FLAT, "two", True),
        (FLAT, "renamed", True),
        (optax.flatten(optax.adam(0.1)), "four", False),
        (MEMORY, "four", True),
        (MEMORY, "columns", True),
    ],
)
def test_all_other_states_continue(optimizer, new, is_sharded, tmp_path):
    runs = (start(optimizer, split, is_sharded=is_sharded) for split in ("two", new))
    assert_continues(*runs, tmp_path)


@pytest.mark.medium
def test_joined_parts_begin_anew_on_other_workers_with_another_split(tmp_path):
    assert_continues(start(FLAT, "two", 4), start(FLAT, "four", 2), tmp_path)
