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
from benchmarks.race import (
    heat,
    machine,
    outer_muon,
    results,
    search,
    task,
    trials,
    tuning,
)
from benchmarks.race.entrants import CONDITIONS, ENTRANTS
from benchmarks.race.jax_model import model_of
from benchmarks.race.results import Case
from benchmarks.race.simulation import simulate
from benchmarks.race.task import TASK
from experiments.errors import UsageError
from experiments.quality.training import schedule


def outcome(seconds, loss=TASK.target, steps=1000):
    return heat.Outcome(steps, loss, seconds, 30.0, 0.01)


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
        order = {"program": "", "settings": {}, "addresses": []}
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


def test_pytorch_and_jax_have_the_same_schedule(standard_promotion):
    shares = [task.rate_share(step, 200) for step in range(200)]
    np.testing.assert_allclose(shares, schedule(1.0, 200)(np.arange(200)), atol=1e-6)


@pytest.mark.parametrize("name", ENTRANTS)
def test_schedules_end_with_an_exchange(name):
    for condition in CONDITIONS:
        if getattr(ENTRANTS[name], condition) is not None:
            settings = trials.tuned(name, condition)
            unit = settings.get("period", 1) * settings.get("accumulate", 1)
            assert settings["steps"] % unit == 0


@pytest.mark.parametrize(("rate", "decay"), [(0.0067, 0.012), (0.002, 0.075)])
def test_five_trials_choose_the_settings(rate, decay, tmp_path, monkeypatch):
    def loss(seed, **tried):
        distance = np.abs(np.log(np.divide([*tried.values()], (rate, decay)))).sum()
        return TASK.target - TASK.fall_per_doubling + float(distance)

    monkeypatch.setattr(tuning, "simulator", lambda *_: loss)
    monkeypatch.setattr(trials, "FILE", tmp_path / "trials.csv")
    trials.FILE.touch()
    first = trials.tuned("one machine", "distant")
    for _ in range(2):
        tuning.tune("one machine", "distant", tmp_path)
    assert len(trials.of("one machine", "distant")) == 5
    best = {"rate": rate, "decay": decay, "steps": first["steps"] / 2}
    assert trials.tuned("one machine", "narrow") == first | best


def test_the_trials_of_an_outer_muon_leave_its_inner_optimizer_alone():
    name = "torchft (outer Muon), Muon"
    best = min(trials.of(name, "narrow"), key=lambda trial: trial.loss)
    settings = trials.tuned(name, "narrow")
    assert (settings["outer_rate"], settings["outer_decay"]) == (best.rate, best.decay)
    assert settings["rate"] == trials.tuned("torchft, Muon", "narrow")["rate"]


def test_an_outer_muon_flattens_the_kernels_and_fragments_take_turns(
    standard_promotion,
):
    settings = {"steps": 40, "period": 4, "fragments": 2, "delay": 1, "blend": 0.0}
    settings |= {"momentum": 0.5, "outer_rate": 1.0, "outer_decay": 0.0}
    tx = outer_muon.exchange(settings)
    steps = {"bias": np.float32([1, 3]), "kernel": np.float32([np.diag([1, 9])] * 2)}
    path = [jax.tree.map(np.zeros_like, steps)]
    state = jax.vmap(tx.init)(path[0])
    update = jax.jit(jax.vmap(tx.update, axis_name="workers"))
    for _ in range(4):
        updates, state = update(steps, state, path[-1])
        path.append(jax.tree.map(np.add, path[-1], updates))
    length = 0.2 * 2**0.5 * task.rate_share(0, 40)
    np.testing.assert_allclose(path[2]["kernel"][0], length * np.eye(2), rtol=0.35)
    # The bias leaves after three steps, and Nesterov's momentum adds half of them.
    assert [x["bias"].tolist() for x in path[3:]] == [[3, 9], [9, 9]]


def test_whoever_has_raced_has_had_five_trials():
    for link, name in results.near_target():
        assert len(trials.of(name, link) or trials.of(name, "distant")) == 5, name


@pytest.mark.parametrize("fall", [0.1, 0.3])  # per doubling; the task assumes 0.13
def test_a_heat_that_misses_the_target_is_repeated_with_another_length(
    fall, monkeypatch, tmp_path
):
    tried = []

    def run(case, seed, settings, options):
        tried.append(steps := settings["steps"])
        return outcome(steps, TASK.target - fall * np.log2(steps / 3000), steps)

    case = Case("distant", "DDP")
    monkeypatch.setattr(search, "_heat", run)
    options = argparse.Namespace(heats=tmp_path / "heats.csv")
    found = search.to_target(case, 0, options)
    assert abs(found.loss - TASK.target) <= task.TOLERANCE
    assert len(tried) > 1
    assert {steps % ENTRANTS["DDP"].distant["accumulate"] for steps in tried} == {0}

    monkeypatch.setattr(search, "_heat", lambda *_: outcome(1.0, loss=3.0))
    assert search.to_target(case, 0, options) == pytest.approx(found, rel=1e-4)
    with pytest.raises(RuntimeError, match="DDP has missed the target"):
        search.to_target(case, 1, options)


def test_only_the_finalists_have_several_seeds_and_only_on_the_slow_links():
    options = argparse.Namespace(
        conditions=CONDITIONS, only=["DDP", "torchft, Muon"], seeds=3
    )
    heats = collections.Counter(case for case, _ in race.heats_of(options))
    of_torchft = {case.condition: n for case, n in heats.items() if case.name != "DDP"}
    assert of_torchft == {"distant": 3, "narrow": 3, "fast": 1, "disturbed": 1}
    assert heats[Case("distant", "DDP")] == 1


def test_on_the_narrow_link_the_model_needs_four_steps_up_and_down():
    tokens = np.zeros((1, task.CONTEXT), np.int32)
    params = jax.eval_shape(model_of(TASK).init, jax.random.key(0), tokens)
    bits = 2 * 2 * sum(x.size for x in jax.tree.leaves(params))
    link = CONDITIONS["narrow"]
    assert bits / (1e6 * link.mbit) / task.STEP_SECONDS == pytest.approx(4, rel=0.02)
    assert link.round_trip_ms / 1000 < task.STEP_SECONDS / 50


def test_the_tables_compare_at_the_same_loss():
    half_way = TASK.target + TASK.fall_per_doubling
    found = {
        ("distant", "one machine"): [outcome(800)._replace(megabytes=0)],
        ("distant", "sites"): [outcome(190), outcome(200), outcome(105, half_way)],
        ("narrow", "sites"): [outcome(300)],
        ("narrow", "sites, Muon"): [outcome(141)],
        ("disturbed", "sites, Muon"): [outcome(250)],
    }
    outcomes = {Case(*case): x for case, x in found.items()}
    assert results.table(outcomes).rows == [
        ("sites, Muon", "141", "30", "", "", "250"),
        ("one machine, AdamW (simulated)", "800", "", "800", "", ""),
        ("sites, AdamW", "300", "30", "200 ± 10", "40", ""),
    ]
    narrow, distant = results.figure(outcomes).axes
    assert [bar.get_width() for bar in narrow.patches] == [141, 800]
    assert [x.get_text() for x in distant.texts] == ["200 s", "800 s"]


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


def test_one_machine_can_be_simulated_although_it_sends_nothing(
    tmp_path, standard_promotion
):
    text = np.random.default_rng(0).choice(list(b"abcdefgh "), 100_000).astype(np.uint8)
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress(text.tobytes() * 160, 1))
    settings = ENTRANTS["one machine"].settings_for("distant") | {"steps": 40}
    loss = simulate(TASK, "one machine", settings, 0, tmp_path)
    assert loss == pytest.approx(np.log(9), abs=0.3)
