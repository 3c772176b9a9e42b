"""The benchmark of the recommended calls times whole periods, per step."""

import sys
import time

import jax
import pytest

from benchmarks.speed import calls, one_worker
from benchmarks.support.memory import peak_bytes
from benchmarks.support.recommended import Job

pytestmark = pytest.mark.usefixtures("standard_promotion")


def test_an_exchange_is_spread_over_its_period(monkeypatch):
    """A step takes one second, and each fourteenth takes 28 more."""
    timed = calls.timed("send_less-200", Job(4), [(8, 8)])
    steps = []
    monkeypatch.setattr(
        time, "process_time", lambda: len(steps) + len(steps) // 14 * 28
    )
    found = calls.seconds_to_run({"ours": timed}, lambda _: lambda: steps.append(1), 3)
    assert found == {"ours": pytest.approx(3)}


def test_the_command_prints_each_call_beside_the_baseline(monkeypatch, capsys):
    monkeypatch.setitem(calls.MODELS, "small", calls.Perceptron(4, 1, True))
    words = "calls --leaves small --calls gossip --batch 2 --repeats 1 --compilations 1"
    monkeypatch.setattr(sys, "argv", words.split())
    # The tests have their devices already.
    monkeypatch.setattr(jax.config, "update", lambda *_: None)
    calls.main()
    printed = capsys.readouterr().out
    assert "4 leaves with 76 parameters" in printed
    baseline, ours = (x.strip("| ").split(" | ") for x in printed.splitlines()[-2:])
    assert (baseline[0], ours[0]) == ("pmean, seconds", "gossip")
    assert [float(x) > 0 for x in ours[1:]] == [True] * 3


def test_one_worker_holds_a_residual_more_with_four_bits():
    model = calls.Perceptron(64, 1, False)
    batch = calls.batch_of(model, 2)
    exact, rounded = (
        one_worker.compiled(name, Job(8), model, batch, "step")
        for name in ("pmean", "all-reduce-int4")
    )
    assert one_worker.milliseconds(rounded, repeats=1) > 0
    model_bytes = 4 * 2 * 64 * 128
    assert peak_bytes(exact.advance) > 3 * model_bytes
    assert peak_bytes(rounded.advance) > peak_bytes(exact.advance) + model_bytes
