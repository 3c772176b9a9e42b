"""`dj.initialize` notices processes that reach process 0, but not each other."""

import sys
from pathlib import Path

import pytest

from decentral_jax import launch

# As behind a router, some processes announce an address at which nobody listens.
PROGRAM = """
import sys
import jax
import decentral_jax as dj
from decentral_jax._processes import _reach

unreached = _reach.unreached

def behind_router(rank, processes, host, share):
    def with_private_address(name, value, ranks):
        if name == "address" and str(rank) in sys.argv[1]:
            value = ["127.0.0.77", value[1]]
        return share(name, value, ranks)

    return unreached(rank, processes, host, with_private_address)

_reach.unreached = behind_router
try:
    dj.initialize()
except ConnectionError as error:
    print("raises", error)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("private", "errors", "warnings"), [("1", 0, 1), ("12", 3, 0)])
def test_all_processes_say_so(private, errors, warnings, capfd, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    assert launch.run([sys.executable, "-u", "-c", PROGRAM, private], 3) == 0
    text = "".join(capfd.readouterr())
    error = "raises process 1 cannot connect to process 2, whose address is 127.0.0.77"
    assert text.count(error) == errors
    assert text.count("If the first exchange hangs") == warnings
