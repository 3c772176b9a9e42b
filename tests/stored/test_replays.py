"""Stored traces and records of peers replay to the models of their runs."""

from typing import Any

import jax
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.stored.archives import cases
from tests.support.stored.arrays import assert_close, flat


def replay(tx: Any, targets: Any, steps: int) -> tuple[Any, Any]:
    """Trains each worker toward its target. Returns their models and the common one."""
    targets = np.array(targets, "float32")
    workers = dj.Workers(len(targets), devices=jax.devices()[:1])

    @workers.spmd
    def step(params: Any, opt_state: Any, target: Any) -> tuple[Any, Any]:
        updates, opt_state = tx.update(params - target, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    params, opt_state = workers.replicate((0 * targets[0], tx.init(0 * targets[0])))
    for _ in range(steps):
        params, opt_state = step(params, opt_state, workers.shard(targets))
    return params, workers.model(opt_state, params)


@pytest.mark.parametrize("stored", cases("traces_*"))
def test_traces(path, expected):
    trace = dj.traces.load(path)
    for field in "workers", "staleness":
        assert getattr(trace, field).tolist() == expected[field], (
            f"it has other {field}"
        )
    tx = dj.asynchronous(dj.amsgrad(0.05, b1=0.9, b2=0.999, eps=1e-8), trace)
    _, model = replay(tx, [[1, worker] for worker in range(3)], len(trace))
    assert_close(flat(model), expected["model"], "the replayed model")


@pytest.mark.each_commit
@pytest.mark.parametrize("stored", cases("peers_*", ["ce9a44b-pair", "d31333f-joined"]))
def test_records_of_peers(path, expected):
    """The expected models are those that the real peers have ended with."""
    trace = dj.peers.load_trace(path)
    graph = None  # Peers that join each other record their own.
    options = {}
    if expected["topology"] == "pair":
        graph = dj.topology.complete(2)
    elif expected["topology"] == "line":
        graph = dj.topology.path(3).lazy(0.5)
    if path.name == "outer":
        outer = optax.sgd(0.7, momentum=0.6, nesterov=True)
        options = {"outer": outer, "radius": 0.5, "period": 2}
    elif path.name == "compressed":
        options = {"compressor": dj.compression.top_k(k=2)}
    tx = dj.peers.replay(optax.sgd(0.1), graph, trace, **options)
    models, _ = replay(tx, expected["targets"], options.get("period", 1) * len(trace))
    assert_close(flat(models), expected["models"], "the replay")
