"""No import starts JAX, which takes the GPUs, and rules out `dj.initialize`."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import importlib, pkgutil
import decentral_jax
from decentral_jax._core import jax_private

for module in pkgutil.walk_packages(decentral_jax.__path__, "decentral_jax."):
    if ".sites.trainers." not in module.name:  # They import other projects.
        importlib.import_module(module.name)
        assert not jax_private.has_started(), module.name
"""


def test_no_module_starts_jax():
    words = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True)
    assert done.returncode == 0, done.stderr.decode()[-2000:]
