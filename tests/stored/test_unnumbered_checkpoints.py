"""Checkpoints without a format number open, and train on.

Each archive has a checkpoint of step 5 for several algorithms. Its `models.json` has
the workers' models at that step, and after three more. In `without_notes`, the file
`notes.json` does not describe the state.
"""

import json
import tarfile

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.stored.archives import DATA

TARGETS = np.sin(np.arange(24.0)).reshape(4, 2, 3).astype(np.float32)
RING = dj.topology.ring(4).lazy(0.75)
BLOCK = dj.compression.random_block(2)
ALGORITHMS = {
    "d_psgd": dj.d_psgd(optax.sgd(0.1, momentum=0.9), RING),
    "d2": dj.d2(optax.sgd(0.1), RING),
    "dsgt": dj.dsgt(optax.sgd(0.1), RING),
    "ef_sgd": dj.ef_sgd(optax.sgd(0.05, momentum=0.9), BLOCK),
    "def_sgd": dj.detached_sgd(optax.sgd(0.05, momentum=0.9), BLOCK, variant="DEF-A"),
    "diloco": dj.diloco(optax.adamw(0.05), period=4),
    "sgp": dj.sgp(optax.sgd(0.1, momentum=0.9), dj.topology.exponential(4)),
}
CASES = [
    ("with_notes", "d_psgd"),
    ("without_notes", "ef_sgd"),
    *(
        pytest.param("with_notes", name, marks=pytest.mark.slow)
        for name in ALGORITHMS
        if name != "d_psgd"
    ),
    *(
        pytest.param("without_notes", name, marks=pytest.mark.slow)
        for name in ("d_psgd", "dsgt", "diloco")
    ),
]


@pytest.mark.each_commit
@pytest.mark.parametrize(("archive", "name"), CASES)
def test_checkpoints_continue(archive, name, tmp_path):
    with tarfile.open(DATA / "checkpoints_0" / f"{archive}.tar.xz") as file:
        file.extractall(tmp_path, filter="data")
    saved, later = json.loads((tmp_path / "models.json").read_text())[name]
    workers = dj.Workers(4)
    tx = ALGORITHMS[name]

    @workers.spmd
    def step(params, opt_state, target):
        grads = {"a": params["a"] - target[:, :2], "b": params["b"] - target[:, 2:]}
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    params = workers.replicate({"a": jnp.ones((2, 2)), "b": jnp.ones((2, 1))})
    with dj.checkpoints.Checkpoints(tmp_path / name, workers) as checkpoints:
        found = checkpoints.restore(params, workers.spmd(tx.init)(params))
    assert (found.step, found.data, found.reset) == (5, {"epoch": 2}, False)
    params, opt_state = found.state
    assert jax.tree.map(np.ndarray.tolist, workers.gather(params)) == saved
    # The state of error feedback had a class that no release defines.
    if archive == "with_notes" and name not in ("ef_sgd", "def_sgd"):
        model = dj.checkpoints.load_model(tmp_path / name)
        chex.assert_trees_all_close(model, workers.model(opt_state, params), atol=1e-6)
    else:
        with pytest.raises(ValueError, match=r"which model to evaluate.*: restore it"):
            dj.checkpoints.load_model(tmp_path / name)

    for _ in range(3):
        params, opt_state = step(params, opt_state, workers.shard(TARGETS))
    for key, model in workers.gather(params).items():
        np.testing.assert_allclose(model, later[key], rtol=1e-5, atol=1e-6)
