"""The launcher leaves no process behind, after failures and signals."""

import os
import signal
import subprocess
import time

import pytest

from decentral_jax import launch
from tests.support.launched import launcher, python_command

pytestmark = pytest.mark.usefixtures("repository_on_path")


@pytest.mark.parametrize(
    ("end", "expected"), [("sys.exit(3)", 3), ("os.kill(os.getpid(), 9)", 137)]
)
def test_one_failing_process_ends_all(capfd, end, expected):
    # The other processes ignore SIGTERM.
    wait = f"""
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if os.environ["DECENTRAL_JAX_PROCESS_ID"] == "1":
    time.sleep(0.3)
    {end}
time.sleep(60)
"""
    begin = time.monotonic()
    assert launch.run(python_command(wait), processes=3, grace=0.5) == expected
    assert time.monotonic() - begin < 50
    error = capfd.readouterr().err
    assert f"process 1 ended with {expected}: ending" in error
    assert "process 0, 2 did not end within 0.5 seconds, and is killed" in error


def processes_with(what):
    return subprocess.run(["pgrep", "-f", what], capture_output=True, text=True).stdout


def has_ended(what, seconds=10.0):
    """Waits until no process with this command line runs; returns whether none does."""
    deadline = time.monotonic() + seconds
    while processes_with(what) and time.monotonic() < deadline:
        time.sleep(0.1)
    return not processes_with(what)


@pytest.mark.parametrize(
    ("number", "seconds", "ignored"),
    [
        # As for a command that a shell starts with `&`.
        (signal.SIGINT, "61.22", int(signal.SIGINT)),
        (signal.SIGHUP, "61.24", None),
    ],
)
def test_signals_end_all(number, seconds, ignored):
    """Signals also end the members' children."""
    wait = f"import subprocess; print('up'); subprocess.run(['sleep', '{seconds}'])"
    with launcher(wait, ignored) as process:
        time.sleep(0.2)
        process.send_signal(number)
        process.communicate(timeout=20)
    assert process.returncode == 128 + number
    assert processes_with(f"sleep {seconds}") == ""


SAVES = """
import time
try:
    print("up")
    time.sleep(60)
except KeyboardInterrupt:
    time.sleep(1)
    print("saved")
"""


@pytest.mark.slow
def test_ctrl_c_arrives_as_such():
    """A program may save its state then, for longer than the grace time."""
    with launcher(SAVES, grace=0.1) as process:
        process.send_signal(signal.SIGINT)
        time.sleep(launch.ECHO / 4)
        process.send_signal(signal.SIGINT)  # as `timeout` does
        out, _ = process.communicate(timeout=20)
    assert sorted(out.splitlines()) == ["[0] saved", "[1] saved"]
    assert process.returncode == 130


STEPS = """
import time
import jax, jax.numpy as jnp
import decentral_jax as dj
dj.initialize()
workers = dj.Workers(2)
step = workers.spmd(lambda x: x + dj.average(jnp.ones(())))
state = 0, workers.replicate(0.0)
try:
    while True:
        # The processes do not wait for results, and run ahead of each other.
        time.sleep(0.01 * (1 + jax.process_index()))
        count, x = state
        state = count + 1, step(x)
        if count == 3:
            print("up")
            time.sleep(60)
except KeyboardInterrupt:
    print(*{state[0], *map(int, workers.gather(state[1]))})
"""


@pytest.mark.slow
def test_ctrl_c_arrives_in_the_same_step():
    """What the processes save then fits together, also if there is no further step."""
    with launcher(STEPS) as process:
        time.sleep(1)
        process.send_signal(signal.SIGINT)
        out, _ = process.communicate(timeout=60)
    assert process.returncode == 130
    (step,) = {line[4:] for line in out.splitlines()}
    assert step.isdecimal()


@pytest.mark.slow
def test_nohup():
    wait = "import time; print('up'); time.sleep(2)"
    with launcher(wait, ignored=int(signal.SIGHUP)) as process:
        process.send_signal(signal.SIGHUP)
        process.communicate(timeout=20)
    assert process.returncode == 0


IGNORES_SIGNALS = """
import signal, subprocess, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
signal.signal(signal.SIGINT, signal.SIG_IGN)
print("up")
subprocess.run(["sleep", "%s"])
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_second_signal_kills_at_once(number):
    seconds = f"62.{int(number)}"
    with launcher(IGNORES_SIGNALS % seconds, grace=0.1) as process:
        time.sleep(0.2)
        begin = time.monotonic()
        process.send_signal(number)
        time.sleep(0.5)
        assert process.poll() is None
        process.send_signal(number)
        process.communicate(timeout=20)
    assert time.monotonic() - begin < 15
    assert process.returncode == 128 + number
    assert processes_with(f"sleep {seconds}") == ""


@pytest.mark.slow
def test_a_killed_launcher_leaves_nothing():
    wait = "import subprocess; print('up'); subprocess.run(['sleep', '63.25'])"
    with launcher(wait) as process:
        time.sleep(0.2)
        process.kill()
        process.communicate(timeout=20)
    assert has_ended("sleep 63.25")


@pytest.mark.parametrize("own_session", [False, True])
def test_children_left_behind(capfd, own_session):
    """Children keep the pipes open; those in their own session survive."""
    leave = f"""
import subprocess
print(subprocess.Popen(["sleep", "64.125"], start_new_session={own_session}).pid)
"""
    begin = time.monotonic()
    assert launch.run(python_command(leave), processes=2) == 0
    assert time.monotonic() - begin < 40
    children = [int(line.split()[1]) for line in capfd.readouterr().out.splitlines()]
    assert len(children) == 2
    if own_session:
        for child in children:
            os.kill(child, signal.SIGKILL)
    else:
        assert processes_with("sleep 64.125") == ""


def test_children_that_ignore_sigterm():
    leave = """
import subprocess, time
subprocess.Popen(["sh", "-c", "trap '' TERM; exec sleep 65.125"])
time.sleep(1)
"""
    assert launch.run(python_command(leave), processes=2, grace=1.0) == 0
    assert processes_with("sleep 65.125") == ""
