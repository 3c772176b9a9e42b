"""The suite that measures the cost in loss: its data, its tuning, and its verdicts."""

import gzip
import math

import numpy as np
import pytest

from experiments import report
from experiments.errors import UsageError
from experiments.quality import causes, data, measuring, summary, tasks
from experiments.quality.tasks import ALL_REDUCE, ALONE, TASKS, Method
from experiments.quality.training import Outcome
from experiments.training.models import Transformer
from tests.support.experiment_files import write_mnist

OURS, PLAIN = Method("send_less", 30), Method("plain averaging", 30)


@pytest.fixture
def folder(tmp_path):
    """Texts of random letters, each from its own part of the alphabet, and images."""
    rng = np.random.default_rng(0)

    def text(first):
        return rng.integers(first, first + 8, 200_000, dtype=np.uint8).tobytes()

    path = tmp_path / "data"
    labels = np.arange(160, dtype=np.uint8) % 10
    pixels = rng.integers(0, 50, (160, 28, 28), dtype=np.uint8)
    pixels[np.arange(160), labels] = 255
    images = {"x_train": pixels, "y_train": labels, "x_test": pixels, "y_test": labels}
    write_mnist(path, images, zipped=False)
    (path / "gcide.dict.dz").write_bytes(gzip.compress(text(ord("a"))))
    (path / "input.txt").write_bytes(text(ord("i")))
    (path / "valid.txt").write_bytes(text(ord("q")))
    return path


def test_no_text_is_seen_twice(folder):
    found = TASKS["own-texts"].data(data.Folders(folder, folder), 8)
    inputs, labels = found.batches(0, 100)
    np.testing.assert_array_equal(inputs[..., 1:], labels[..., :-1])
    rows = np.concatenate([inputs.reshape(-1, 32), found.test[0]])
    assert len(np.unique(rows, axis=0)) == len(rows)
    # The workers take the three texts in turn.
    first_letters = [chr(32 + own.min()) for own in inputs]
    assert "".join(first_letters) == "aiqaiqai"
    assert not np.array_equal(found.batches(1, 100)[0], inputs)
    with pytest.raises(UsageError, match="repeats none needs 12,000"):
        found.batches(0, 1000)


def test_workers_have_their_own_classes(folder):
    folders = data.Folders(folder, folder)
    classes = {
        name: max(
            len(set(x.flat)) for x in TASKS[name].data(folders, 8).batches(0, 5)[1]
        )
        for name in ("own-classes", "mnist")
    }
    assert classes["own-classes"] == 2
    assert classes["mnist"] > 7


@pytest.mark.quick
@pytest.mark.parametrize("start", [0.001, 0.016, 4.096])
def test_the_search_finds_the_best_rate(start):
    """Also from a rate at which training diverges."""

    def loss_at(rate):
        return math.nan if rate > 0.1 else abs(math.log(rate / 0.016))

    assert measuring.best_rate(loss_at, start) == pytest.approx(0.016)
    with pytest.raises(UsageError, match="no best rate"):
        measuring.best_rate(lambda rate: rate, start)


def measured(task, losses):
    """From methods to losses at the best rate; the accuracy is 1 minus the loss."""
    outcomes = {
        (method, 1.0): [Outcome(x, 1 - x, method.ratio, 0.2, 0.5) for x in seeds]
        for method, seeds in losses.items()
    }
    return measuring.Measured(TASKS[task], 0.01, outcomes)


@pytest.mark.quick
@pytest.mark.parametrize("task", ["language", "mnist"])
@pytest.mark.parametrize(
    ("changed", "verdicts"),
    [
        ({}, []),
        ({PLAIN: [math.nan]}, []),
        ({PLAIN: [0.2]}, ["is worse than plain averaging"]),
        ({ALONE: [0.5, 0.2]}, ["is worse than one worker"]),
        ({OURS: [0.21, math.inf]}, ["has diverged"]),
        ({OURS: [math.nan] * 2, ALL_REDUCE: [math.nan] * 2}, []),
    ],
)
def test_failures_are_named(task, changed, verdicts):
    losses = {ALL_REDUCE: [0.2, 0.1], OURS: [0.21, 0.3], PLAIN: [0.4], ALONE: [0.5] * 2}
    found = summary.failures(task, measured(task, losses | changed))
    assert found == [f"{task}, ratio 30, rate 0.01: send_less {x}." for x in verdicts]


def test_costs_compare_equal_seeds():
    losses = {ALL_REDUCE: [0.2, 0.1], OURS: [0.21, 0.11], PLAIN: [0.3]}
    results = {name: measured(name, losses) for name in ("language", "cifar10")}
    by_loss, by_accuracy = summary.costs(results).rows
    assert (by_loss[4], by_loss[7]) == ("+7.5 ± 3.5%", "+50.0%")
    assert (by_accuracy[0], by_accuracy[4]) == ("cifar10", "-1.0 ± 0.0")


def small(monkeypatch):
    """Keeps one ratio, one variant, and a tiny language model."""
    for module in (measuring, summary):
        monkeypatch.setattr(module, "RATIOS", (30,))
        monkeypatch.setattr(module, "CHECKED_RATIOS", (30,))
    monkeypatch.setattr(causes, "VARIANTS", causes.VARIANTS[3:4])
    model = Transformer(data.VOCABULARY, width=4, layers=0)
    language = TASKS["language"]._replace(model=model, steps=140, workers=2)
    tuning = language._replace(data=TASKS["fine-tuning"].data, pretraining=language)
    monkeypatch.setitem(tasks.TASKS, "language", language)
    monkeypatch.setitem(tasks.TASKS, "fine-tuning", tuning)
    images = TASKS["mnist"]._replace(steps=140, workers=2)
    monkeypatch.setitem(tasks.TASKS, "mnist", images)


@pytest.mark.slow
@pytest.mark.parametrize("task", ["language", "fine-tuning", "mnist"])
def test_trains_reports_and_resumes(task, run, folder, monkeypatch, standard_promotion):
    small(monkeypatch)
    arguments = ["quality", "--tasks", task, "--seeds", "2"]
    arguments += ["--data-dir", str(folder), "--dictionary-dir", str(folder)]
    out = run(*arguments)
    assert (out / "quality.png").stat().st_size > 10_000
    assert (out / "causes.md").exists() == (task == "language")
    rows = report.read_csv(out / "quality.csv")
    assert len(rows) == 3 * 2 + 1 + 2 * 4
    ours = [row for row in rows if row["method"] == "send_less"]
    # Eight letters need 2.08 nats, and 96 tokens 4.56; ten classes 2.3.
    assert all(float(row["loss"]) < 2.2 for row in ours)
    assert all(20 < float(row["fewer_bytes"]) < 31 for row in ours)
    assert all(0 < float(row["agreement"]) < math.inf for row in ours)
    for module in (measuring, causes):
        monkeypatch.setattr(module, "trainer", None)
    assert run(*arguments, "--resume") == out


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--tasks", "poems"], "'poems' is unknown"),
        (["--length", "0.1"], "leaves 120 steps of 'mnist'"),
        (["--dictionary-dir", "."], "install Debian's package dict-gcide"),
    ],
)
def test_bad_options(fails, folder, arguments, message):
    fails(message, "quality", "--data-dir", str(folder), *arguments)


def test_needs_data(fails):
    fails("--data-dir.*pass the folder", "quality")
