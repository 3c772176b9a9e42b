"""The callback for Keras, with its optimizers and its other callbacks."""

import os
import sys

import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy

import decentral_jax as dj
from decentral_jax.sites import __main__ as command
from decentral_jax.sites.trainers import _stored
from decentral_jax.sites.trainers._keras import _weights
from tests.support.pages import marked

os.environ["KERAS_BACKEND"] = "jax"
keras = pytest.importorskip("keras")
callbacks, layers, optimizers = keras.callbacks, keras.layers, keras.optimizers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("standard_promotion"),
    # Of Keras's own use of JAX and NumPy.
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
    pytest.mark.filterwarnings("ignore:Explicitly requested dtype"),
]
EXACT = {"period": 5, "outer": "average", "overlap": False}
PACES = pytest.mark.parametrize("period", [25, None])

random = np.random.default_rng(0)
LABELS = random.integers(3, size=80)
INPUTS = (20 + 6 * np.eye(4)[LABELS] + random.normal(size=(80, 4))).astype("float32")


def classifier(optimizer=None):
    """Returns a model that is useless without its batch statistics."""
    keras.utils.set_random_seed(0)
    norm = layers.BatchNormalization(momentum=0.5)
    model = keras.Sequential([keras.Input([4]), norm, layers.Dense(3)])
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(optimizer or optimizers.Adam(0.05), loss)
    return model


def accuracy(model):
    return np.mean(np.argmax(model(INPUTS), axis=1) == LABELS)


def fit(model, store, *others, epochs=4, site=EXACT, data=(INPUTS, LABELS), **options):
    """Trains for epochs of ten steps."""
    site = {"outer": "adaptive"} | site  # The flat rule compiles for longer.
    first = [dj.sites.trainers.keras(store, poll=0.02, **site)] if store else []
    options = {"batch_size": 8, "verbose": 0} | options
    return model.fit(*data, epochs=epochs, callbacks=[*first, *others], **options)


class Stop(callbacks.Callback):
    def __init__(self, step):
        super().__init__()
        self.step = step

    def on_train_batch_end(self, batch, logs):
        if int(self.model.optimizer.iterations) >= self.step:
            self.model.stop_training = True


class Rates(callbacks.Callback):
    """Notes the rate of each batch."""

    def on_train_begin(self, logs):
        self.rates = []

    def on_train_batch_end(self, batch, logs):
        self.rates.append(round(float(self.model.optimizer.learning_rate), 6))


@PACES
def test_the_store_has_a_usable_model_with_names(period, tmp_path):
    store, site = tmp_path / "run", {"period": period, "outer": None}
    fit(first := classifier(), store, site=site)
    assert accuracy(first) > 0.95
    # Keras gives the layers of these models other names.
    fit(late := classifier(), store, site=site)
    dj.sites.trainers.keras(store).load(loaded := classifier())
    for model in late, loaded:
        np.testing.assert_array_equal(model(INPUTS), first(INPUTS))
    command.main([str(store), "--export", str(tmp_path / "model")])
    exported = safetensors.numpy.load_file(tmp_path / "model")
    np.testing.assert_equal(exported, {x.path: x.numpy() for x in first.weights})


def test_a_run_whose_leaves_are_numbers_continues(tmp_path, caplog):
    model = classifier()
    params = [x.value for x in model.trainable_variables]
    dj.sites.Site(params, tmp_path, num_steps=40, **EXACT).close()
    fit(model, tmp_path)
    assert accuracy(model) > 0.95
    assert "keeps its own, such as its batch statistics" in caplog.text
    stored = dj.sites.load(tmp_path, like=params)
    np.testing.assert_array_equal(stored[-1], model.trainable_variables[-1])


def test_a_job_takes_the_names_of_one_that_was_just_faster(tmp_path, monkeypatch):
    fit(classifier(), tmp_path, Stop(5))
    answers = [_stored.stored_names, lambda *_: None]
    monkeypatch.setattr(_weights, "stored_names", lambda *x: answers.pop()(*x))
    assert len(fit(classifier(), tmp_path).epoch) == 4


def test_frozen_weights_do_not_travel(tmp_path):
    adapted, quantized = (
        layers.Dense(4, use_bias=False),
        layers.Dense(4, use_bias=False),
    )
    model = keras.Sequential(
        [
            keras.Input([4]),
            layers.Dense(4, trainable=False),
            layers.BatchNormalization(trainable=False),
            layers.Dropout(0.1),
            adapted,
            quantized,
            layers.BatchNormalization(scale=False, center=False),
        ]
    )
    adapted.enable_lora(2)
    quantized.quantize("int8")
    names = [x.name for x in _weights.Weights(model, tmp_path).variables.values()]
    assert names == ["lora_kernel_a", "lora_kernel_b", "moving_mean", "moving_variance"]


@PACES
def test_patience_counts_only_new_models(period, tmp_path):
    stop = callbacks.EarlyStopping(patience=2, restore_best_weights=True)
    reduce = callbacks.ReduceLROnPlateau(patience=2)
    model, test = classifier(optimizers.Adam(0.01)), (INPUTS, LABELS)
    options = {"site": {"period": period and 40}, "validation_data": test}
    history = fit(model, tmp_path, stop, reduce, epochs=12, **options).history
    np.testing.assert_allclose(history["learning_rate"], [0.01] * 12)
    assert accuracy(model) > 0.95
    assert model.evaluate(*test, batch_size=8) == pytest.approx(
        min(history["val_loss"])
    )


@PACES
def test_callbacks_still_stop_and_reduce(period, tmp_path):
    stop = callbacks.EarlyStopping(patience=2, restore_best_weights=True, mode="max")
    reduce = callbacks.ReduceLROnPlateau(patience=1, factor=0.5, mode="max")
    model, test = classifier(), (INPUTS, LABELS)
    options = {"site": {"period": period}, "validation_data": test}
    history = fit(model, tmp_path, stop, reduce, epochs=500, **options).history
    assert len(history["loss"]) < 500
    assert model.evaluate(*test, batch_size=8) == pytest.approx(
        max(history["val_loss"])
    )
    # A late site begins with the reduced rate.
    fit(classifier(), tmp_path, reduce, late := Rates(), Stop(0), epochs=500, **options)
    assert late.rates == [pytest.approx(history["learning_rate"][-1], rel=1e-3)]
    assert late.rates[0] < 0.05


@PACES
def test_a_late_site_is_in_the_runs_epoch(period, tmp_path):
    def job(*others):
        halve = callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2)
        model = classifier(optimizers.SGD(0.16))
        return fit(model, tmp_path / "run", halve, *others, site={"period": period})

    job(Stop(25))
    path = str(tmp_path / "{epoch}.weights.h5")
    save = callbacks.ModelCheckpoint(path, save_weights_only=True)
    history = job(late := Rates(), save)
    assert late.rates == [0.02] * 5 + [0.01] * 10
    assert history.epoch == [2, 3]
    (model := classifier(optimizers.SGD())).load_weights(path.format(epoch=4))
    np.testing.assert_array_equal(model(INPUTS), history.model(INPUTS))


@PACES
def test_a_backup_continues_where_the_run_is(period, tmp_path):
    def job(folder, *others):
        backup = callbacks.BackupAndRestore(tmp_path / folder, delete_checkpoint=False)
        halve = callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2)
        model, rates = classifier(optimizers.SGD(0.16)), Rates()
        others = backup, halve, rates, *others
        fit(model, tmp_path / "run", *others, site={"period": period})
        return rates.rates

    assert job("a", Stop(5)) == [0.08] * 5
    assert job("b", Stop(15)) == [0.08] * 5 + [0.04] * 5
    assert job("b", Stop(25)) == [0.04] * 5 + [0.02] * 5
    assert job("a") == [0.02] * 5 + [0.01] * 10


def test_an_initial_epoch_and_a_jump_do_not_add_up(tmp_path):
    fit(classifier(), tmp_path, Stop(10))
    assert fit(classifier(), tmp_path, initial_epoch=1).epoch == [1, 2, 3]


def test_a_late_site_with_data_of_unknown_length(tmp_path):
    grain = pytest.importorskip("grain")
    batches = [*zip(np.split(INPUTS, 10), np.split(LABELS, 10), strict=True)]

    def job(*others, passes=1, **options):
        data = grain.MapDataset.source(batches).repeat(passes).to_iter_dataset()
        halve = callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2)
        options |= {"site": EXACT | {"num_steps": 40}, "batch_size": None}
        options["shuffle"] = False
        model = classifier(optimizers.SGD(0.16))
        fit(model, tmp_path, halve, *others, data=[data], **options)

    job(Stop(10))
    with pytest.raises(ValueError, match="pass steps_per_epoch"):
        job()
    job(late := Rates(), passes=10, steps_per_epoch=10)
    assert late.rates == [0.04] * 10 + [0.02] * 10 + [0.01] * 10


def adam(rate=0.05, **options):
    """With a short memory, a jump by 30 steps is like one by thousands."""
    return optimizers.Adam(rate, beta_1=0.5, beta_2=0.9, **options)


def multi(**options):
    schedule = optimizers.schedules.PiecewiseConstantDecay([29], [0.0, 0.05])
    parts = adam(schedule, **options), optimizers.SGD(schedule, 0.9)
    return optimizers.MultiOptimizer(lambda x: parts[x.name == "bias"])


OPTIMIZERS = {
    "adam": adam,
    "accumulating": lambda: adam(gradient_accumulation_steps=2),
    "scaled": lambda: optimizers.LossScaleOptimizer(adam(), 1.0),
    "nadam": lambda: optimizers.Nadam(0.05, beta_1=0.0, beta_2=0.9),
    "muon": lambda: optimizers.Muon(
        0.05, adam_beta_1=0.5, adam_beta_2=0.9, adam_weight_decay=None
    ),
    "adagrad": lambda: optimizers.Adagrad(0.05),
    "multi": multi,
}


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("cause", ["late", "diverged"])
def test_an_optimizer_without_a_past_takes_the_steps_of_a_new_one(
    cause, name, tmp_path
):
    """The last ten batches of a run are those of a new job without sites."""
    steps = 5 if name == "accumulating" else 10  # of an epoch
    options = {"site": EXACT | {"period": steps}, "shuffle": False}
    model, start = classifier(OPTIMIZERS[name]()), []

    class Intervene(callbacks.Callback):
        def on_epoch_begin(self, epoch, logs):
            start[:] = self.model.get_weights()

        def on_train_batch_end(self, batch, logs):
            self.batches = getattr(self, "batches", 0) + 1
            if cause == "diverged" and self.batches == 27:
                for variable in self.model.optimizer.variables:
                    if variable.ndim:
                        variable.assign(variable * jnp.nan)

    if cause == "late":
        fit(classifier(OPTIMIZERS[name]()), tmp_path, Stop(3 * steps), **options)
    losses = fit(model, tmp_path, Intervene(), **options).history["loss"]
    alone = classifier(OPTIMIZERS[name]())
    alone.set_weights(start)
    if name == "multi":
        alone.optimizer.build(alone.trainable_variables)
        for part in alone.optimizer.optimizers:
            part.learning_rate = lambda: 0.05
    expected = fit(alone, None, epochs=1, shuffle=False).history["loss"]
    assert losses[-1] == pytest.approx(expected[0], rel=1e-3)


def test_a_moving_average_is_refused_inside_any_optimizer(tmp_path):
    for optimizer in multi(use_ema=True), optimizers.SGD(use_ema=True):
        with pytest.raises(ValueError, match="use_ema=False"):
            fit(classifier(optimizer), tmp_path)


def test_the_program_of_the_manual_learns(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["train.py", str(tmp_path)])
    names: dict = {}
    exec(marked("keras-site"), names)
    model = names["model"]
    model.set_weights([np.zeros_like(x) for x in model.get_weights()])
    names["site"].load(model)
    assert np.mean(np.argmax(model(names["inputs"]), axis=1) == names["labels"]) > 0.8
