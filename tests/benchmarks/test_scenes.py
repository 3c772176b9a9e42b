"""The parts of the scenes: the rivals, the search for the steps, and the links."""

import os
import shutil
import subprocess
import sys
import types

import flax.linen as nn
import jax
import numpy as np
import pytest

from benchmarks.scenes import asynchronous, rivals, steps
from benchmarks.scenes.settings import APAM, COMPUTE, FAST_ONLY, SCENES
from experiments.suite.calls import Job
from experiments.suite.tasks import Task, cosine
from tests.support.paths import ROOT
from tests.support.waiting import LONGEST_WAIT


@pytest.mark.parametrize("n", [2, 3, 8])
def test_the_ring_gives_all_workers_the_same_mean(n):
    x = np.random.default_rng(0).standard_normal((n, 37), np.float32)
    found = np.asarray(jax.vmap(rivals.ring_in_bfloat16, axis_name="workers")(x))
    np.testing.assert_allclose(found[0], x.mean(0), atol=0.02)
    assert (found == found[0]).all()


@pytest.mark.parametrize(
    ("lag", "expected"), [(-50, 400), (50, 450), (300, 700), (900, None)]
)
def test_the_steps_are_interpolated_between_lengths(lag, expected, monkeypatch):
    def losses(scene, job, name, count):
        return np.full(3, -count + lag * (name != "pmean"), float)

    monkeypatch.setattr(steps, "losses", losses)
    job = types.SimpleNamespace(task=types.SimpleNamespace(steps=400))
    found = steps.steps_to_loss(SCENES["narrow-switch"], job, "DEF-A")
    assert found == pytest.approx(expected)


@pytest.mark.parametrize(
    ("name", "updates", "workers"),
    [("pmean", 100, 4), (APAM, 400, 4), ("pmean" + FAST_ONLY, 100, 3)],
)
def test_only_apam_takes_an_update_for_each_gradient(name, updates, workers):
    job = Job(Task(None, None, None, 4, {}, cosine, {}), "AdamW", workers=4)
    run = steps.stretched(SCENES["slow-host"], job, name, 100)
    assert (run.task.steps, run.workers) == (updates, workers)


@pytest.mark.filterwarnings("ignore:os.fork.. was called:RuntimeWarning")  # by Ray
@pytest.mark.usefixtures("standard_promotion")
def test_a_step_of_apam_includes_the_waits_of_its_hosts(monkeypatch):
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    pytest.importorskip("ray")

    class Line(nn.Module):
        @nn.compact
        def __call__(self, x, train):
            return (nn.Dense(1)(x) ** 2).mean()

    monkeypatch.setattr(asynchronous, "TIMED_STEPS", 10)
    x = np.ones((16, 3), np.float32)
    task = Task(Line(), x, x, 4, {"AdamW": 0.01}, cosine, {})
    scene = SCENES["slow-host"]._replace(waits=(8, 8))
    milliseconds = asynchronous.step_time(scene, Job(task, "AdamW", workers=2))
    assert milliseconds > 0.5 * 8 * 1000 * COMPUTE


RELAYED = """
import subprocess, sys
from benchmarks.network import namespaces, wiring

namespaces.isolate()
with namespaces.Hosts(4) as hosts:
    wiring.wire_ring(hosts, eval(sys.argv[1]))
    send = "import socket; socket.socket(type=2).sendto(b'x', (%r, 9))"
    for receiver in 1, 2:
        program = send % hosts.address(receiver)
        subprocess.run(hosts.inside(0, sys.executable, "-c", program), check=True)
        text = subprocess.check_output(hosts.inside(1, "cat", "/proc/net/snmp"))
        names, values = (line.split() for line in text.decode().splitlines()[:2])
        print(values[names.index("ForwDatagrams")])
"""


@pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("ip", "tc"))),
    reason="needs root, ip and tc",
)
@pytest.mark.parametrize("megabits", [None, 10])
def test_on_a_ring_a_neighbor_relays_what_goes_further(megabits):
    command = [sys.executable, "-c", RELAYED, str(megabits)]
    printed = subprocess.check_output(command, cwd=ROOT, timeout=LONGEST_WAIT)
    to_neighbor, to_opposite = map(int, printed.split())
    assert to_neighbor == 0 < to_opposite
