"""Sites as real processes: the launcher, the recipes, and larger jobs."""

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import decentral_jax as dj
from tests.support.pages import marked
from tests.support.waiting import LONGEST_WAIT

pytestmark = pytest.mark.slow

RECIPES = Path(__file__).parents[2] / "docs/recipes"
LAUNCH = [sys.executable, "-m", "decentral_jax.launch"]


def results(output):
    """Returns what the processes have printed after the word "result"."""
    lines = output.splitlines()
    return [json.loads(x.partition("result")[2]) for x in lines if "result" in x]


@pytest.mark.long
def test_three_sites_go_back_as_the_manual_says(tmp_path, monkeypatch):
    monkeypatch.setenv("JAX_NUMPY_DTYPE_PROMOTION", "standard")  # for the schedule
    program = (RECIPES / "train_site.py").read_text()
    shorter = program.replace("STEPS = 3000", "STEPS = 1300")
    (tmp_path / "train_site.py").write_text(shorter)

    def run(command):
        words = [sys.executable, *shlex.split(command.removeprefix("python "))]
        done = subprocess.run(
            words, cwd=tmp_path, capture_output=True, text=True, timeout=LONGEST_WAIT
        )
        assert done.returncode == 0, done.stderr
        assert command != start or not done.stderr
        return done.stdout

    _, start = marked("three-sites").splitlines()  # after the installation
    commands = start, *marked("sites-go-back").splitlines()
    trained, listed, forked, continued = map(run, commands)
    for printed in trained, continued:
        first, second, third = (float(x.split()[-1]) for x in printed.splitlines())
        assert first == second == third < 0.5  # from 2.3
    step = int(re.findall(r"step-1000 \(step (\d+)\)", listed)[0])
    assert 1000 <= step < 1300
    assert f"has begun at step {step}:" in forked
    assert "the run has reached its num_steps" in run("-m decentral_jax.sites second")


DIES_ONCE = """
import os, pathlib, signal, sys
marker = pathlib.Path(sys.argv[1]) / os.environ["CUDA_VISIBLE_DEVICES"]
if not marker.exists():
    marker.touch()
    os.kill(os.getpid(), signal.SIGKILL)
names = [x for x in os.environ if "COORDINATOR" in x or "DECENTRAL_JAX_PEER" in x]
assert os.environ["DECENTRAL_JAX_NUM_PROCESSES"] == "1"
print("result", len(names))
"""


def test_the_launcher_starts_sites_again_each_as_its_own_job(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    monkeypatch.delenv("JAX_PLATFORMS")
    script = tmp_path / "site.py"
    script.write_text(DIES_ONCE)
    words = [*LAUNCH, "--sites", "2", script, tmp_path]
    done = subprocess.run(words, capture_output=True, text=True, timeout=LONGEST_WAIT)
    assert (done.returncode, results(done.stdout)) == (0, [0, 0])
    assert "site 1 ended with 137: restarting it" in done.stderr


SHARDED = """
import json, sys
import decentral_jax as dj, jax, jax.numpy as jnp, numpy as np
from jax.sharding import AxisType, NamedSharding, PartitionSpec as P
from decentral_jax.sites._runtime import _leaves

_leaves.CHUNK_BYTES = 16
dj.initialize()
folder, kind, rate = sys.argv[1], getattr(AxisType, sys.argv[2]), float(sys.argv[3])
overlap = kind == AxisType.Explicit
mesh = jax.make_mesh((jax.device_count(),), ("x",), axis_types=(kind,))
jax.set_mesh(mesh)
shardings = [NamedSharding(mesh, x) for x in (P(None, "x"), P())]
first = [np.arange(24.0, dtype="f").reshape(3, 8), np.ones((), jnp.bfloat16)]
place = lambda x, s: jax.make_array_from_callback(x.shape, s, lambda index: x[index])
params = list(map(place, first, shardings))
# Each entry moves by another amount of one of two sizes, which two bits keep.
moves = np.float32([1, -1, 1, 1, -4, -1, -1, 4] * 3).reshape(3, 8)
moves = place(rate * moves, shardings[0])
step = jax.jit(lambda x, moves: [x[0] + moves, x[1] + rate], donate_argnums=0)

options = {"outer": "average", "quorum": 2, "poll": 0.05, "overlap": overlap}
with dj.sites.Site(params, folder, period=3, **options) as site:
    params = site.params
    while site.step < 7:
        params = site.sync(step(params, moves))
    params = site.finish(params)
assert all(x.sharding.is_equivalent_to(s, x.ndim) for x, s in zip(params, shardings))
try:
    dj.sites.Site(params, folder, period=4, **options)
except ValueError as error:
    message = str(error)
whole = jax.jit(lambda x: x, out_shardings=shardings[1])(params)
print("result", json.dumps([site.name, message, whole[0].tolist(), float(whole[1])]))
"""


@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_a_site_of_two_processes_trains_with_a_site_of_one(kind, tmp_path):
    script = tmp_path / "job.py"
    script.write_text(SHARDED)
    sizes = {"1": ["--processes", "2"], "3": ["--sites", "1"]}
    jobs = [
        subprocess.Popen(
            [*LAUNCH, *size, "--devices", "2", script, tmp_path / "run", kind, rate],
            stdout=subprocess.PIPE,
            text=True,
        )
        for rate, size in sizes.items()
    ]
    try:
        printed = [results(job.communicate(timeout=LONGEST_WAIT)[0]) for job in jobs]
    finally:
        for job in jobs:
            job.terminate()
            job.communicate()
    (first, second), (alone,) = printed
    assert first == second
    assert first[1].startswith("the run has period = 3, and this site 4")
    assert first[1:] == alone[1:]
    moves = np.reshape([1, -1, 1, 1, -4, -1, -1, 4] * 3, (3, 8))
    # With overlap, steps during the two exchanges count half: from 2 to 4 of them.
    steps = (first[3] - 1) / 2
    assert steps == 7 if kind == "Auto" else 5 <= steps <= 6
    moved = np.array(first[2]) - np.arange(24).reshape(3, 8)
    np.testing.assert_allclose(moved, 2 * steps * moves, rtol=0.01)


STREAMING = """
import json, sys, time
import decentral_jax as dj, jax, jax.numpy as jnp, numpy as np
from jax.sharding import NamedSharding, PartitionSpec as P

dj.initialize()
mesh = jax.sharding.Mesh(np.array(jax.devices()), ("x",))
shardings = [NamedSharding(mesh, x) for x in (P("x"), P(None, "x"), P())]
first = np.arange(12.0, dtype="f")[:, None] + np.arange(16, dtype="f") % 2
place = lambda s: jax.make_array_from_callback(first.shape, s, lambda i: first[i])
step = jax.jit(lambda xs: [2 * x for x in xs], donate_argnums=0)

@jax.jit
def slow(x):
    return jax.lax.fori_loop(0, 60, lambda _, y: jnp.tanh(y @ y), x).mean()

options = {"poll": 0.05, "outer": "adaptive"}
with dj.sites.Site([*map(place, shardings)], sys.argv[1], **options) as site:
    params = site.params
    for _ in range(8):
        params = site.sync(step(params))
        time.sleep(0.3)
    params = site.finish(params)
whole = jax.jit(lambda x: x, out_shardings=shardings[2])(params)
error = float(np.abs(np.array(whole) / 256 - first).max())

options = {"quorum": 2, "grace": 0.0, "outer": "adaptive"}
with dj.sites.Site(params, sys.argv[1] + "-waits", **options) as site:
    params, waits = site.sync(site.params), 0
    for _ in range(10):
        loss = slow(jnp.ones((512, 512)))
        params = site.sync(params)
        waits += loss.is_ready()
        loss.block_until_ready()
print("result", json.dumps([error, waits]))
"""


def test_a_site_of_two_processes_streams_without_waiting_for_its_devices(tmp_path):
    script = tmp_path / "job.py"
    script.write_text(STREAMING)
    words = [*LAUNCH, "--processes", "2", "--devices", "2", script, tmp_path / "run"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=LONGEST_WAIT)
    assert done.returncode == 0, done.stderr
    first, second = results(done.stdout)
    assert first[0] == second[0] < 0.1
    assert max(first[1], second[1]) < 8


STEERED = """
import json, os, signal, sys, time
import decentral_jax as dj, jax, numpy as np, optax
from jax.sharding import NamedSharding, PartitionSpec as P

dj.initialize()
mesh = jax.sharding.Mesh(np.array(jax.devices()), ("x",))
split, whole = NamedSharding(mesh, P("x")), NamedSharding(mesh, P())
first = np.arange(8.0, dtype="f")[:, None] + np.zeros(32, "f")
place = lambda x: jax.make_array_from_callback(x.shape, split, lambda i: x[i])
model = place(first), place(np.arange(8, dtype="int32"))
sgd = optax.sgd(lambda step: 1.0 + step)
state = jax.jit(sgd.init, out_shardings=whole)(model[0])

@jax.jit
def step(model, state):
    updates, state = sgd.update(-jax.numpy.ones_like(model[0]), state)
    return (model[0] + updates, model[1] + 1), state

options = {"untrained": (False, True), "must_match": {"base": model[0]}, "poll": 0.05}
with dj.sites.Site(model, sys.argv[1], step=2, outer="adaptive", **options) as site:
    model, state = step(site.params, site.align(state))
    site.keep("best", model, loss=model[0].sum())
    site.leave(site.sync(model))
loaded = [dj.sites.load(sys.argv[1], like=model, at=at) for at in (None, "best")]
assert all(x.sharding == split for x in jax.tree.leaves(loaded))
loaded = jax.jit(lambda x: x, out_shardings=whole)(loaded)
found = [[float((x[0] - first).mean()), x[1].tolist()] for x in jax.device_get(loaded)]
print("result", json.dumps(found), flush=True)

with dj.sites.Site(model, sys.argv[1], **options) as site:
    model, state = step(site.params, site.align(state))
    if jax.process_index() == 1:  # which tells the first one
        os.kill(os.getpid(), signal.SIGTERM)
    for _ in range(30):
        model = site.sync(model)
        time.sleep(1)
"""


def test_a_site_of_two_processes_keeps_loads_and_hands_in(tmp_path, monkeypatch):
    monkeypatch.setenv("JAX_NUMPY_DTYPE_PROMOTION", "standard")
    script, run = tmp_path / "job.py", tmp_path / "run"
    script.write_text(STEERED)
    words = [*LAUNCH, "--processes", "2", "--devices", "2", script, run]
    done = subprocess.run(words, capture_output=True, text=True, timeout=LONGEST_WAIT)
    assert done.returncode == 128 + signal.SIGTERM, done.stderr
    assert results(done.stdout) == [[[3, [*range(1, 9)]]] * 2] * 2
    like = np.zeros((8, 32), "float32"), np.zeros(8, "int32")
    params, counts = dj.sites.load(run, like=like)
    assert (params[0, 0], counts[0]) == (3 + 4, 2)


FAILS_ONCE = """
import pathlib, signal, sys, time
folder = pathlib.Path(sys.argv[1])
if not (folder / "failed").exists():
    (folder / "failed").touch()
    sys.exit(1)
def hand_in(*_):
    time.sleep(0.5)
    (folder / "handed in").touch()
    sys.exit(1)
signal.signal(signal.SIGTERM, hand_in)
print("running", flush=True)
time.sleep(60)
"""


@pytest.mark.skipif(not shutil.which("bash"), reason="needs bash")
def test_the_spot_recipe_restarts_and_passes_sigterm_on(tmp_path, monkeypatch):
    monkeypatch.setenv("PAUSE", "0")
    recipe = ["bash", RECIPES / "keep_running.sh"]
    words = [*recipe, sys.executable, "-c", FAILS_ONCE, tmp_path]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as loop:
        assert loop.stdout.readline() == b"running\n"
        loop.terminate()
        assert loop.wait(30) == 128 + signal.SIGTERM
        assert (tmp_path / "handed in").exists()
    codes = [subprocess.run([*recipe, x]).returncode for x in ("true", "false")]
    assert codes == [0, 1]
