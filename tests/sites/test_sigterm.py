"""A real process of a site gets SIGTERM."""

import signal
import subprocess
import sys

import pytest

import decentral_jax as dj
from tests.support.sites.counting import ZEROS, value

pytestmark = pytest.mark.slow


PREEMPTED = """
import ctypes, multiprocessing, os, signal, sys, threading, time
import numpy as np
import decentral_jax as dj

folder, period, kind = sys.argv[1], eval(sys.argv[2]), sys.argv[3]
if kind == "handles":
    signal.signal(signal.SIGTERM, lambda *_: print("handled", flush=True))
options = {"poll": 0.01, "sigterm_seconds": 3 if kind in ("sleeps", "blocks") else 100}
first = np.zeros((8, 32), "float32")
options |= {"period": period, "outer": "adaptive"}
with dj.sites.Site(first, folder, **options) as site:
    params = site.sync(site.params + 1)
    if kind == "forks":
        context = multiprocessing.get_context("fork")
        child = context.Process(target=time.sleep, args=[100])
        child.start()
        time.sleep(0.5)
        child.terminate()
        child.join(50)
        print(child.exitcode, flush=True)
    if kind == "blocks":  # in native code, which the signal does not interrupt
        libc, mutex = ctypes.CDLL(None), ctypes.create_string_buffer(128)
        threading.Timer(0.5, os.kill, [os.getpid(), signal.SIGTERM]).start()
        libc.pthread_mutex_lock(mutex)
        libc.pthread_mutex_lock(mutex)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(100 * (kind == "sleeps"))
    if kind != "closes":
        params = site.sync(params + 2)
        print("goes on", flush=True)
        site.finish(params)
print("has ended", flush=True)
"""


@pytest.mark.parametrize(
    ("period", "kind", "printed", "stored"),
    [
        (None, "steps", "", 3),
        (100, "steps", "", 3),
        (None, "forks", "-15\n", 3),
        (None, "sleeps", "", None),
        (100, "blocks", "", None),
        (None, "closes", "", None),
        (100, "handles", "handled\ngoes on\nhas ended\n", 3),
    ],
)
def test_sigterm_ends_a_site_after_it_has_left(period, kind, printed, stored, tmp_path):
    words = sys.executable, "-c", PREEMPTED, tmp_path, str(period), kind
    done = subprocess.run(words, capture_output=True, text=True, timeout=90)
    codes = {
        "handles": 0,
        "sleeps": 128 + signal.SIGTERM,
        "blocks": 128 + signal.SIGTERM,
    }
    assert done.returncode == codes.get(kind, -signal.SIGTERM), done.stderr
    assert done.stdout == printed
    assert any(tmp_path.glob("changes/*/*.leaves"))
    if stored:
        assert value(dj.sites.load(tmp_path, like=ZEROS)) == stored
