"""The suite of unlike tasks, on made-up data."""

import dataclasses

import jax
import numpy as np
import pytest

from decentral_jax.comparison import Comparison, Run
from experiments.data import images, text
from experiments.suite import calls, command, program, tasks
from experiments.suite.accum_adam import accum_adamw
from tests.reference import worker_adam

pytestmark = pytest.mark.usefixtures("standard_promotion", "made_up_data")
CALLS = {name: x for group in command.GROUPS.values() for name, x in group.items()}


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


def job_of(name):
    return calls.Job(dataclasses.replace(tasks.TASKS[name]("unread"), steps=40))


@pytest.mark.sample(2, rotates=True)
@pytest.mark.parametrize("name", tasks.TASKS)
def test_each_task_learns(name):
    job = job_of(name)
    result = program.compare(job, {}, [job.task.rate / 4], seeds=1)
    untrained = program.compare(job, {}, [0.0], seeds=1)
    assert result.runs[1].loss < 0.97 * untrained.runs[1].loss


@pytest.mark.sample(3, rotates=True)
@pytest.mark.parametrize("name", CALLS)
def test_each_call_learns_with_adamw_and_with_sgd(name):
    job = job_of("VAE")
    with_sgd = calls.Job(dataclasses.replace(job.task, adamw=None))
    for each, rate in (job, 0.002), (with_sgd, 0.001):
        result = program.compare(each, {name: CALLS[name]}, [rate], seeds=1)
        assert result.runs[-1].loss < 132  # It begins above 136, which is 196 ln 2.


def test_accum_adam_follows_its_reference():
    gradients = np.random.default_rng(0).standard_normal((14, 3), np.float32)
    tx = accum_adamw(0.1, window=4, weight_decay=0.2, b1=0.6)
    update = worker_adam.accum_adamw(0.1, 4, weight_decay=0.2, b1=0.6)
    x = np.ones(3, "float32")
    state = tx.init(x)
    for gradient in gradients:
        step, state = jax.jit(tx.update)(gradient, state, x)
        np.testing.assert_allclose(step, update(gradient, x), rtol=1e-3)
        x = x + step


def test_dirichlet_shards_divide_all_examples_unequally():
    labels = np.arange(5000) % 10
    shards = tasks.dirichlet_shards(labels, 8, 16, np.random.default_rng(0))
    assert sorted(np.concatenate(shards)) == list(range(5000))
    largest = [np.sort(np.bincount(labels[x]))[-3:].sum() / len(x) for x in shards]
    assert np.mean(largest) > 0.8


def test_the_table_has_shares_and_continues_after_ctrl_c(run, monkeypatch):
    compared = []

    def compare(job, chosen, rates, seeds):
        compared.append(list(chosen))
        losses = {"one worker": 3.0, "all-reduce": 2.0} | dict.fromkeys(chosen, 2.25)
        size = sum(4 * x.size for x in jax.tree.leaves(program.shapes(job.task)))
        sent = {"hub": size / 4, "worker": size}
        runs = [Run(x, rates[0], 0, {40: loss}, sent) for x, loss in losses.items()]
        return Comparison(tuple(runs), is_complete=len(compared) != 2)

    monkeypatch.setattr(program, "compare", compare)
    words = "suite --data-dir . --tasks ResNet --calls ours rivals --factors 1 --out a"
    with pytest.raises(SystemExit, match="130"):
        run(*words.split())
    table = (run(*words.split(), "--resume") / "suite.md").read_text("utf-8")
    assert [x[0] for x in compared] == ["DeTAG", "MLL-SGD", "MLL-SGD"]
    # With SGD, the rivals of `worker_adamw` are the same call, which runs once.
    assert "D2, AccumAdam" not in compared[0]
    assert "| ResNet | 400 | 0.4 | D2, AccumAdam | 2.2500 | 75.0 | 0.25 |" in table
    assert table.count("| one worker |") == 1


@pytest.mark.parametrize("words", ["--steps 50", "--factors 0", "--seeds 0"])
def test_invalid_options(words, fails):
    fails(words.split()[0], "suite", "--data-dir", ".", *words.split())


def test_it_needs_data(fails):
    fails("--data-dir", "suite")
