"""Summaries of metrics over workers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import decentral_jax as dj
from decentral_jax.metrics import summarize


@pytest.mark.each_commit
@pytest.mark.parametrize("devices", [8, 2, 1])
def test_summary_of_a_step(devices):
    workers = dj.Workers(8, devices=jax.devices()[:devices])

    def step(x):
        return {
            "loss": x,
            "train": {"correct": x > 2, "half": x.astype(jnp.bfloat16)},
            "count": jnp.int32(3) + dj.worker_index(),
        }

    step_metrics = workers.spmd(step)(jnp.arange(8.0))
    found = summarize(step_metrics, workers)
    assert found == {
        "count": 6.5,
        "loss": 3.5,
        "train/correct": 5 / 8,
        "train/half": 3.5,
    }
    assert all(type(value) is float for value in found.values())
    found = summarize({"loss": step_metrics["loss"]}, workers, detail="range")
    assert found == {"loss": 3.5, "loss/min": 0, "loss/max": 7}
    found = summarize({"loss": step_metrics["loss"]}, workers, detail="workers")
    each = {f"loss/worker_{i}": i for i in range(8)}
    assert found == {"loss": 3.5, "loss/min": 0, "loss/max": 7, **each}


def test_summary_of_nested_workers():
    workers = dj.Workers({"hub": 2, "worker": 2})
    found = summarize([jnp.array([[0.0, 1], [2, 3]])], workers, detail="workers")
    each = {f"0/worker_{i}": i for i in range(4)}
    assert found == {"0": 1.5, "0/min": 0, "0/max": 3, **each}


@pytest.mark.parametrize("detail", ["mean", "workers"])
def test_numbers_of_the_host_are_kept(detail):
    metrics = {"rate": 12.5, "loss": jnp.arange(4.0), "lr": jnp.float32(0.5), "n": 3}
    found = summarize(metrics, dj.Workers(4), detail)
    expected = {"rate": 12.5, "loss": 1.5, "lr": 0.5, "n": 3}
    assert {name: found[name] for name in metrics} == expected
    assert all(type(value) is float for value in found.values())
    assert not [name for name in found if "/" in name and "loss" not in name]
    assert summarize({"rate": 12.5}, dj.Workers(4), detail) == {"rate": 12.5}


def test_a_diverged_worker_is_visible():
    workers = dj.Workers(4)
    losses = jnp.array([1, 1, jnp.nan, 1])
    found = summarize({"loss": losses}, workers, detail="workers")
    assert [np.isnan(found[k]) for k in ("loss", "loss/min", "loss/max")] == [True] * 3
    assert [name for name, x in found.items() if "_" in name and np.isnan(x)] == [
        "loss/worker_2"
    ]


@pytest.mark.parametrize(
    ("metrics", "detail", "error", "match"),
    [
        (np.ones(4), "mean", ValueError, "got one array"),
        ({"loss": np.ones((4, 2))}, "mean", ValueError, r"shape \(4, 2\) at loss"),
        ({"loss": np.ones(3)}, "mean", ValueError, "leading axes"),
        ({"loss": "low"}, "mean", TypeError, "got 'low'"),
        ({"loss": np.ones(4)}, "all", ValueError, "detail must be one of 'mean'"),
        (
            {"loss": np.ones(4), "loss/min": np.ones(4)},
            "range",
            ValueError,
            "'loss/min' is repeated",
        ),
    ],
)
def test_bad_metrics(metrics, detail, error, match):
    with pytest.raises(error, match=match):
        summarize(metrics, dj.Workers(4), detail)


@pytest.mark.medium
@pytest.mark.parametrize("devices", [8, 4, 1])
def test_averages_by_flax(devices, standard_promotion):
    """As the manual shows: running averages in the state of each worker."""
    workers = dj.Workers(8, devices=jax.devices()[:devices])

    def train_step(averages, x):
        averages.update(loss=x, logits=jnp.stack([x, -x], -1), labels=x.astype(int) % 2)
        return averages

    def new():
        return workers.replicate(
            nnx.MultiMetric(
                loss=nnx.metrics.Average("loss"), accuracy=nnx.metrics.Accuracy()
            )
        )

    step = workers.spmd(train_step, donate_argnums=0)
    compute = workers.spmd(lambda averages: averages.compute())
    values = np.random.default_rng(0).integers(-9, 9, (5, 8, 3)).astype(np.float32)
    averages = new()
    for x in values:
        averages = step(averages, workers.shard(x))
    found = summarize(compute(averages), workers, detail="workers")
    for i in range(8):
        x = values[:, i]
        assert found[f"loss/worker_{i}"] == pytest.approx(x.mean(), abs=1e-6)
        correct = (x < 0) == (x.astype(int) % 2 == 1)
        assert found[f"accuracy/worker_{i}"] == pytest.approx(correct.mean())
    averages = step(new(), workers.shard(values[0]))
    found = summarize(compute(averages), workers)
    assert found["loss"] == pytest.approx(values[0].mean(), abs=1e-6)
