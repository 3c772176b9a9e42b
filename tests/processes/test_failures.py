"""If a process fails, every other one ends in time, and names it and the reason."""

import re
import time

import pytest

from decentral_jax import launch
from tests.support.launched import python_command, run_processes

pytestmark = pytest.mark.usefixtures("repository_on_path")


TRAIN = """
import os, signal, sys, time
import jax, numpy as np
import decentral_jax as dj
dj.initialize(initialization_timeout=60)
rank, n = jax.process_index(), jax.process_count()
workers = dj.Workers(n)
def mixed(x):
    return dj.mix(x, dj.topology.ring(n))
step, x = workers.spmd(mixed), workers.shard(np.arange(float(n)))
for t in range(%d):
    x = jax.block_until_ready(step(x))
    if t == 4 and rank == %d:
        %s
        break
print(workers.gather(x))
"""
MISSED = "process {0} did not reach call 6 (mixed) within 4 seconds, but process"
FAILURES = {
    "raises": (
        "raise ValueError('bad\\nrecord')",
        1,
        "process {0} raised ValueError: bad record.",
    ),
    # After the first Ctrl-C, a process waits until all can raise before the same call.
    "is interrupted twice": (
        "[os.kill(os.getpid(), signal.SIGINT) for _ in range(2)]; time.sleep(1)",
        -2,
        "process {0} raised KeyboardInterrupt.",
    ),
    "is killed": (
        "os.kill(os.getpid(), 9)",
        -9,
        "process {0} ended without an exception, as if it was killed",
    ),
    "raises while another thread goes on": (
        "import threading as t; t.Thread(target=time.sleep, args=[3]).start(); 1 / 0",
        1,
        "process {0} raised ZeroDivisionError: division by zero.",
    ),
    "is elsewhere": ("time.sleep(60)", 1, MISSED),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "who"),
    [
        ("is killed", 0),
        ("is interrupted twice", 1),
        ("raises while another thread goes on", 1),
        ("is elsewhere", 1),
    ],
)
def test_a_process_that(name, who):
    what, ends, reason = FAILURES[name]
    begin = time.monotonic()
    codes, outputs = run_processes(TRAIN % (10**9, who, what), processes=3)
    assert time.monotonic() - begin < 50
    expected = [1, 1, 1]
    expected[who] = ends
    assert codes == expected, outputs
    for rank in {0, 1, 2} - {who}:
        message = f"decentral_jax: process {rank} ends because {reason.format(who)}"
        assert message in outputs[rank], outputs[rank][-3000:]


@pytest.mark.slow
def test_one_batch_less():
    """Process 1 gathers while the other one waits in a step."""
    codes, outputs = run_processes(TRAIN % (6, 1, "pass"))
    assert codes == [1, 1]
    for output in outputs:
        assert re.search(
            r"process \d did not (arrive|reach call .*) within 4 seconds", output
        ), output


@pytest.mark.slow
def test_gather_alone():
    """The wait for a process that has ended is shorter than for a slow one."""
    ends = """
from decentral_jax._processes import _watch
_watch.ENDED = 3.0
"""
    codes, outputs = run_processes(ends + TRAIN % (5, 1, "sys.exit(3)"), timeout=60.0)
    assert codes == [1, 3], outputs
    assert re.search(
        r"process 1 did not reach call \d+ \(gather\) within 3 seconds, but process 0 "
        "is waiting in it; process 1 ended after call",
        outputs[0],
    ), outputs[0]


STOP = """import subprocess
        wake = "import os, sys, time; time.sleep(9); os.kill(int(sys.argv[1]), 18)"
        wake = [sys.executable, "-c", wake, str(os.getpid())]
        subprocess.Popen(wake, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        os.kill(os.getpid(), signal.SIGSTOP)"""


@pytest.mark.slow
def test_a_stopped_process():
    """A stopped process is alive but silent, as after a network failure."""
    text = f"""
import os, signal, sys, time
import decentral_jax as dj
dj.initialize(initialization_timeout=60)
if os.environ["DECENTRAL_JAX_PROCESS_ID"] == "1":
    if True:
        {STOP}
time.sleep(30)
"""
    codes, outputs = run_processes(text)
    assert codes == [1, 1], outputs
    reason = "process 0 ends because process 1 has not been heard from for"
    assert reason in outputs[0], outputs[0]
    assert "process 1 ends because" in outputs[1], outputs[1]


@pytest.mark.slow
def test_all_processes_stopped():
    """Like a job that a scheduler suspends: the run continues afterwards."""
    text = TRAIN % (5, 9, STOP)
    codes, outputs = run_processes(text.replace("and rank == 9", ""))
    assert codes == [0, 0], outputs


@pytest.mark.slow
@pytest.mark.parametrize(("end", "expected"), [("1 / 0", 1), ("sys.exit(3)", 3)])
def test_the_exit_code_is_passed_on(capfd, monkeypatch, end, expected):
    """Even if the process takes seconds to end, the others end after it."""
    monkeypatch.setenv("DECENTRAL_JAX_TIMEOUT", "4")
    slowly = "import atexit, time; atexit.register(time.sleep, 2)\n"
    begin = time.monotonic()
    ended = launch.run(python_command(slowly + TRAIN % (10**9, 1, end)), processes=2)
    assert ended == expected
    assert time.monotonic() - begin < 50
    assert "process 1 ended with" in capfd.readouterr().err


@pytest.mark.slow
def test_later_than_the_timeout():
    """A process may compute longer than the timeout if no other waits for it."""
    codes, outputs = run_processes(
        TRAIN % (6, 9, "pass") + "if rank == 0: time.sleep(7)", timeout=3.0
    )
    assert codes == [0, 0], outputs
    assert "ends because" not in "".join(outputs)
