"""Federated averaging with one digit per client, and its shortcut."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from experiments import report
from experiments.errors import UsageError
from experiments.relatives import one_label
from experiments.relatives.federated_rounds import NO_EXAMPLE, LocalSGD, train_round
from tests.support.experiment_files import write_mnist

MODEL = nn.Dense(3)
RNG = np.random.default_rng(0)
X = jnp.asarray(RNG.normal(size=(12, 4)), jnp.float32)
Y = jnp.arange(12) % 3
PARAMS = {"kernel": X[:4, :3], "bias": X[4, :3]}
AT_REST = jax.tree.map(lambda x: jnp.zeros((2, *x.shape)), PARAMS)
BATCHES = RNG.integers(12, size=(2, 6, 4)).astype(np.int32)
WEIGHTS = jnp.array([1.0, 3.0])


def one_round(batches, negligible_loss=0.0):
    optimizer = LocalSGD(0.1, 0.9, 0.05, negligible_loss)
    train = jax.jit(functools.partial(train_round, MODEL, optimizer))
    return train(PARAMS, AT_REST, batches, WEIGHTS, (X, Y))


@jax.jit
def with_the_library(gradients):
    """Runs a round of `dj.local_sgd`, with zero gradients after the first ones."""
    sgd = optax.chain(optax.add_decayed_weights(0.05), optax.sgd(0.1, momentum=0.9))
    tx = dj.local_sgd(sgd, period=6)

    def loss(params, batch):
        logits = MODEL.apply({"params": params}, X[batch])
        return optax.softmax_cross_entropy_with_integer_labels(logits, Y[batch]).mean()

    def client(batches, weight):
        def step(carry, index):
            params, state = carry
            grads = jax.grad(loss)(params, batches[index])
            grads = jax.tree.map(lambda g: jnp.where(index < gradients, g, 0), grads)
            updates, state = tx.update(grads, state, params, worker_weight=weight)
            return (optax.apply_updates(params, updates), state), None

        params, state = jax.lax.scan(step, (PARAMS, tx.init(PARAMS)), jnp.arange(6))[0]
        return params, optax.tree.get(state, "trace")

    params, velocities = jax.vmap(client, axis_name="workers")(BATCHES, WEIGHTS)
    return jax.tree.map(lambda x: x[0], params), velocities


def assert_close(actual, expected):
    close = functools.partial(np.testing.assert_allclose, atol=1e-5)
    jax.tree.map(close, actual, expected)


@pytest.mark.parametrize(("negligible_loss", "gradients"), [(0.0, 6), (100.0, 1)])
def test_a_round_is_local_sgd_without_the_skipped_gradients(negligible_loss, gradients):
    params, velocities, computed = one_round(BATCHES, negligible_loss)
    assert computed.tolist() == [gradients, gradients]
    assert_close((params, velocities), with_the_library(gradients))


def test_padding_has_no_effect():
    padding = ((0, 0), (0, 3), (0, 2))
    padded = np.pad(BATCHES, padding, constant_values=NO_EXAMPLE)
    assert_close(one_round(padded), one_round(BATCHES))


@pytest.mark.parametrize(
    ("whole_epochs", "steps"), [(True, [10, 30]), (False, [20, 20])]
)
def test_batches_hold_the_clients_own_examples(whole_epochs, steps):
    parts = [np.arange(60), np.arange(60, 190)]
    batches = one_label.draw_batches(parts, whole_epochs, np.random.default_rng(0))
    assert (batches[..., 0] != NO_EXAMPLE).sum(1).tolist() == steps
    for part, drawn in zip(parts, batches, strict=True):
        examples, counts = np.unique(drawn[drawn != NO_EXAMPLE], return_counts=True)
        np.testing.assert_array_equal(examples, part)
        assert np.all(counts == one_label.EPOCHS) == whole_epochs


def run_on_random_images(folder, labels, **options):
    rng = np.random.default_rng(0)
    raw = {"y_train": labels.astype(np.uint8), "y_test": np.arange(10, dtype=np.uint8)}
    for part in ("train", "test"):
        shape = (len(raw[f"y_{part}"]), 28, 28)
        raw[f"x_{part}"] = rng.integers(0, 256, shape, dtype=np.uint8)
    write_mnist(folder, raw, zipped=True)
    options = one_label.OneLabel(data_dir=folder, out=folder / "out", **options)
    options.check()
    return one_label.run(options, report.Output(options))


def test_each_variant_switches_its_settings(tmp_path, monkeypatch):
    calls = []

    def record(params, velocities, batches, weights):
        calls.append(
            one_label.Variant(
                random_biases=bool(params["Dense_0"]["bias"].any()),
                reset_momentum=not velocities["Dense_0"]["bias"].any(),
                weight_by_size=bool(weights[3] > weights[0]),
                whole_epochs=bool(batches[0, 0, -1] == NO_EXAMPLE),
            )
        )

    def fake_round(model, optimizer, params, velocities, batches, weights, data):
        jax.debug.callback(record, params, velocities, batches, weights, ordered=True)
        return params, jax.tree.map(jnp.ones_like, velocities), jnp.ones(10)

    monkeypatch.setattr(one_label, "train_round", fake_round)
    run_on_random_images(tmp_path, np.array([*range(10), 3]), seeds=1, rounds=2)
    jax.effects_barrier()
    assert calls[1::2] == list(one_label.VARIANTS.values())


@pytest.mark.slow
def test_the_table_shows_the_best_round_of_each_seed(tmp_path):
    options = {"variants": ("published",), "seeds": 2, "rounds": 3}
    curves = run_on_random_images(tmp_path, np.arange(20) % 10, **options)
    best = curves["published"].accuracy.max(1)
    table = (tmp_path / "out" / "one-label-causes.md").read_text()
    assert f"| published | {report.spread(best, 0)} | {best[0]:.0f}, " in table
    assert "first 10 test images" in table
    assert "2 seeds" in table
    rows = report.read_csv(tmp_path / "out" / "one-label-causes.csv")
    assert [row["round"] for row in rows] == ["1", "2", "3"] * 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch_images": 65}, "batch_images must be at most 64"),
        ({"negligible_loss": -1.0}, "negligible_loss must be at least 0"),
        ({"variants": ("publishd",)}, "Did you mean 'published'"),
        ({"variants": ()}, "variants is empty"),
        ({}, "no training image of the digit 9"),
    ],
)
def test_bad_input_is_refused(tmp_path, options, message):
    with pytest.raises(UsageError, match=message):
        run_on_random_images(tmp_path, np.arange(9), **options)
