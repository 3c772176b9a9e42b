"""What a release has pickled, or a program has imported from it, is still found."""

import importlib
import pickle
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

import decentral_jax as dj
from tests.support.registry import ALGORITHMS
from tests.support.waiting import LONGEST_WAIT

LINES = Path(__file__).with_name("old_paths.txt").read_text("utf-8").splitlines()
PATHS = [line.rpartition(".")[::2] for line in LINES if not line.startswith("#")]


def reference(module, name):
    """Returns a pickle that names a class or function."""
    return f"c{module}\n{name}\n.".encode()


def test_every_path_of_a_release_opens():
    lost = []
    for module, name in PATHS:
        try:
            found = pickle.loads(reference(module, name))
        except (AttributeError, ImportError):
            lost.append(f"{module}.{name}")
            continue
        # It is the present class or function, not a copy.
        present = importlib.import_module(found.__module__)
        assert found is getattr(present, name)
    assert not lost, "add these names to decentral_jax/_core/moved.py"


@pytest.mark.slow
def test_a_pickle_may_be_the_first_to_import_the_library():
    state = reference("decentral_jax._exchange.numbers", "Covered")
    heard = reference("decentral_jax.peers._traces", "Heard")
    program = f"import pickle; pickle.loads({state!r}); pickle.loads({heard!r})"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=LONGEST_WAIT)


def test_functions_stay_in_the_public_modules_that_defined_them():
    assert dj.topology.graphs.from_graph is dj.topology.from_graph


@pytest.mark.parametrize("name", ALGORITHMS)
def test_states_can_be_pickled(name):
    state = jax.eval_shape(ALGORITHMS[name].make(0.1).init, {"a": jnp.zeros((4, 4))})
    shapes = jax.tree.map(lambda x: str(x.shape), state)
    assert pickle.loads(pickle.dumps(shapes)) == shapes
