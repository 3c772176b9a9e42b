"""The experiments give DEF and DEF-A their paper's names, and train them once."""

import functools

import jax.numpy as jnp
import numpy as np
from rich.console import Console

import decentral_jax as dj
from experiments import catalog
from experiments.papers.def_a import command as def_a
from experiments.progress import Progress
from experiments.training import loop, results, resuming


def test_a_name_selects_only_its_algorithm():
    entries = catalog.compressed(16)
    assert list(catalog.select(entries, ())) == list(entries)
    assert list(catalog.select(entries, ["CSER", "DEF"])) == ["CSER", "DEF"]


def test_one_run_gives_both_variants(tmp_path, monkeypatch):
    options = def_a.ErrorFeedback(
        model="logistic", iterations=8, evaluations=2, seeds=1, rates=(0.1,)
    )
    setting = options.setting(shuffled=100.0)
    trainings = []

    def counted(makes, *args):
        trainings.append(len(makes))
        return loop.train_alike(makes, *args)

    monkeypatch.setattr(results, "train_alike", counted)
    entries = catalog.select(catalog.compressed(4), ["DEF", "DEF-A"])
    memory = resuming.Memory(tmp_path, resume=False)
    found = results.run_all(entries, setting, Progress(Console()), "", memory)
    assert trainings == [2]
    block = dj.compression.random_block(4)
    for result, variant in zip(found, ("DEF", "DEF-A"), strict=True):
        make = functools.partial(dj.detached_sgd, compressor=block, variant=variant)
        alone = loop.train(make, setting)
        np.testing.assert_allclose(result.curves.test_loss, alone.test_loss, rtol=1e-5)


def result(name, accuracy):
    """Makes a result of two rates, two seeds, and three evaluations."""
    accuracy = np.array(accuracy) / 100
    steps = np.array([10, 20, 30])
    curves = loop.Curves(steps, 1 - accuracy, 1 - accuracy, accuracy, 0 * accuracy, 0.0)
    return results.Result(name, curves, steps, steps, (0.1, 0.2))


def test_the_lead_compares_the_same_runs():
    """DEF-A's own best rate is the second one, but DEF's is the first."""
    high = [[99, 99, 99]] * 2
    low = [[1, 1, 1]] * 2
    found = [
        result("dense SGD", [low, high]),
        result("DEF", [[[50, 60, 70], [40, 62, 70]], low]),
        result("DEF-A", [[[48, 63, 80], [40, 67, 80]], high]),
    ]
    early = def_a._first_epochs(found, 0.7)
    table = def_a._early_table(early, "title", epoch=20)
    assert [tuple(row) for row in table.rows] == [
        ("10", "0.5", "99.0 ± 0.0", "45.0 ± 7.1", "44.0 ± 5.7", "-1.0 ± 1.4"),
        ("20", "1.0", "99.0 ± 0.0", "61.0 ± 1.4", "65.0 ± 2.8", "4.0 ± 1.4"),
    ]
    assert "rate 0.1. DEF-A leads in 2 of the 4 " in table.notes[0]
    assert table.notes[0].endswith("DEF in 1.")


def test_weight_decay_comes_before_the_momentum():
    tx = def_a.ErrorFeedback(weight_decay=0.5).sgd(0.1)
    params = jnp.ones(1)
    _, state = tx.update(0 * params, tx.init(params), params)
    updates, _ = tx.update(0 * params, state, params)
    np.testing.assert_allclose(updates, -0.1 * 0.5 * (1 + 0.9), rtol=1e-6)
