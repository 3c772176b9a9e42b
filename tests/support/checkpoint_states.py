"""States to save, and comparisons of what is restored, for tests of checkpoints."""

import contextlib
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _lease


def example_state(workers, tx=None):
    """Parameters that differ between workers, and a state that depends on them."""
    tx = tx or optax.sgd(0.1, momentum=0.9)
    n = workers.num_workers
    params = {
        "w": np.arange(3 * n, dtype=np.float32).reshape(n, 3),
        "b": np.arange(n).astype(jnp.bfloat16),
    }
    params = workers.shard(params)
    opt_state = workers.spmd(tx.init)(params)
    _, opt_state = workers.spmd(tx.update)(params, opt_state, params)
    return params, opt_state


def empty(trees):
    return jax.tree.map(jnp.zeros_like, trees)


def assert_equal(found, expected):
    assert jax.tree.structure(found) == jax.tree.structure(expected)
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_array_equal(np.asarray(x), np.asarray(y))
        assert x.dtype == y.dtype


def save(folder, workers, steps, **options):
    """Saves the parameters plus the step number at each step."""
    params, opt_state = example_state(workers)
    with Checkpoints(folder, workers, **options) as checkpoints:
        for step in steps:
            moved = jax.tree.map(lambda x, step=step: x + step, params)
            checkpoints.save(step, moved, opt_state, data={"epoch": step})


def names_in(folder):
    """The names in a folder, without the lease of a job that is saving."""
    names = (p.name for p in folder.iterdir())
    return sorted(name for name in names if not name.startswith(_lease.PREFIX))


@contextlib.contextmanager
def another_job(folder, monkeypatch):
    """Holds the lease of a folder, as a job on another machine does."""
    monkeypatch.setattr(_lease, "RENEW_EVERY", 0.1)
    if isinstance(folder, Path):
        folder.mkdir(exist_ok=True)
    with monkeypatch.context() as patch:
        patch.setattr(_lease, "_machine", lambda: "elsewhere")
        lease = _lease.Lease(folder)
        lease.acquire()
    try:
        yield
    finally:
        lease.release()


def file_contents(folder):
    """The contents of all files in a folder, to detect changes."""
    return {
        str(p.relative_to(folder)): p.read_bytes() if p.is_file() else None
        for p in folder.rglob("*")
    }


def restored_step(folder, workers):
    """Returns the latest checkpoint's step; asserts that its parameters match."""
    params, opt_state = example_state(workers)
    with Checkpoints(folder, workers) as checkpoints:
        found = checkpoints.restore(*empty((params, opt_state)))
    if found is None:
        return None
    assert_equal(found.params, jax.tree.map(lambda x: x + found.step, params))
    assert_equal(found.opt_state, opt_state)
    return found.step


def make_ef(detach=0.0, evaluate="shared"):
    block = dj.compression.random_block(2)
    return dj.error_feedback(block, detach=detach, evaluate=evaluate)


ONES = np.ones((2, 3), np.float32)


def varied(trees, number):
    """Makes floating-point leaves and keys differ between workers; integers are 7."""

    def vary(x):
        index = np.arange(number, dtype=np.int32)
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return jax.vmap(jax.random.key)(index)
        if jnp.issubdtype(x.dtype, jnp.integer):
            return jnp.full_like(x, 7)
        index = index.reshape(number, *[1] * (x.ndim - 1)).astype(x.dtype)
        entry = np.arange(x.size / number).reshape(x.shape[1:]).astype(x.dtype)
        return jax.device_put(np.asarray(x) + index + entry, x.sharding)

    return jax.tree.map(vary, trees)


def as_numbers(x):
    is_key = jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    return jax.random.key_data(x) if is_key else x
