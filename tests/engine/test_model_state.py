"""The engine carries model state and metrics along with the gradients."""

import functools
import io
import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from decentral_jax import engine
from decentral_jax.engine._state import Column
from tests.support.batches import endless, target
from tests.support.engine.stateful_runs import (
    RATE,
    X,
    assert_replays,
    aux,
    fresh,
    loss,
    loss_with_state,
    replayed,
    start,
    start_with_state,
)


@pytest.mark.parametrize("n", [1, 4])
def test_model_state_and_metrics(n):
    pauses = [0.001, 0.001, 0.003, 0.01]
    seen = []
    result = start_with_state(
        batches=lambda i: endless(i, pauses[i]),
        model_state=fresh(),
        num_gradients=60,
        num_workers=n,
        devices=None,
        on_progress=seen.append,
    )
    assert_replays(result, n)
    xs, means, _ = replayed(result, n)
    for k, progress in enumerate(seen):
        np.testing.assert_allclose(progress.params, xs[k + 1], rtol=1e-5)
        np.testing.assert_allclose(
            progress.model_state["mean"], means[k + 1], rtol=1e-5
        )
        assert progress.metrics.keys() == {"loss", "first", "largest"}
        for name, value in progress.metrics.items():
            assert value == result.metrics[name][k]
    assert f"replaced, loss {result.metrics['loss'][-1]:.4g}" in str(seen[-1])
    # The key is that of a worker, split once per gradient.
    key = fresh()["key"]
    for _ in range(result.model_state["count"]):
        key = jax.random.split(key)[0]
    assert result.model_state["key"] == key


def test_synchronous_model_state_is_the_mean():
    result = start_with_state(
        model_state=fresh(), num_gradients=12, num_workers=3, synchronous=True
    )
    mean = np.ones(3)
    for k in range(4):
        mean = np.mean([0.5 * mean + 0.5 * target(i, k) for i in range(3)], 0)
    np.testing.assert_allclose(result.model_state["mean"], mean, rtol=1e-5)
    assert result.model_state["count"] == 4
    first = [target(i, k)[0] for k in range(4) for i in range(3)]
    np.testing.assert_array_equal(result.metrics["first"], first)


def test_metrics_without_model_state():
    result = start(num_gradients=9, num_workers=2)
    assert result.model_state is None
    expected = [
        target(worker, index)[0]
        for worker, index in zip(
            result.trace.workers, result.batch_indices, strict=True
        )
    ]
    np.testing.assert_array_equal(result.metrics["first"], expected)
    plain = engine.run(
        jax.grad(lambda x, b: loss(x, b)[0]),
        X,
        endless,
        optax.sgd(0.1),
        9,
        num_workers=2,
    )
    assert plain.metrics == {}


def test_an_empty_model_state():
    """Of a model without such variables."""
    result = engine.run(
        jax.value_and_grad(lambda x, s, b: (loss(x, b)[0], (s, {})), has_aux=True),
        X,
        endless,
        optax.sgd(RATE),
        9,
        num_workers=2,
        has_aux=True,
        model_state={},
    )
    assert result.model_state == {}
    assert result.metrics.keys() == {"loss"}


def test_a_model_state_that_is_not_finite_is_refused():
    def track_bad(x, state, batch):
        value, (state, metrics) = loss_with_state(x, state, batch)
        bad = jnp.where(batch[1] == 2 / 8, jnp.nan, 0.0)
        return value, ({**state, "mean": state["mean"] + bad}, metrics)

    result = start_with_state(
        gradient=jax.value_and_grad(track_bad, has_aux=True),
        model_state=fresh(),
        num_gradients=9,
        num_workers=1,
    )
    assert result.refused == 1
    np.testing.assert_array_equal(result.batch_indices, [0, 1, 3, 4, 5, 6, 7, 8, 9])
    assert np.isfinite(result.model_state["mean"]).all()
    assert result.model_state["count"] == 9


def stateful(change):
    def changed(x, state, batch):
        value, (state, metrics) = loss_with_state(x, state, batch)
        return value, change(state, metrics)

    return jax.value_and_grad(changed, has_aux=True)


@pytest.mark.parametrize(
    ("gradient", "state", "message"),
    {
        "only a gradient": (
            jax.grad(lambda x, b: loss(x, b)[0]),
            None,
            r"must return \(\(loss, metrics\), grads\).*value_and_grad",
        ),
        "no loss": (jax.grad(loss, has_aux=True), None, r"\(\(loss, metrics\), grads"),
        "no dictionary": (aux(jnp.ones(2)), None, "metrics is a dictionary"),
        "the loss twice": (aux({"loss": 1.0}), None, "with the name 'loss'"),
        "a number as a name": (aux({3: jnp.ones(2)}), None, "metrics that map names"),
        "a key": (
            aux({"k": jax.random.key(0)}),
            None,
            "real numbers or arrays, got 'k",
        ),
        "a tree": (aux({"k": {"a": 1.0}}), None, "real numbers or arrays, got 'k"),
        "complex": (aux({"k": jnp.complex64(1)}), None, "real numbers or arrays"),
        "no state": (
            stateful(lambda state, metrics: metrics),
            fresh(),
            r"must return \(\(loss, \(model_state, metrics\)\), grads\)",
        ),
        "another state": (
            stateful(lambda state, metrics: (state["mean"], metrics)),
            fresh(),
            "the structure of model_state",
        ),
        "another dtype": (
            stateful(lambda state, metrics: ({**state, "count": 1.5}, metrics)),
            fresh(),
            "the shapes and dtypes of model_state",
        ),
        "no argument": (
            jax.value_and_grad(loss, has_aux=True),
            fresh(),
            "function of params, model_state, and a batch, .* TypeError",
        ),
    }.values(),
)
def test_bad_auxiliary_results(gradient, state, message):
    with pytest.raises(ValueError, match=message):
        start(gradient=gradient, num_gradients=5, num_workers=1, model_state=state)


def test_metrics_that_change_their_shape():
    def batches(worker):
        for size in (2, 2, 1):
            yield np.ones((size, 3), np.float32)

    with pytest.raises(ValueError, match=r"same names and types .*\[2\].*\[1\]"):
        start(
            gradient=jax.value_and_grad(
                lambda x, b: (loss(x, b)[0], {"m": b[:, 0]}), has_aux=True
            ),
            batches=batches,
            num_gradients=3,
            num_workers=1,
        )


def test_half_precision_metrics(tmp_path):
    run = functools.partial(
        start,
        gradient=jax.value_and_grad(
            lambda x, b: (
                loss(x, b)[0],
                {"half": b.astype(jnp.bfloat16), "yes": b > 0},
            ),
            has_aux=True,
        ),
        num_workers=1,
        num_gradients=5,
        checkpoints=tmp_path,
    )
    first, again = run(), run()
    for result in (first, again):
        expected = np.stack([target(0, i) for i in range(5)])
        assert result.metrics["half"].dtype == jnp.bfloat16
        np.testing.assert_array_equal(
            result.metrics["half"], expected.astype("bfloat16")
        )
        np.testing.assert_array_equal(result.metrics["yes"], expected > 0)
        assert result.metrics["yes"].dtype == bool


def test_the_history_survives_json():
    rows = np.arange(6, dtype=np.int32).reshape(2, 3)
    column = Column(rows)
    for row in range(200):
        column.append(np.full(3, row))
    expected = np.concatenate([rows, np.repeat(np.arange(200), 3).reshape(-1, 3)])
    again = Column.from_json(json.loads(json.dumps(column.to_json())))
    np.testing.assert_array_equal(again.rows, expected)
    assert again.rows.dtype == np.int32
    # What has been restored can continue.
    again.append([7, 8, 9])
    assert len(again) == 203


def test_progress_line_with_a_loss():
    stream = io.StringIO()
    metrics = {"loss": np.float32(0.5), "other": 3}
    progress = engine.Progress(4, 4, 1.0, 2, 1, 0, X, metrics=metrics)
    engine.progress_line(stream)(progress)
    assert stream.getvalue().endswith("1 refused, 0 replaced, loss 0.5\n")
