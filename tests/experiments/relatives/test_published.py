"""Published experiments on MNIST, with few and random images."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from experiments import report
from experiments.relatives import published
from tests.support.experiment_files import write_mnist

LABELS = np.repeat(np.arange(10, dtype=np.uint8), 40)


@pytest.fixture
def mnist(tmp_path):
    rng = np.random.default_rng(0)
    raw = {"y_train": LABELS, "y_test": np.arange(10, dtype=np.uint8)}
    for part in ("train", "test"):
        shape = (len(raw[f"y_{part}"]), 28, 28)
        raw[f"x_{part}"] = rng.integers(0, 256, shape, dtype=np.uint8)
    write_mnist(tmp_path, raw, zipped=True)
    return tmp_path


def test_the_table_has_the_accuracy_of_a_training_that_learns(run, mnist, monkeypatch):
    study = published.STUDIES["apam"](LABELS, 3000)
    study = study._replace(runs={"5 workers": study.runs["5 workers"]})
    monkeypatch.setitem(published.STUDIES, "apam", lambda *_: study)
    arguments = ["--studies", "apam", "--shorter", "3000", "--seeds", "1"]
    out = run("published", "--data-dir", str(mnist), *arguments)
    table = (out / "apam.md").read_text()
    rows = report.read_csv(out / "published.csv")
    for algorithm, (*_, theirs) in study.runs.items():
        first, *_, last = (row for row in rows if row["algorithm"] == algorithm)
        assert float(last["train_loss"]) < float(first["train_loss"])
        ours = 100 * float(last["test_accuracy"])
        assert f"| {algorithm} | {theirs} | {ours:.2f} |" in table


@pytest.mark.parametrize("name", published.STUDIES)
def test_the_algorithms_of_a_study_fit_its_model_and_its_workers(
    name, standard_promotion
):
    study = published.STUDIES[name](LABELS, 1000)
    images = np.zeros((2, 28, 28, 1), "float32")
    params = jax.eval_shape(study.model.init, jax.random.key(0), images)["params"]
    for entry, parts, _ in study.runs.values():
        sizes = {"workers": len(parts)}
        tx = entry.make(study.rate)
        costs = dj.communication_costs(tx, params, study.period, axis_sizes=sizes)
        assert costs.bytes_sent.any() == (len(parts) > 1)


def test_each_client_has_half_of_the_images_of_two_labels():
    _, (_, parts, _) = published.federated(LABELS, 1).runs.values()
    assert sorted(parts.ravel()) == list(range(len(LABELS)))
    found = [np.unique(LABELS[part], return_counts=True) for part in parts]
    assert all(len(labels) == 2 and set(counts) == {20} for labels, counts in found)
    # Also if there are more images of some labels.
    uneven = np.concatenate([LABELS, np.full(7, 3)])
    _, (_, parts, _) = published.federated(uneven, 1).runs.values()
    assert all(len(np.unique(uneven[part])) == 2 for part in parts)
    assert len(np.unique(parts)) == len(uneven)


def test_each_worker_has_one_digit():
    labels = np.concatenate([LABELS, [3, 3]])
    for _, parts, _ in published.beer(labels, 1).runs.values():
        found = labels[parts]
        np.testing.assert_array_equal(found, np.arange(10)[:, None] + 0 * found)


def test_apams_gradients_are_as_late_as_those_of_its_workers(monkeypatch):
    """On average, a gradient waits for one of every other worker."""
    late = []
    monkeypatch.setattr(dj, "apam", lambda rate, trace: late.append(trace.staleness))
    for entry, _, _ in published.STUDIES["apam"](LABELS, 100).runs.values():
        entry.make(0.1)
    found = [staleness[100:].mean() for staleness in late]
    np.testing.assert_allclose(found, [0, 1, 4, 9, 19], atol=0.1)


def test_dropout_acts_only_in_training():
    model, x = published.DropoutCNN(), jnp.ones((2, 28, 28, 1))
    variables = jax.jit(model.init)(jax.random.key(0), x)

    @functools.partial(jax.jit, static_argnames="train")
    def logits(seed, train):
        return model.apply(
            variables, x, train=train, rngs={"dropout": jax.random.key(seed)}
        )

    np.testing.assert_array_equal(logits(0, train=False), logits(1, train=False))
    assert not np.allclose(logits(0, train=True), logits(1, train=True))


def test_needs_the_files(fails):
    fails("--data-dir must name the folder with the files of MNIST", "published")
