"""Stored checkpoints of the engine continue their runs."""

import itertools
from pathlib import Path
from typing import Any

import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.stored.archives import cases
from tests.support.stored.arrays import assert_close, digest, sample
from tests.support.stored.jobs import ENGINES
from tests.support.stored.states import assert_has_moments, gradient


def run_engine(folder: Path, commit: str, num_gradients: int) -> Any:
    """Resumes a run with equal gradients, so that their order does not matter."""
    master, params, num_workers = ENGINES[commit]()
    return dj.engine.run(
        lambda params, batch: gradient(optax.tree.zeros_like(params), batch),
        params,
        lambda worker: itertools.repeat(np.int32(3)),
        master,
        num_gradients=num_gradients,
        num_workers=num_workers,
        checkpoints=folder,
        checkpoint_every=20,
        timeout=900,
    )


def arrivals_of(run: Any) -> np.ndarray:
    """Returns the worker, the staleness, and the batch of each applied gradient."""
    return np.stack([run.trace.workers, run.trace.staleness, run.batch_indices], 1)


@pytest.mark.each_commit
@pytest.mark.parametrize("stored", cases("engine_*", ["ce9a44b-run", "e6c648f-run"]))
def test_the_run_continues(path, commit, expected):
    applied = expected["applied"]
    opened = run_engine(path, commit, applied)
    assert digest(opened.params) == expected["params"], "it has other parameters"
    assert_has_moments(opened.opt_state, expected["moments"])
    model = dj.checkpoints.load_model(path)
    assert_close(sample(model), sample(opened.eval_params), "the loaded model")
    run = run_engine(path, commit, 2 * applied)
    assert_close(sample(run.eval_params), expected["last"], "further training")
    arrivals = arrivals_of(run)
    assert digest(arrivals[:applied]) == expected["arrivals"], "the trace has changed"
    for worker in set(arrivals[:, 0]):
        batches = arrivals[arrivals[:, 0] == worker, 2].tolist()
        assert batches == [*range(len(batches))], f"a worker has the batches {batches}"
