"""The classes that stored pickles name are still found."""

import collections
import importlib
import pickle
import subprocess
import sys

import jax
import jax.numpy as jnp
import pytest

import decentral_jax as dj
from decentral_jax._core import old_pickles
from tests.support.registry import ALGORITHMS
from tests.support.stored.archives import DATA
from tests.support.waiting import LONGEST_WAIT

LINES = (DATA / "pickled_classes.txt").read_text("utf-8").splitlines()
PATHS = [line.rpartition(".")[::2] for line in LINES if not line.startswith("#")]


def reference(module, name):
    """Returns a pickle that names a class."""
    return f"c{module}\n{name}\n.".encode()


def test_every_path_of_a_release_opens():
    lost = []
    for module, name in PATHS:
        try:
            found = pickle.loads(reference(module, name))
        except (AttributeError, ImportError):
            lost.append(f"{module}.{name}")
            continue
        if name == "DetagState":  # It has lost a field.
            found = type(found.__new__(found, "count", "correction", "inner", "peak"))
        # It is the present class, not a copy.
        present = importlib.import_module(found.__module__)
        assert found is getattr(present, name)
    assert not lost, "add these modules to decentral_jax/_core/old_pickles.py"


@pytest.mark.parametrize("sizes", [(), (5,)])
def test_a_state_of_detag_loses_only_its_peak(sizes):
    fields = b"".join(b"K" + bytes([x]) for x in (1, 2, 3, 4, *sizes))
    kind = reference("decentral_jax.transforms._gossip._detag", "DetagState")[:-1]
    assert pickle.loads(kind + b"(" + fields + b"t\x81.") == dj.DetagState(
        1, 2, 3, *sizes
    )


@pytest.mark.slow
def test_a_pickle_may_be_the_first_to_import_the_library():
    state = reference("decentral_jax._exchange.numbers", "Covered")
    program = f"import pickle; pickle.loads({state!r})"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=LONGEST_WAIT)


def test_a_name_identifies_its_class():
    classes = {
        found
        for path, module in sys.modules.copy().items()
        if path.startswith(old_pickles.PACKAGES)
        for found in vars(module).values()
        if isinstance(found, type) and found.__module__ == path
    }
    counts = collections.Counter(found.__name__ for found in classes)
    assert {name: counts[name] for _, name in PATHS if counts[name] > 1} == {}


@pytest.mark.parametrize("name", ALGORITHMS)
def test_states_can_be_pickled(name):
    state = jax.eval_shape(ALGORITHMS[name].make(0.1).init, {"a": jnp.zeros((4, 4))})
    shapes = jax.tree.map(lambda x: str(x.shape), state)
    assert pickle.loads(pickle.dumps(shapes)) == shapes
