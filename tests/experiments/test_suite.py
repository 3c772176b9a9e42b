"""The suite of unlike tasks, on made-up data."""

import dataclasses

import jax
import numpy as np
import pytest
import tokenizers

from experiments.data import bert, encoders, images, text
from experiments.suite import calls, program, tasks

pytestmark = pytest.mark.usefixtures("standard_promotion", "made_up_data")


@pytest.fixture
def made_up_data(monkeypatch):
    """Images that show their label in their brightness, and Python's documentation."""

    def load(name, data_dir):
        shape = {"mnist": (28, 28, 1), "cifar10": (32, 32, 3)}[name]
        rng = np.random.default_rng(0)
        labels = rng.integers(10, size=2000, dtype=np.int32)
        pixels = (rng.random((2000, *shape)).T * (labels + 1) / 10).T.astype("float32")
        return digits._replace(
            x_train=pixels, y_train=labels, x_test=pixels[:200], y_test=labels[:200]
        )

    digits = images.load("digits", None)
    monkeypatch.setattr(images, "load", load)
    for name in "shakespeare_subwords", "wikitext2_characters":
        monkeypatch.setattr(text, name, lambda *_: text.python_characters(96))
    yield
    tasks._small_mnist.cache_clear()


def job_of(name, optimizer):
    task = dataclasses.replace(tasks.TASKS[name]("unread"), steps=40)
    return calls.Job(task, optimizer)


@pytest.mark.parametrize(
    ("name", "optimizer"),
    [
        ("transformer", "Muon"),
        ("ResNet", "SGD"),
        ("Dirichlet", "AdamW"),
        ("LSTM", "Adafactor"),
        ("VAE", "Lion"),
    ],
)
def test_each_task_learns(name, optimizer):
    job = job_of(name, optimizer)
    result = program.train(job, calls.BASELINES["all-reduce"], [0.0, job.rate / 4], 1)
    assert result.losses[1, 0] < 0.97 * result.losses[0, 0]
    assert result.sent == pytest.approx(1.75)


# The calls of papers with their own settings, or their own loop, and one rival.
@pytest.mark.parametrize(
    ("name", "optimizer"),
    [("DEF-A", "SGD"), ("master", "SGD"), ("D-GraB", "AdamW"), ("PowerSGD", "SGD")],
)
def test_a_call_learns(name, optimizer):
    rate = {"AdamW": 0.002, "SGD": 0.001}[optimizer]
    result = program.train(job_of("VAE", optimizer), calls.CALLS[name], [rate], 1)
    assert result.losses[0, 0] < 132  # It begins above 136, which is 196 ln 2.


def test_the_fine_tuning_begins_at_the_pretrained_weights(tmp_path, monkeypatch):
    config = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    config |= {"vocab_size": 3, "type_vocab_size": 2, "max_position_embeddings": 16}
    config |= {"num_attention_heads": 2, "layer_norm_eps": 1e-6}
    rng, shapes = np.random.default_rng(0), bert.weight_shapes(config)
    model = bert.build(config, {k: rng.normal(size=x) for k, x in shapes.items()})
    words = tokenizers.models.WordLevel({"?": 0, "one": 1, "two": 2}, "?")
    tokenizer = tokenizers.Tokenizer(words)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    encoder = encoders.Encoder(model, tokenizer, 16, "")
    monkeypatch.setattr(encoders, "load", lambda _: encoder)
    article = " \n = Title = \n \n one\n \n = = Section = = \n \n {}\n"
    articles = (article.format(f"{word} " * 20_000) for word in ("one", "two"))
    (tmp_path / "test.txt").write_text("".join(articles))

    task = tasks.fine_tuning(tmp_path)
    assert task.model.classes == 2
    np.testing.assert_equal(*jax.device_get((task.start(0)[0]["layers"], model.layers)))
    job = calls.Job(task, "AdamW", workers=4)
    assert program.train(job, calls.CALLS["hubs"], [0.03], 1).losses[0, 0] < 0.1


def test_dirichlet_shards_divide_all_examples_unequally():
    labels = np.arange(5000) % 10
    shards = tasks.dirichlet_shards(labels, 8, 16, np.random.default_rng(0))
    assert sorted(np.concatenate(shards)) == list(range(5000))
    largest = [np.sort(np.bincount(labels[x]))[-3:].sum() / len(x) for x in shards]
    assert np.mean(largest) > 0.8


def test_the_table_has_shares_and_continues_after_ctrl_c(run, monkeypatch):
    trained = []

    def train(job, call, rates, seeds):
        trained.append(call.make)
        if len(trained) == 3:
            raise KeyboardInterrupt
        if call.is_alone:  # best at half of the tuned rate, and diverged at the whole
            by_rate = {0.1: 5.0, 0.2: 3.0, 0.4: np.nan}
            return program.Result(np.array([[by_rate[x]] * 2 for x in rates]), 0.0)
        losses = [2.0, 2.0] if call.make is calls.all_reduce else [2.2, 2.3]
        return program.Result(np.array([losses]), 0.25)

    monkeypatch.setattr(program, "train", train)
    words = "suite --data-dir . --tasks ResNet --calls D2 --factors 1 --seeds 2 --out a"
    with pytest.raises(SystemExit, match="130"):
        run(*words.split())
    table = (run(*words.split(), "--resume") / "suite.md").read_text("utf-8")
    assert trained == [calls.plain, calls.all_reduce, calls.d2, calls.d2]
    assert "| ResNet | SGD | 400 | 0.4 | one worker | 3.0000" in table
    assert "| 75.0 | 5.0 | 0.25 |" in table


@pytest.mark.parametrize(
    "words", ["--steps 50", "--factors 0", "--seeds 0", "--calls dtag"]
)
def test_invalid_options(words, fails):
    fails(words.split()[0], "suite", "--data-dir", ".", *words.split())


def test_it_needs_data(fails):
    fails("--data-dir", "suite")
