"""Systems beside their successors, with few iterations."""

import numpy as np
import pytest

from experiments import report
from experiments.papers import successors
from experiments.training import loop, results
from tests.support.experiment_files import read_charts


def test_the_table_shows_the_best_variants_beside_the_orders(run):
    tasks = "--tasks", "hubs", "orders"
    out = run("successors", *tasks, "--shorter", "15", "--seeds", "1")
    assert (out / "successors.png").stat().st_size > 10_000
    chart, orders = read_charts(out / "successors.html")
    system, successor, baseline = chart
    assert (system, successor) == ("MLL-SGD", "MTGC")
    assert baseline in ("HL-SGD", "SCAFFOLD")
    rows = report.read_csv(out / "successors.csv")
    assert {row["algorithm"] for row in rows} == {*chart, *orders}
    # Only MLL-SGD does not wait for the worker that needs 20 ms.
    last = {row["algorithm"]: row["simulated_seconds"] for row in rows}
    assert float(last["MLL-SGD"]) < float(last["MTGC"]) - 0.3
    table = (out / "successors.md").read_text()
    assert f"| hubs, shuffled data | {baseline} |" in table

    last = {row["algorithm"]: row for row in rows if row["is_best_rate"] == "True"}
    names = "D-GraB", "KH-SGD", "D-RR"
    assert len({last[name]["train_loss"] for name in names}) == 3
    for name in names:
        loss, rate = float(last[name]["train_loss"]), last[name]["rate"]
        assert f"| {name} |  | {loss:.4f} |  |  | {rate}" in table


def test_smoothed_curves_end_with_the_mean_of_the_last_evaluations():
    losses = np.array([[[4.0, 2.0, 6.0, 1.0]]])
    curves = loop.Curves(np.arange(4), losses, losses, losses, losses, 0.0)
    result = results.Result("SGD", curves, np.arange(4), np.arange(4), (0.1,))
    found = successors.smoothed(result, 3).curves.train_loss
    np.testing.assert_allclose(found[0, 0], [4, 10 / 3, 4, 3])
    np.testing.assert_array_equal(successors.smoothed(result, 1).curves[1], losses)


def sent(study, name):
    entry = next(group[name] for group in study.methods if name in group)
    log = loop.step_log(entry.make, study.setting, entry.levels)
    return loop.bytes_sent(log, 16)[-1]


def test_def_and_arc_top_k_send_equally_many_bytes_on_mnist():
    study = successors.compression(successors.Successors())
    image = np.zeros((1, 28, 28, 1), np.float32)
    dataset = study.setting.dataset._replace(x_train=image)
    study = study._replace(setting=study.setting._replace(dataset=dataset))
    budget = sent(study, "DEF-A")
    for variant in ("EF", "EF21"):
        assert sent(study, f"ARC-Top-K, {variant}") == pytest.approx(budget, rel=0.05)
        assert sent(study, f"top-k, {variant}") > 5 * budget


def test_workers_and_hubs_have_different_classes():
    study = successors.STUDIES["hubs-classes"](successors.Successors())
    setting = study.setting
    labels = setting.dataset.y_train[setting.parts]
    assert sorted(setting.parts.ravel())[-1] < len(setting.dataset.y_train)
    shares = labels.mean(1)
    assert np.isin(shares, (0, 1)).mean() >= 0.99
    hubs = shares.reshape(10, 10).mean(1)
    assert 0 < hubs.min() < hubs.max() < 1


def test_bad_options(fails):
    fails("--shorter must be at least 1, got 0", "successors", "--shorter", "0")
