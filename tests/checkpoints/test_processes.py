"""Several processes save and restore together, also after `kill -9`.

`DECENTRAL_JAX_KILLS=20` kills twenty runs of three or four processes, over all
algorithms listed here, instead of one run of two processes.
"""

import math
import os
import sys

import numpy as np
import pytest

from decentral_jax import launch
from tests.support.checkpoint_states import names_in
from tests.support.checkpointed import SAVE_EVERY, STEPS
from tests.support.paths import ROOT, SUPPORT

KILLS = int(os.environ.get("DECENTRAL_JAX_KILLS", "1"))
KILLED = ["def_a_block", "detagm", "choco_sgd_top_k", "powersgd", "d2", "diloco"]
KILLED += ["slowmo", "mll_sgd_two_hubs", "cser", "sgp", "apam_delayed", "d_grab"]
PROCESSES = (3, 4) if "DECENTRAL_JAX_KILLS" in os.environ else (2,)

TWO_PROCESSES = """
import sys
import jax, jax.numpy as jnp, numpy as np, optax
import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
jax.config.update("jax_platforms", "cpu")
dj.initialize(timeout=60)
tx = dj.detached_sgd(0.1, dj.compression.random_block(2), variant="DEF-A")
def start(n):
    params = jnp.zeros(3)
    rest = {"step": jnp.int32(3), "none": jnp.zeros(0), "stats": jnp.ones(2)}
    return dj.Workers(n), (params, tx.init(params), rest)
workers, state = start(8)
state = workers.replicate(state)
state[2]["key"] = workers.spmd(lambda i: jax.random.key(i))(
    workers.shard(np.arange(8, dtype=np.int32))
)
with Checkpoints(sys.argv[1], workers, keep=1) as saved:
    for step in (1, 2, 2):
        saved.save(step, *state)
    try:
        saved.save(1, *state)
    except ValueError as error:
        assert "which restore prefers" in str(error)
        print("refused")
after, like = start(4)
like = after.replicate(like)
like[2]["key"] = after.spmd(lambda i: jax.random.key(i))(
    after.shard(np.arange(4, dtype=np.int32))
)
with Checkpoints(sys.argv[1], after, keep=1) as saved:
    found = saved.restore(*like, init=tx.init)
    assert found.reset and found.step == 2
    saved.save(3, *found.state)
    again = saved.restore(*like)
    assert not again.reset and again.step == 3
rest = after.gather(again.state[2])
assert (rest["step"] == 3).all() and (rest["stats"] == 1).all()
assert rest["none"].shape == (4, 0) and len(np.unique(rest["key"], axis=0)) == 4
print("restored")
"""


@pytest.mark.slow
def test_several_processes(tmp_path, monkeypatch, capfd):
    """All processes raise refusals and restore with another number of workers."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(launch, "GRACE", 0.5)
    command = [sys.executable, "-c", TWO_PROCESSES, str(tmp_path)]
    ended = launch.run(command, processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    lines = sorted(line for line in out.splitlines() if "re" in line)
    assert lines == [f"[{i}] {x}" for i in range(2) for x in ("refused", "restored")]
    assert names_in(tmp_path) == ["3"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(KILLS))
def test_killed_and_started_again(tmp_path, monkeypatch, capfd, seed):
    """`kill -9` of a random process after a random step leaves the result unchanged."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(launch, "GRACE", 0.5)
    rng = np.random.default_rng(seed)
    name = KILLED[seed % len(KILLED)]
    # When an algorithm's turn comes again, use another number of processes.
    processes = PROCESSES[(seed + seed // len(KILLED)) % len(PROCESSES)]
    victim, at = rng.integers(processes), rng.integers(1, STEPS + 1)

    def run(folder, result, *killed):
        command = [sys.executable, str(SUPPORT / "checkpointed.py"), name]
        command += [str(tmp_path / folder), str(tmp_path / result), *map(str, killed)]
        # Eight workers on the first eight devices: three processes hold 3, 3 and 2.
        devices = math.ceil(8 / processes)
        return launch.run(command, processes=processes, devices=devices)

    assert run("never", "never.npz") == 0
    assert run("killed", "killed.npz", victim, at) == 137
    assert not (tmp_path / "killed.npz").exists()
    capfd.readouterr()
    assert run("killed", "killed.npz") == 0
    out = capfd.readouterr().out
    # The first checkpoint is on disk before the second save begins.
    assert ("resumes after step" in out) or at <= 2 * SAVE_EVERY
    with np.load(tmp_path / "never.npz") as a, np.load(tmp_path / "killed.npz") as b:
        for key in ("bias", "kernel"):
            np.testing.assert_array_equal(a[key], b[key])
