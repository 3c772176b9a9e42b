"""What the manual advises for interrupted jobs works."""

import signal
import time

import pytest

from tests.support.launched import launcher
from tests.support.pages import code_in, line_of

INTERRUPTED = """
import itertools, time
import numpy as np
import decentral_jax as dj
dj.initialize()
workers = dj.Workers(2)
step = workers.spmd(lambda count, batch: count + dj.average(batch.mean()))
loader = dj.data.Loader(np.ones(8, np.float32), workers, batch_size=2)
batches = dj.data.prefetch(loader, workers)
count = workers.replicate(np.float32(0))
try:
    for t in itertools.count(1):
        count = step(count, next(batches))
        {record}
        time.sleep(0.01)
        if t == 3:
            print("up")
except KeyboardInterrupt:
    steps = int(workers.gather(count)[0])
    print(done[0] - steps, done[1]["batches"] - steps, t - steps)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("repository_on_path")
def test_what_to_save_after_ctrl_c():
    """The recorded values fit the state, whereas the loop's `t` is a step ahead."""
    record = code_in(line_of("cluster.md", "If you press Ctrl-C"), "done =")
    with launcher(INTERRUPTED.format(record=record)) as process:
        time.sleep(1)
        process.send_signal(signal.SIGINT)
        out, _ = process.communicate(timeout=60)
    assert sorted(out.splitlines()) == ["[0] 0 0 1", "[1] 0 0 1"]
