"""The race: the pace of a machine, the search for the target, the tables, a heat."""

import argparse
import collections
import gzip
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from benchmarks.race import __main__ as race
from benchmarks.race import heat, machine, results, search, task
from benchmarks.race.entrants import CONDITIONS, ENTRANTS
from benchmarks.race.jax_model import model_of
from benchmarks.race.results import Case
from benchmarks.race.simulation import simulate
from experiments.errors import UsageError
from experiments.quality.training import schedule

SCALE = {1: 800.0, 2: 400.0, 4: 200.0, 8: 100.0}
MAIN = task.TASKS[task.MAIN]


def outcome(seconds, loss=MAIN.target, steps=1000):
    return heat.Outcome(steps, loss, seconds, 30.0, 1.0, 0.01)


class Clock:
    now = 100.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@pytest.fixture
def start_machine(tmp_path, monkeypatch):
    """Returns a function that starts a machine, and the clock that it reads."""
    (tmp_path / "start").write_text("100.0")
    np.savez(tmp_path / "first.npz")
    np.save(tmp_path / "rows.npy", np.arange(10).reshape(1, 10, 1))
    clock, started = Clock(), []
    monkeypatch.setattr(sys, "argv", ["", str(tmp_path), "0"])
    monkeypatch.setattr(machine, "time", clock)

    def start(slowness=10, slow_motion=1):
        order = {"task": task.MAIN, "program": "", "settings": {}, "addresses": []}
        order |= {"slowness": [slowness], "slow_motion": slow_motion}
        (tmp_path / "order.json").write_text(json.dumps(order))
        started.append(machine.Machine())
        started[-1].wait_for_start()
        return started[-1]

    yield start, clock
    for each in started:
        each._log.close()


@pytest.mark.parametrize("slow_motion", [1, 3])
def test_computation_is_padded_and_communication_counts_in_full(
    start_machine, slow_motion, tmp_path
):
    start, clock = start_machine
    one, ends = start(slow_motion=slow_motion), []
    for computes, waits in (0.2, 0.0), (0.3, 5.0), (1.5, 0.0), (0.1, 0.0):
        clock.sleep(slow_motion * computes)
        one.pace()
        clock.sleep(slow_motion * waits)
        one.resume()
        ends.append(one.seconds())
    # The last step makes up for the third one, which the cores have delayed.
    assert ends == pytest.approx([1.0, 7.0, 8.5, 9.0])
    assert np.loadtxt(tmp_path / "0.steps")[:, 1] == pytest.approx([0, 5, 0, 0])


def test_a_machine_that_returns_reads_no_text_twice(start_machine):
    start, _ = start_machine
    batches = []
    for _ in range(2):
        one = start()
        for _ in range(2):
            batches.append(one.batch().item())
            one.pace()
            one.resume()
    assert batches == [0, 1, 2, 3]


def test_in_lock_step_a_late_machine_costs_nothing_but_the_exchange_does():
    """In each step, one machine is a second late, and the exchange takes 0.5."""
    ends = 1.6 * np.arange(1, 31)
    waits = np.resize([0.5, 1.5], 30)
    logs = [np.stack([ends, x, x < 1], 1) for x in (waits, 2 - waits)]
    seconds, late = heat.summarize(logs, 50.0, is_in_lock_step=True)
    assert (seconds, late) == pytest.approx((30 * 0.6 + 2, 0.5))
    assert heat.summarize(logs, 50.0, is_in_lock_step=False)[0] == 50


def test_pytorch_and_jax_have_the_same_schedule(standard_promotion):
    shares = [task.rate_share(step, 200) for step in range(200)]
    np.testing.assert_allclose(shares, schedule(1.0, 200)(np.arange(200)), atol=1e-6)


@pytest.mark.parametrize("name", ENTRANTS)
def test_schedules_end_with_an_exchange(name):
    for condition in CONDITIONS:
        settings = ENTRANTS[name].settings_for(condition)
        assert settings["steps"] % search.whole_steps(settings) == 0


@pytest.mark.quick
@pytest.mark.parametrize("fall", [0.1, 0.3])  # per doubling; the task assumes 0.13
def test_a_heat_that_misses_the_target_is_repeated_with_another_length(
    fall, monkeypatch
):
    tried = []

    def run(case, seed, steps, options):
        tried.append(steps)
        return outcome(steps, MAIN.target - fall * np.log2(steps / 3000), steps)

    case = Case(task.MAIN, "distant", "DDP")
    monkeypatch.setattr(search, "_heat", run)
    found = search.to_target(case, 0, None)
    assert abs(found.loss - MAIN.target) <= task.TOLERANCE
    assert len(tried) > 1
    assert {steps % ENTRANTS["DDP"].distant["accumulate"] for steps in tried} == {0}

    monkeypatch.setattr(search, "_heat", lambda *_: outcome(1.0, loss=3.0))
    with pytest.raises(RuntimeError, match="DDP has missed the target"):
        search.to_target(case, 0, None)


def test_in_lock_step_further_seeds_are_simulated_at_the_measured_pace(
    monkeypatch, tmp_path
):
    def run(words, env):
        found = outcome(400.0)
        if "--simulate" in words:
            found = outcome(1.0, loss=1.7, steps=1500)
        return json.dumps(found._asdict())

    monkeypatch.setattr(search.subprocess, "check_output", run)
    options = argparse.Namespace(
        slow_motion=1, torch_python="", dictionary_dir="", out=tmp_path
    )
    job, sites = (Case(task.MAIN, "narrow", name) for name in ("send_less", "sites"))
    assert search.to_target(job, 1, options)[:4] == (1500, 1.7, 600, 45)
    assert search.to_target(job, 0, options) == outcome(400.0)
    assert search.to_target(sites, 1, options) == outcome(400.0)


def test_only_the_first_task_has_several_seeds_and_only_on_the_slow_links():
    options = argparse.Namespace(
        tasks=task.TASKS, conditions=CONDITIONS, only=["DDP", "sites"], seeds=3
    )
    heats = collections.Counter(case for case, _ in race.heats_of(options))
    assert {case[:2]: n for case, n in heats.items() if case.name == "sites"} == {
        (task.MAIN, "distant"): 3,
        (task.MAIN, "narrow"): 3,
        (task.MAIN, "fast"): 1,
        (task.MAIN, "disturbed"): 1,
        (task.HELD_OUT, "distant"): 1,
        (task.HELD_OUT, "narrow"): 1,
    }
    assert Case(task.HELD_OUT, "distant", "DDP") not in heats


def test_on_the_narrow_link_the_model_needs_four_steps_up_and_down():
    tokens = np.zeros((1, task.CONTEXT), np.int32)
    params = jax.eval_shape(model_of(MAIN).init, jax.random.key(0), tokens)
    bits = 2 * 2 * sum(x.size for x in jax.tree.leaves(params))
    link = CONDITIONS["narrow"]
    assert bits / (1e6 * link.mbit) / task.STEP_SECONDS == pytest.approx(4, rel=0.02)
    assert link.round_trip_ms / 1000 < task.STEP_SECONDS / 50


def test_the_tables_compare_at_the_same_loss():
    half_way = MAIN.target + MAIN.fall_per_doubling
    second = task.TASKS[task.HELD_OUT].target
    of_main = {
        ("distant", "one machine"): [outcome(800)],
        ("distant", "sites"): [outcome(190), outcome(200), outcome(105, half_way)],
        ("distant", "DDP"): [outcome(900)],
        ("narrow", "sites"): [outcome(141.4)],
        ("disturbed", "sites"): [outcome(250)],
        ("fast", "DDP"): [outcome(141.4)],
    }
    outcomes = {Case(task.MAIN, *case): found for case, found in of_main.items()}
    outcomes[Case(task.HELD_OUT, "distant", "one machine")] = [outcome(700, second)]
    outcomes[Case(task.HELD_OUT, "narrow", "sites")] = [outcome(170, second)]
    assert results.headline(outcomes, SCALE).rows == [
        ("one machine", "800", "30", "1.0", "800", "30", "1.0", "800", ""),
        ("sites", "200 ± 10", "30", "4.0", "141", "30", "5.7", "", "250"),
        ("DDP", "900", "30", "below 1", "", "", "", "141", ""),
    ]
    assert results.held_out(outcomes).rows == [
        ("one machine", "700", "700"),
        ("sites", "", "170"),
    ]
    measured = results.heats(outcomes, SCALE).rows
    assert [row[5] for row in measured[:2]] == ["800", "165 ± 52"]
    plans = {"distant": {"one machine": 800, "sites": 250}}
    plans |= {"narrow": {"sites": 141.4}, "fast": {"all-reduce": 70.7}}
    errors = [row[-1] for row in results.planner(outcomes, plans).rows]
    assert errors == ["+0%", "+25%", "+0%", "-50%"]
    distant, narrow = results.figure(outcomes).axes
    assert [bar.get_width() for bar in narrow.patches] == pytest.approx([800, 141.4])
    assert [x.get_text() for x in distant.texts] == ["800 s", "200 s", "900 s, counted"]


def test_a_missing_rival_is_an_error_before_any_heat():
    options = argparse.Namespace(torch_python=shutil.which("false"))
    heat.check_programs({"sites"}, options)
    with pytest.raises(UsageError, match="cannot import torch, torchft: install"):
        heat.check_programs({"sites", "DDP", "torchft"}, options)


def test_an_unknown_setting_is_refused():
    assert heat._changed({"a": 1, "b": "x"}, ["a=2.5", "b=y"]) == {"a": 2.5, "b": "y"}
    with pytest.raises(UsageError, match="names no setting of this program: use a"):
        heat._changed({"a": 1}, ["c=2"])


ROUND_TRIPS = """
import subprocess, sys
from benchmarks.network import internet, namespaces

SERVE = '''
import socket, sys, time
with socket.create_server((sys.argv[1], 7000)):
    print(flush=True)
    time.sleep(60)
'''
CONNECT = '''
import socket, sys, time
seconds = []
for _ in range(5):  # the first also looks up the Ethernet address, and cores are busy
    begin = time.monotonic()
    socket.create_connection((sys.argv[1], 7000), 20).close()
    seconds.append(time.monotonic() - begin)
print(min(seconds))
'''
namespaces.isolate()
with namespaces.Hosts(3) as hosts, internet.far_apart(hosts, 400):
    def on(i, program):
        return hosts.inside(i, sys.executable, "-c", program, hosts.address(2))

    with subprocess.Popen(on(2, SERVE), stdout=subprocess.PIPE) as server:
        server.stdout.readline()
        for i in range(2):
            subprocess.run(on(i, CONNECT))
        server.kill()
"""


@pytest.mark.slow
@pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("ip") or not Path("/dev/net/tun").exists(),
    reason="needs root, ip, and tap devices",
)
def test_isolated_networks_exist_together_and_delay_all_their_hosts():
    words = [sys.executable, "-c", ROUND_TRIPS]
    options = {"cwd": Path(__file__).parents[2], "stdout": subprocess.PIPE}
    both = [subprocess.Popen(words, **options) for _ in range(2)]
    seconds = [float(x) for one in both for x in one.communicate()[0].split()]
    assert len(seconds) == 4
    assert all(0.4 <= x < 0.8 for x in seconds)


@pytest.mark.slow
def test_one_machine_can_be_simulated_although_it_sends_nothing(
    tmp_path, standard_promotion
):
    text = np.random.default_rng(0).choice(list(b"abcdefgh "), 100_000).astype(np.uint8)
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress(text.tobytes() * 160, 1))
    settings = ENTRANTS["one machine"].settings_for("distant") | {"steps": 40}
    loss = simulate(MAIN, "one machine", settings, 0, tmp_path)
    assert loss == pytest.approx(np.log(9), abs=0.3)
