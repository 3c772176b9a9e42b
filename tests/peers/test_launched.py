"""Peers as processes of the launcher, which starts them again."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from decentral_jax import launch
from decentral_jax.peers._records import read

PROGRAM = """
import os, signal, sys, time
import jax.numpy as jnp
import decentral_jax as dj

me, marker = os.environ["DECENTRAL_JAX_PEER"], sys.argv[1]
returned = os.path.exists(marker)
with dj.peers.Peer(jnp.zeros(3), dj.topology.complete(3)) as peer:
    params, steps_after = peer.params, 0
    print("begins at", peer.step, flush=True)
    # The others need up to a second to find peer 1 again.
    while steps_after < (300 if me == "1" else 10):
        pending = peer.start(params)
        params = pending.mixed() - 0.1 * (params - 1.0)
        time.sleep(0.01)
        returned = returned or peer.trace[-1].steps.get(1, 0) > 20
        steps_after += returned
        if peer.step == 20 and me == "1" and not returned:
            open(marker, "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
    print("ends", bool(abs(params - 1).max() < 0.05), flush=True)
"""


def test_a_peer_that_fails_ends_all(capfd):
    """Only signals start a peer again, which exit codes above 192 do not stand for."""
    command = [sys.executable, "-c", "import sys; sys.exit(-1)"]
    assert launch.run(command, 1, peers=True) == 255


@pytest.mark.slow
def test_a_peer_that_keeps_crashing_is_given_up(capfd):
    """The others continue, and the exit code tells of it."""
    program = """
import os, signal, time
if os.environ["DECENTRAL_JAX_PEER"] == "1":
    os.kill(os.getpid(), signal.SIGKILL)
time.sleep(3)
print("ends")
"""
    assert launch.run([sys.executable, "-c", program], 2, peers=True) == 137
    out, error = capfd.readouterr()
    assert out == "[0] ends\n"
    assert error.count(": restarting it") == launch.TRIES
    assert "peer 1 ended with 137 again" in error


FORKS = """
import os, signal, socket, sys, time
address = os.environ["DECENTRAL_JAX_PEERS"].split(":")
server = socket.create_server((address[0], int(address[1])))
if not os.path.exists(sys.argv[1]):
    open(sys.argv[1], "w").close()
    if os.fork():
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(60)
"""


def test_children_of_a_killed_peer_end(tmp_path):
    """A child holds the port of its parent, which the new peer needs."""
    command = [sys.executable, "-c", FORKS, str(tmp_path / "killed")]
    assert launch.run(command, 1, peers=True) == 0


@pytest.mark.slow
def test_a_killed_peer_returns(tmp_path, capfd, monkeypatch):
    """The launcher starts it again, and it takes over its neighbors' model."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    command = [sys.executable, "-u", "-c", PROGRAM, str(tmp_path / "killed")]
    assert launch.run(command, 3, peers=True) == 0
    out, error = capfd.readouterr()
    assert "peer 1 ended with 137: restarting it" in error
    lines = out.splitlines()
    assert sorted(line for line in lines if "ends" in line) == [
        f"[{i}] ends True" for i in range(3)
    ]
    begins = [int(line.split()[-1]) for line in lines if line.startswith("[1] begins")]
    assert begins[0] == 0
    assert begins[1] >= 20


LATE = """
import os, signal, sys, time
import jax.numpy as jnp
import decentral_jax as dj
from decentral_jax._processes._environment import returns_too_late

killed, saved = sys.argv[1], int(sys.argv[2])
me = int(os.environ["DECENTRAL_JAX_PEER"])
returned = os.path.exists(killed)
while me > 1 and returned and not returns_too_late():
    time.sleep(0.05)
options = {"timeout": 1.0, "record": sys.argv[3]}
with dj.peers.Peer(jnp.zeros(3), dj.topology.ring(4), **options) as peer:
    if returned and peer.step == 0:
        peer.step = saved
    while peer.step < 20:
        peer.start(peer.params).mixed()
        if peer.step == 15 and me > 1 and not returned:
            open(killed, "a").close()
            os.kill(os.getpid(), signal.SIGKILL)
    print("ends", flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("saved", [0, 15])
def test_peers_that_return_after_others_have_finished(
    tmp_path, capfd, monkeypatch, saved
):
    """They find each other, but nobody who trains. With checkpoints, they finish."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    killed, folder = str(tmp_path / "killed"), str(tmp_path / "record")
    command = [sys.executable, "-c", LATE, killed, str(saved), folder]
    assert launch.run(command, 4, peers=True) == (0 if saved else 1)
    out, error = capfd.readouterr()
    ends = range(4 if saved else 2)
    assert sorted(out.splitlines()) == [f"[{i}] ends" for i in ends]
    late = "was started again, but others have finished"
    assert error.count(late) == (0 if saved else 2)
    ends = [max(heard.step for heard in read(p)) for p in Path(folder).iterdir()]
    assert sorted(ends) == [19 if saved else 14] * 2 + [19] * 2


@pytest.mark.slow
def test_a_peer_that_fails_to_return_is_given_up(tmp_path, capfd):
    """The others continue, as without it."""
    program = """
import os, signal, sys, time
if os.environ["DECENTRAL_JAX_PEER"] == "1":
    if os.path.exists(sys.argv[1]):
        sys.exit(3)
    open(sys.argv[1], "w").close()
    os.kill(os.getpid(), signal.SIGKILL)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
time.sleep(1)
print("ends")
"""
    command = [sys.executable, "-c", program, str(tmp_path / "killed")]
    assert launch.run(command, 2, peers=True) == 3
    out, error = capfd.readouterr()
    assert out == "[0] ends\n"
    assert "peer 1 ended with 3 again: it will not be restarted" in error


@pytest.mark.slow
def test_ctrl_c_ends_all_peers(tmp_path):
    """Although their last models have not arrived.

    JAX can swallow a KeyboardInterrupt while it traces, so the first steps come before.
    """
    program = tmp_path / "train.py"
    report = 'if peer.step == 5:\n            print("trains", flush=True)\n        '
    program.write_text(PROGRAM.replace("if peer.step == 20", f"{report}if False"))
    launcher = sys.executable, "-m", "decentral_jax.launch"
    with subprocess.Popen(
        [*launcher, "--peers", "3", str(program), "x"],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            lines = [process.stdout.readline() for _ in range(6)]
            assert sum("begins at 0" in line for line in lines) == 3
            assert sum("trains" in line for line in lines) == 3
            process.send_signal(signal.SIGINT)
            assert process.wait(10) == 130
        finally:
            process.terminate()  # A second signal kills the peers.
