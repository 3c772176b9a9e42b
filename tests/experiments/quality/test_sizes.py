"""The worth of eight workers at three sizes: lengths, rates, and the scale."""

import gzip
from types import SimpleNamespace

import numpy as np
import pytest

from experiments import commands
from experiments.errors import UsageError
from experiments.quality import sizes, worth
from experiments.quality.data import Data, pooled
from experiments.quality.tasks import ALL_REDUCE, ALONE
from experiments.quality.training import Outcome, trainer
from experiments.training.models import Transformer
from experiments.training.resuming import Memory


def test_every_size_reads_twenty_tokens_per_parameter():
    for size in sizes.SIZES:
        task = sizes.Sizes().task(size)
        inputs, _ = random_text().batches(0, task.steps)
        assert inputs.size / sizes.num_parameters(task) == pytest.approx(20, abs=1)


def test_a_run_without_steps_is_refused(tmp_path):
    arguments = ["sizes", "--tokens-per-parameter", "1", "--out"]
    with pytest.raises(UsageError, match="pass a larger number"):
        commands.run(commands.parse([*arguments, str(tmp_path)]))


def random_text():
    def batches(seed, steps):
        rows = np.random.default_rng(seed).integers(96, size=(8, steps, 4, 33))
        return rows[..., :-1].astype("int32"), rows[..., 1:].astype("int32")

    return Data(batches, tuple(x[0, 0] for x in batches(99, 1)))


@pytest.mark.slow
def test_one_worker_with_all_batches_is_the_all_reduce(standard_promotion):
    task = sizes.SIZES["small"]._replace(model=Transformer(96, 8, 1, 1), steps=20)
    data = random_text()
    of_four, _ = trainer(task._replace(workers=4), ALL_REDUCE, data)(0.05, 0)
    of_one, _ = trainer(task, ALONE, pooled(data, 4))(0.05, 0)
    assert of_one.loss == pytest.approx(of_four.loss, rel=1e-5)


def test_given_rates_are_scaled_by_the_best_one_of_one_worker(tmp_path, monkeypatch):
    def train(rate, seed):
        return Outcome(abs(np.log(rate / 0.04)), 0), None

    monkeypatch.setattr(worth, "trainer", lambda *_: train)
    task = SimpleNamespace(data=lambda *_: random_text(), workers=8, rate=0.01)
    task.brief = True
    memory = Memory(tmp_path, resume=False)

    def measure(rates_like=None):
        comparison = worth.Comparison(task, {}, rates_like)
        return worth.measure("x", comparison, None, 1, memory, print)

    assert measure().rates == [0.04] * 4
    assert measure(rates_like=[1, 1, 2, 4]).rates == [0.04, 0.04, 0.08, 0.16]


@pytest.mark.slow
def test_the_command_gives_a_brief_model_one_seed(
    tmp_path, monkeypatch, standard_promotion
):
    words = np.random.default_rng(0).choice(["one ", "two ", "three "], 100_000)
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress("".join(words).encode()))
    tiny = sizes.SIZES["large"]._replace(model=Transformer(96, 8, 1, 1))
    monkeypatch.setitem(sizes.SIZES, "large", tiny)
    arguments = ["sizes", "--sizes", "large", "--tokens-per-parameter", "40"]
    folders = "--dictionary-dir", str(tmp_path), "--out", str(tmp_path / "out")
    commands.run(commands.parse([*arguments, *folders]))

    def rows(name):
        lines = (tmp_path / "out" / name).read_text("utf-8").splitlines()
        return [line.strip("| ").split(" | ") for line in lines if "parameters" in line]

    [(name, method, loss, _)] = rows("worth.md")
    assert name == f"{sizes.num_parameters(tiny):,} parameters, 100 steps"
    assert method == "sites, link 50"
    assert "±" not in loss
    [(_, *cells)] = rows("all_reduces.md")
    rates = [float(cell.partition("(")[2].rstrip(")")) for cell in cells]
    assert rates == [rates[0] * x for x in (1, 1, 2, 2)]
