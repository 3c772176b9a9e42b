"""Iterations against the spectral gap: the counting, the tuning, and the fit."""

import itertools

import jax
import matplotlib.pyplot as plt
import numpy as np
import pytest

import decentral_jax as dj
from experiments import report
from experiments.papers.detag.spectral_gap import command as spectral_gap
from experiments.papers.detag.spectral_gap import counting, problem, summary, tuning
from experiments.papers.detag.spectral_gap.tuning import Tuned

INF = np.inf
GAPS = (0.1, 0.01, 0.001)


def numpy_gradient(x, features, signs):
    weights = -signs / (1 + np.exp(signs * (features @ x)))
    return weights @ features / len(signs) + 0.2 * x / (1 + x**2) ** 2


def d_psgd_norms(matrix, rate, seed, batch_size, iterations):
    """The gradient norm after each iteration of D-PSGD, by a loop in float64."""
    n = len(matrix)
    features, signs = (np.asarray(a, np.float64) for a in problem.load(n))
    rng = np.random.default_rng(seed)
    models = np.tile(rng.normal(size=17), (n, 1))
    norms = {}
    for iteration in range(1, iterations + 1):
        drawn = rng.integers(1440 // n, size=(n, batch_size))
        gradients = [
            numpy_gradient(models[i], features[i, drawn[i]], signs[i, drawn[i]])
            for i in range(n)
        ]
        models = matrix @ models - rate * np.array(gradients)
        whole = numpy_gradient(models.mean(0), features.reshape(-1, 17), signs.ravel())
        norms[iteration] = np.linalg.norm(whole)
    return norms


def test_counts_like_a_loop_by_hand():
    graph = dj.topology.path(5).lazy(0.75)
    rates = (0.1, 0.3)
    norms = counting.gradient_norms(
        lambda rate: dj.d_psgd(rate, graph),
        problem.load(5),
        rates=rates,
        seeds=2,
        batch_size=4,
        limit=120,
    )
    measured = dict(norms)
    assert max(measured) == 120 > len(measured)  # some calls take several steps
    # No run reaches the second target, so none is cut short.
    first = counting.arrivals(measured.items(), [0.3, 1e-6])
    assert np.isinf(first[1]).all()
    for (index, rate), seed in itertools.product(enumerate(rates), range(2)):
        expected = d_psgd_norms(graph.matrix, rate, seed, 4, 120)
        for iteration, norm in measured.items():
            assert norm[index, seed] == pytest.approx(expected[iteration], rel=1e-4)
        assert first[0, index, seed] == min(i for i in expected if expected[i] <= 0.3)


def test_measurements_are_close_together():
    iterations = np.array([0, *counting.measured_iterations(10_000)])
    strides = np.diff(iterations)
    assert iterations[-1] == 10_000
    assert (strides <= np.clip(0.03 * iterations[:-1], 1, counting.MAX_STRIDE)).all()


def test_counting_stops_once_all_seeds_of_one_rate_have_arrived():
    norms = iter(
        [
            (1, np.array([[0.5, 2.0], [2.0, np.nan]])),
            (2, np.array([[2.0, 2.0], [0.5, np.nan]])),
            (4, np.array([[2.0, 1.0], [0.5, np.nan]])),
            (8, np.zeros((2, 2))),
        ]
    )
    assert counting.arrivals(norms, [1.0]).tolist() == [[[1, 4], [2, INF]]]
    assert next(norms)[0] == 8


def test_tuning_goes_by_the_slowest_seed_and_cuts_later_runs_short():
    # By rounds: iterations of shape [targets, rates, seeds].
    iterations = {
        4: [[[1, 30], [20, 20]], [[5, INF], [50, 60]]],
        2: [[[10, 20], [INF, INF]], [[INF, INF], [INF, INF]]],
        8: [[[40, 40], [30, 30]], [[45, 45], [INF, INF]]],
    }
    limits = []

    def count(rounds, limit):
        limits.append(limit)
        return np.array(iterations[rounds])

    loose, tight = tuning.tune(count, (0.1, 0.2), (4, 2, 8), 1000)
    assert (loose.iterations.tolist(), loose.rate, loose.rounds) == ([10, 20], 0.1, 2)
    assert (tight.iterations.tolist(), tight.rate, tight.rounds) == ([45, 45], 0.1, 8)
    assert limits == [1000, 60, 60]


def power_law(exponents, rate=0.2, rounds=None):
    return [Tuned(7 * gap ** np.array(exponents), rate, rounds) for gap in GAPS]


def test_fits_known_slopes_without_the_gaps_that_do_not_arrive():
    curve = power_law([-0.5, -1.0, -2.0])
    assert tuning.slopes(GAPS, curve) == pytest.approx([-0.5, -1.0, -2.0])
    curve[2] = Tuned(np.array([1.0, 1.0, INF]), 0.2, None)
    assert tuning.slopes(GAPS, curve) == pytest.approx([-0.5, -1.0, -2.0])
    curve[1] = curve[2]
    assert tuning.slopes(GAPS, curve) is None


def test_tables_and_figure_mark_edges_and_runs_that_do_not_arrive():
    late = power_law([-1.0, -1.0], rate=0.1)
    late[2] = Tuned(np.array([INF, 5.0]), 0.1, None)
    curves = {"D-PSGD": {0.5: late}, "DeTAG": {0.5: power_law([-0.4, -0.6], rounds=4)}}
    study = summary.Study(
        gaps=GAPS,
        targets=(0.5,),
        rates=(0.1, 0.2, 0.4),
        rounds=(1, 2, 4),
        limit=1000,
        curves={"paths": curves},
        all_reduce={0.5: Tuned(np.array([3.0, 3.0]), 0.2, None)},
    )
    d_psgd, detag, _ = summary.iterations_table(study, 0.5, "").rows
    assert d_psgd[2:] == ("70 ± 0 (0.1*)", "700 ± 0 (0.1*)", "> 1,000")
    assert detag[2] == "23 ± 7 (0.2, R = 4†)"
    slopes = [row[2] for row in summary.slopes_table(study, "").rows]
    assert slopes == ["-1.00 ± 0.00 (2 of 3 gaps)", "-0.50 ± 0.14", "-0.50"]
    figure = summary.figure(study)
    plt.close(figure)
    lines = figure.axes[0].lines
    assert sum(line.get_fillstyle() == "none" for line in lines) == 5
    (arrow,) = (line for line in lines if "uparrow" in str(line.get_marker()))
    assert arrow.get_xydata().tolist() == [[0.001, 1000]]
    (bound,) = (line for line in lines if "lower bound" in line.get_label())
    assert np.polyfit(*np.log(bound.get_data()), 1)[0] == pytest.approx(-0.5)


def test_both_families_have_the_same_gaps():
    longer, lazier = spectral_gap.graph_families((20, 5, 10)).values()
    expected = np.sin(np.pi / (2 * np.array([5, 10, 20]))) ** 2
    for family in (longer, lazier):
        assert [graph.spectral_gap for graph in family] == pytest.approx(expected)
    assert [graph.diameter for graph in longer] == [4, 9, 19]
    assert [graph.diameter for graph in lazier] == [4, 4, 4]


def test_the_problem_is_not_convex_and_the_workers_differ():
    examples = problem.load(10)
    assert examples.signs.size == problem.NUM_EXAMPLES
    assert np.mean(examples.signs, axis=1).tolist() == pytest.approx([-1] * 5 + [1] * 5)
    start = np.random.default_rng(0).normal(size=17).astype(np.float32)
    hessian = jax.jit(jax.hessian(problem.loss))(start, examples)
    assert np.linalg.eigvalsh(hessian)[0] < -0.01


def test_command(run):
    options = "--workers 2 4 --targets 0.2 --rates 0.25 1 --rounds 3 --seeds 2"
    folder = run("spectral-gap", *options.split(), "--iterations", "300")
    iterations = {}
    for row in report.read_csv(folder / "spectral_gap.csv"):
        key = row["algorithm"], row["graphs"]
        iterations.setdefault(key, []).append(float(row["iterations"]))
    assert np.shape(list(iterations.values())) == (10, 4)
    assert np.isfinite(list(iterations.values())).all()
    # Every round of a phase counts, and the model moves only when a phase ends.
    assert all(count % 3 == 0 for count in iterations["DeTAG", "longer paths"])
    # DeFacto depends on the edges, but not on their weights.
    lazier = iterations["DeFacto", "lazier paths"]
    assert lazier[:2] == lazier[2:]
    assert sum(iterations["DeFacto", "longer paths"][2:]) > sum(lazier[2:])
    assert "with 2 seeds" in (folder / "slopes.md").read_text("utf-8")
    assert (folder / "iterations_0.2.md").exists()
    assert (folder / "spectral_gap.png").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--workers 5", "--workers must be two or more lengths"),
        ("--workers 1 5", "--workers must be two or more lengths of at least 2"),
        ("--workers 5 5", "--workers must be finite and distinct"),
        ("--workers 5 64", "--workers must divide both the 1440 examples.*got 64"),
        ("--workers 5 9", "--total-batch-size 320, got 9"),
        ("--targets 0", "--targets must be positive"),
        ("--rates nan", "--rates must be finite"),
        ("--rounds 0", "--rounds must be positive"),
        ("--iterations 0", "--iterations must be at least 1"),
    ],
)
def test_refuses(fails, options, message):
    fails(message, "spectral-gap", *options.split())
