"""Processes that run different programs stop, and say what differs."""

import re
import time

import pytest

from decentral_jax import launch
from tests.support.launched import START, python_command

pytestmark = pytest.mark.usefixtures("repository_on_path")


DIFFERENT = {
    "topologies": (
        """
dj.initialize()
ring = dj.topology.ring(4)
run(ring if rank else ring.lazy(0.75), 4)
""",
        r"ValueError: all processes must agree: process 0 has the program of "
        r".*, process 1 has the program of",
    ),
    "orders of devices": (
        """
dj.initialize()
dj.Workers(2, topology=dj.topology.path(2) if rank else dj.topology.ring(2))
""",
        r'process 0 has workers: \[{"workers": 2}, "Topology\(ring\(2\): .*, process 1 '
        r'has workers: \[{"workers": 2}, "Topology\(path\(2\): ',
    ),
    "gathered trees": (
        """
dj.initialize()
workers = dj.Workers(2)
workers.gather((workers.shard(jnp.arange(2.0)),) * (rank + 1))
""",
        r'process 0 has gather: {"arrays": 1, .*, process 1 has gather: {"arrays": 2, ',
    ),
    "steps of a checkpoint": (
        """
import tempfile
from decentral_jax.checkpoints import Checkpoints
dj.initialize()
workers = dj.Workers(2)
Checkpoints(tempfile.gettempdir(), workers).save(rank, workers.replicate(0.0))
""",
        r"process 0 has Checkpoints.save of step 0: .*, process 1 has Checkpoints.save "
        r"of step 1: ",
    ),
    "versions": (
        """
from decentral_jax._processes import _agreement
_agreement.__version__ += ".1" * rank
dj.initialize()
""",
        r'process 0 has versions: {"decentral_jax": "([\d.]+)", .*, process 1 has '
        r'versions: {"decentral_jax": "\1\.1"',
    ),
    "process 1 does not arrive": (
        """
dj.initialize(timeout=3, initialization_timeout=60)
if rank:
    time.sleep(15)
else:
    dj.Workers(2)
""",
        r"\[0\] TimeoutError: process 1 did not arrive within 3 seconds; process 0 "
        r'is waiting for it with workers: {"workers": 2}',
    ),
    "process 0 does not arrive": (
        """
dj.initialize(timeout=3, initialization_timeout=60)
if rank:
    dj.Workers(2)
else:
    time.sleep(15)
""",
        r"\[1\] TimeoutError: process 0 did not arrive within 3 seconds",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DIFFERENT)
def test_differences_are_told(capfd, name):
    text, message = DIFFERENT[name]
    begin = time.monotonic()
    assert launch.run(python_command(START + text), processes=2) != 0
    assert time.monotonic() - begin < 100
    assert re.search(message, capfd.readouterr().err)
