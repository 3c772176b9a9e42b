"""What the pages and the planner recommend is what the suite has measured."""

import re
from pathlib import Path
from unittest import mock

import jax
import optax
import pytest

import decentral_jax as dj
from benchmarks.race import jax_model, results
from benchmarks.race.entrants import ALONE, ENTRANTS, SLOW_LINKS
from experiments.quality import calls
from experiments.quality.flat import Flat
from experiments.quality.slow_links import Worth
from experiments.quality.tasks import ALL_REDUCE, RATIOS, TASKS, Method
from experiments.quality.worth import flat_job, streaming_job
from experiments.suite import calls as suite
from experiments.suite.tasks import Task, cosine
from tests.support.pages import marked, measured_rows

ROOT = Path(__file__).parents[2]
# The pages that give advice; the others explain what each algorithm does.
ADVICE = (
    "docs/quickstart.md",
    "docs/slow_networks.md",
    "docs/reference/send_less.md",
)
OPTIMIZER = object()
SUITE_JOB = suite.Job(Task(None, None, None, 4, 0.1, cosine, {}))


def page(name):
    return (ROOT / name).read_text("utf-8")


def called(construct):
    """Returns the algorithm and the options that a function passes, but the length."""
    names = dj.algorithms.__all__
    with mock.patch.multiple(dj, **dict.fromkeys(names, mock.DEFAULT)) as mocks:
        construct()
    ((name, used),) = (item for item in mocks.items() if item[1].called)
    options = {k: v for k, v in used.call_args.kwargs.items() if k != "num_steps" and v}
    return name, frozenset(options.items())


def of_text(call):
    scope = {"dj": dj, "optax": mock.Mock(), "optimizer": OPTIMIZER, "schedule": 0.1}
    return called(lambda: eval(call, scope | {"num_steps": 1, "adamw": OPTIMIZER}))


def call_of_the_race(link):
    settings = ENTRANTS["send_less"].settings_for(link)
    with mock.patch.object(optax, "chain"):
        return called(lambda: jax_model.send_less(OPTIMIZER, settings))


@pytest.fixture(scope="module")
def measured():
    methods = [ALL_REDUCE, *(Method("send_less", ratio) for ratio in RATIOS)]
    return (
        {
            called(lambda method=method, task=task: method.wrap(OPTIMIZER, task))
            for method in methods
            for task in TASKS.values()
        }
        | {
            called(lambda job=job, ratio=ratio: job(ratio, 100).make(OPTIMIZER))
            for job, run in ((streaming_job, Worth), (flat_job, Flat))
            for ratio in run.ratios
        }
        | {*map(call_of_the_race, SLOW_LINKS)}
        | {
            called(lambda call=call: call.make(SUITE_JOB, 0.1))
            for call in (suite.RULES | suite.DIFFERENT_DATA).values()
        }
        | {
            ("send_less", frozenset({"ratio": ratio, **options}.items()))
            for *_, ratio in calls.JOBS
            for options in calls.CALLS.values()
        }
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ADVICE)
def test_pages_recommend_measured_calls(name, measured):
    algorithms = "|".join(dj.algorithms.__all__)
    arguments = r"\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)"
    found = re.findall(rf"dj\.(?:{algorithms}){arguments}", page(name))
    assert found
    assert {of_text(call) for call in found} <= measured


@pytest.mark.slow
@pytest.mark.parametrize("different_data", [False, True])
def test_plans_recommend_measured_calls(different_data, measured):
    params = jax.ShapeDtypeStruct((100_000,), "float32")
    network = dj.planning.Network(1e6, 0.0, 8)
    plan = dj.planning.plan(
        params, network, compute=1e-6, num_steps=5000, different_data=different_data
    )
    assert {of_text(step.call) for step in plan if step.call} <= measured


def mean_of(cell):
    return float(re.match(r"[-+.\d]+", cell)[0])


def measured_costs():
    """Returns the mean costs at each ratio by task, from the page of measurements."""
    rows = measured_rows("quality/quality")
    return {row[0]: [mean_of(cell) for cell in row[4:7]] for row in rows}


def test_the_pages_have_the_stored_heats_of_the_race():
    outcomes, speedups = results.near_target(), []
    rows = results.table(outcomes).rows
    assert measured_rows("race/headline") == [*map(list, rows)]
    for link in SLOW_LINKS:
        best = results.best_seconds(outcomes, link)
        seconds = {ENTRANTS[name].program: x for name, x in best.items()}
        rival = min(x for program, x in seconds.items() if program not in results.OURS)
        ours = seconds["send_less"]
        speedups += [f"{x / ours:.1f}" for x in (rival, seconds[ALONE])]
    assert re.findall(r"\d\.\d", marked("headline")) == speedups


def test_the_results_have_the_measured_worth_of_each_rule():
    runs = {(task, method): rest for task, method, *rest in measured_rows("flat/worth")}
    for line in marked("worth-of-rules").splitlines()[2:]:
        task, _, *shown = (cell.strip() for cell in line.split("|")[1:-1])
        default = min(runs[task, "streaming"], runs[task, "streaming, rate of eight"])
        found = runs[task, "flat"], default, runs.get((task, "flat, whole decay"), [""])
        assert shown == [x[-1] for x in found]


def test_the_examples_of_diagnostics_have_the_measured_costs():
    pattern = r'"([\w-]+)" \((?:loss|accuracy) ([-+.\d]+)'
    examples = re.findall(pattern, marked("examples-of-diagnostics"))
    assert examples
    for task, cost in examples:
        costs = dict(zip(RATIOS, measured_costs()[task], strict=True))
        assert float(cost) == costs[1000]


def bytes_of_a_run(method, task):
    """Counts the exchanges of a run, and the final average that evaluation needs."""
    params = jax.ShapeDtypeStruct((30_000,), "float32")

    def costs(method):
        tx = method.wrap(optax.sgd(0.1), task)
        return dj.communication_costs(tx, params, axis_sizes={"workers": task.workers})

    of_method = costs(method)
    periods, remaining_steps = divmod(task.steps, of_method.period)
    of_exchanges = periods * of_method.period * of_method.bytes_per_step
    return of_exchanges + (costs(ALL_REDUCE).bytes_per_step if remaining_steps else 0)


@pytest.mark.slow
@pytest.mark.parametrize("ratio", RATIOS[1:])
def test_the_results_compare_the_bytes_of_send_less_and_plain_averaging(ratio):
    factors = [
        bytes_of_a_run(Method("send_less", ratio), task)
        / bytes_of_a_run(Method("plain averaging", ratio), task)
        for task in TASKS.values()
        if not task.brief
    ]
    claimed = re.findall(r"\d\.\d+", marked(f"bytes-beside-plain-{ratio}"))
    assert claimed == [f"{min(factors):.1f}", f"{max(factors):.1f}"]
