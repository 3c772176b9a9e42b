"""The plan names one way to train: the soonest to the all-reduce's loss."""

import math

import jax
import pytest

import decentral_jax as dj
from decentral_jax.planning._to_loss import SCALING, SHARE_OF_ROUNDED, SHARES

PARAMS = jax.ShapeDtypeStruct((1_000_000,), "float32")
ALL_REDUCE = "dj.all_reduce_sgd(optimizer)"


def plan_for(mbit, latency=0.0, compute=0.1, workers=8, measured=None, **options):
    network = dj.planning.Network(mbit * 1e6 / 8, latency, workers, measured)
    return dj.planning.plan(PARAMS, network, compute=compute, **options)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("link", "call"),
    [
        ({"mbit": 100_000}, ALL_REDUCE),
        # Its steps take longer than those of send_less, but it needs fewer.
        ({"mbit": 1000}, 'dj.all_reduce_sgd(optimizer, wire_dtype="int4")'),
        ({"mbit": 100}, "dj.send_less(optimizer, ratio=30)"),
        pytest.param(
            {"mbit": 5}, "dj.send_less(optimizer, ratio=200)", marks=pytest.mark.slow
        ),
        ({"mbit": 0.1}, ""),
        pytest.param(
            {"mbit": 0.1, "different_data": True},
            "dj.send_less(optimizer, ratio=30, different_data=True)",
            marks=pytest.mark.slow,
        ),
        pytest.param({"mbit": 100, "workers": 1}, ALL_REDUCE, marks=pytest.mark.slow),
        pytest.param({"mbit": 100, "compute": 0.0}, "", marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_the_plan_names_one_call(link, call):
    plan = plan_for(**link, num_steps=10_000)
    assert plan.recipe == call
    seconds = {row.name: row.seconds for row in plan.to_loss}
    assert seconds[plan.soonest] == min(seconds.values())
    assert ("one worker" in seconds) == ("different_data" not in link)
    lines = str(plan).splitlines()
    (marked,) = (line for line in lines if "<-" in line)
    assert marked.startswith(f"{plan.soonest}  ")
    assert lines[-1] == (f"tx = {call}" if call else "Train with one worker.")
    assert not any("(optimizer" in line for line in lines[:-1])
    assert ("dj.data_parallel(" in lines[-3]) == (call not in ("", ALL_REDUCE))


def test_the_steps_follow_from_the_shares():
    plan = plan_for(100, num_steps=1000)
    rounded = 8**SHARE_OF_ROUNDED
    machines = 8, *[rounded] * 3, 8 ** SHARES[30], 8 ** SHARES[200], 1
    for step, row, worth in zip(plan, plan.to_loss, machines, strict=True):
        assert row.name == step.name
        assert row.steps == math.ceil(1000 * (8 / worth) ** SCALING)
        assert row.seconds == pytest.approx(row.steps * step.seconds)


@pytest.mark.slow
def test_without_a_length_the_times_are_per_step_of_the_all_reduce():
    per_step, long = plan_for(100), plan_for(100, num_steps=10**8)
    for one, many in zip(per_step.to_loss, long.to_loss, strict=True):
        assert one.seconds == pytest.approx(many.seconds / 10**8)


@pytest.mark.slow
def test_the_plan_doubts_a_latency_that_decides_unless_it_is_measured():
    assert "can take twice as long" in str(plan_for(1000, latency=0.03))
    assert not plan_for(1000, latency=1e-4).doubt
    assert not plan_for(1000, latency=0.03, measured={"all-reduce": (0.8, 1e8)}).doubt
