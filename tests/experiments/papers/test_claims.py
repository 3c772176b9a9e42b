"""The experiments behind the papers' pages, with few images and short runs."""

import math

import numpy as np
import optax
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

import decentral_jax as dj
from experiments import report
from experiments.catalog import Entry
from experiments.data import images
from experiments.papers import bench
from experiments.papers.apam import claims as apam
from experiments.papers.d_grab import claims as d_grab
from experiments.papers.d_grab import tasks
from experiments.papers.def_a import claims as def_a
from experiments.papers.mll_sgd import claims as mll_sgd
from experiments.training import loop
from tests.support.experiment_files import write_mnist

DIGITS = images.load_digits()
BENCH = bench.Bench(DIGITS, seeds=2, shorter=1, memory=None, output=None)


def test_halving_averages_blocks_and_keeps_bytes():
    x = np.float32([[0, 2, 10, 10], [4, 6, 10, 11]]).reshape(1, 2, 4, 1) / 255
    small = bench.halved(DIGITS._replace(x_train=x, x_test=x))
    np.testing.assert_array_equal(small.x_test.ravel(), np.float32([3, 10]) / 255)


def test_gradients_arrive_at_the_multiples_of_their_workers_times():
    seconds = np.array([1.0, 2.5])
    times = apam.arrival_times(dj.traces.from_speeds(seconds, 7), seconds)
    assert times.tolist() == [1, 2, 2.5, 3, 4, 5, 5]


def test_the_best_rate_is_the_first_to_bring_all_seeds_to_the_goal():
    lucky, steady = [[1, 1, 1], [0, 0, 0]], [[0, 1, 0], [0, 0, 1]]
    tuned = apam.soonest(np.array([lucky, steady], bool), np.array([5, 10, 15]))
    assert (tuned.best, tuned.times.tolist()) == (1, [10, 15])


def test_a_missed_goal_gives_no_speed_up():
    reached, missed = np.array([4.0, 8.0]), np.array([2.0, np.inf])
    assert bench.speed_ups(reached, reached / 2).tolist() == [3, 1.5]
    for alone, times in (reached, missed), (missed, reached):
        assert np.isnan(bench.speed_ups(alone, times)).all()
    assert bench.spread_if_reached(missed, 1) == "not reached"


def test_epochs_are_interpolated_on_a_log_axis():
    assert d_grab.epochs_until(np.array([9, 1, 0.01, 1]), 0.1) == pytest.approx(1.5)
    assert d_grab.epochs_until(np.array([9, 1, np.nan]), 0.1) == math.inf


def test_the_least_loss_is_that_of_another_solver(standard_promotion):
    task = tasks.logistic(DIGITS)
    # The task's penalty includes the biases, so they become weights.
    x = np.c_[task.x.reshape(-1, 64), np.ones(len(task.x))]
    model = LogisticRegression(max_iter=1000, fit_intercept=False, tol=1e-8)
    model.fit(x, task.y, sample_weight=np.full(len(x), 1 / task.penalty / len(x)))
    penalty = task.penalty / 2 * np.square(model.coef_).sum()
    least = log_loss(task.y, model.predict_proba(x)) + penalty
    assert d_grab.least_loss(task) == pytest.approx(least, abs=d_grab.GOAL / 100)


def test_training_ends_once_all_seeds_of_a_rate_have_reached_the_goal():
    lengths = {"batch_size": 16, "iterations": 400, "evaluations": 80}
    setting = BENCH.setting(1, "logistic", rates=(0.0, 0.1), goal=0.8, **lengths)
    curves = loop.train(optax.sgd, setting)
    firsts = (curves.test_accuracy[1] >= 0.8).argmax(1)
    assert 0 < firsts.min() < firsts.max() == len(curves.iteration) - 1 < 79


def test_rarer_averages_wait_less_for_the_slowest_worker():
    lengths = {"batch_size": 1, "iterations": 3200, "evaluations": 1}
    setting = BENCH.setting(100, rates=(0.1,), **lengths)
    always, rarely = (
        mll_sgd.steps_in_slots(Entry(lambda x, k=k: dj.local_sgd(x, period=k)), setting)
        for k in (1, 32)
    )
    # The slowest workers need 10 slots per step, and the slowest of ten about 28.
    assert always == pytest.approx(3200 / 28, rel=0.1)
    assert 2 * always < rarely < 3200 / 10


def test_the_command_needs_data(fails):
    fails("--data-dir must name the folder", "claims")


@pytest.fixture
def claim(run, tmp_path, standard_promotion):
    """Runs a paper's part on the digits, enlarged to MNIST's size; returns its rows."""
    raw = {name: getattr(DIGITS, name) for name in DIGITS._fields[:4]}
    for name in "x_train", "x_test":
        large = np.kron(255 * raw[name][..., 0], np.ones((3, 3)))
        raw[name] = np.pad(large, [(0, 0), (2, 2), (2, 2)])
    write_mnist(tmp_path, {k: x.astype(np.uint8) for k, x in raw.items()}, zipped=False)

    def claim(paper, shorter):
        options = "--data-dir", str(tmp_path), "--seeds", "1", "--shorter", str(shorter)
        out, name = run("claims", "--papers", paper, *options), paper.replace("-", "_")
        assert (out / f"{name}.png").exists()
        assert report.read_csv(out / f"{name}.csv")
        lines = (out / f"{name}.md").read_text().splitlines()
        return [x[2:-2].split(" | ") for x in lines if x.startswith("|")][2:]

    return claim


def number(cell):
    return float(cell.split()[0])


def test_only_synchronous_workers_wait_for_the_slowest(claim, monkeypatch):
    monkeypatch.setattr(apam, "TASKS", {"logistic": ("convex", 0.9)})
    monkeypatch.setattr(apam, "WORKERS", (4,))
    _, equal, unequal = claim("apam", shorter=100)
    assert number(unequal[4]) == 3 * number(equal[4])
    assert number(unequal[2]) < 2 * number(equal[2])


def test_four_workers_need_about_a_quarter_of_the_steps(claim, monkeypatch):
    monkeypatch.setattr(d_grab, "METHODS", ("D-GraB",))
    monkeypatch.setattr(d_grab, "WORKERS", (1, 4))
    monkeypatch.setattr(d_grab, "GOAL", 0.1)
    _, four = claim("d-grab", shorter=4)
    assert number(four[-1]) == pytest.approx(4, rel=0.25)


def test_def_a_fluctuates_less_than_def(claim, monkeypatch):
    monkeypatch.setattr(def_a, "RATIOS", (64,))
    monkeypatch.setattr(def_a, "RATES", (0.1,))
    rows = {row[1]: row for row in claim("def", shorter=3)}
    assert number(rows["DEF-A"][-1]) < number(rows["DEF"][-1])


def test_methods_that_wait_get_less_far(claim, monkeypatch):
    monkeypatch.setattr(mll_sgd, "WORKERS", 20)
    monkeypatch.setattr(mll_sgd, "RATES", (0.4,))
    kept = "Local SGD", "distributed SGD", "τ = 8, q = 4", mll_sgd.SLOW
    groups = {
        title: entries
        for title, group in mll_sgd._groups().items()
        if (entries := {name: group[name] for name in kept if name in group})
    }
    monkeypatch.setattr(mll_sgd, "_groups", lambda: groups)
    *skipping, local, _, _ = claim("mll-sgd", shorter=8)
    assert max(number(row[2]) for row in skipping) < number(local[2])
