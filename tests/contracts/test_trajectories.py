"""Whole trajectories equal plain NumPy references in every layout."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from tests.support.layouts import LAYOUTS, named
from tests.support.registry import ALGORITHMS, CENTRAL
from tests.support.trajectories import WORKERS, expected, problem, schedule, trajectory

# test_common.py covers one device: it compares one device with eight.
COMPARED_LAYOUTS = [layout for layout in LAYOUTS if layout != "one_device"]
# tests/breaks.toml names these cases, so a new algorithm must not shift their turns.
FIXED = {
    "defacto_tree": "vmap",
    "trimmed_gossip": "folded_2",
    "ef21": "pmap",
    "powersgd": "folded_2",
}
# The beginnings of the names of the papers' algorithms.
PAPERS = "detag", "def", "apam", "mll_sgd"
# Further settings of calls that each commit runs in others.
SLOW_SETTINGS = (
    "d_psgd_exponential",
    "d_psgd_complete",
    "dsgt_schedule",
    "dsgt_atc_one_peer",
    "sgp_one_peer",
    "detag_exact_lazy",
    "detag_int4",
    "def_averaged",
    "mll_sgd_two_hubs",
)
# Each commit runs the central algorithms in these layouts, and some in more.
# tests/papers runs the papers' default calls under vmap.
USUAL_LAYOUTS = "shard_map", "folded_2"
MORE_LAYOUTS = {
    "detagm": ("vmap", "pmap"),
    "apam": ("vmap", "pmap"),
    "send_less": ("vmap",),
}


def is_in_default_tier(name, layout):
    """Of the cases of each commit, it has the papers, and the calls of the README."""
    if name in CENTRAL:
        return layout in ("shard_map", "pmap") or (name, layout) == ("apam", "vmap")
    return name in (*FIXED, "detag", "detag_local_steps", "apam_delayed")


def runs_for_each_commit(name, layout):
    """CI has the papers' algorithms in most forms, and the others in their main one."""
    if name in CENTRAL:
        return layout in USUAL_LAYOUTS + MORE_LAYOUTS.get(name, ())
    if name in SLOW_SETTINGS:
        return False
    if name.startswith(PAPERS) or name in FIXED:
        return True
    return not (ALGORITHMS[name].variant or name.startswith("send_less_"))


def cases():
    """The central algorithms run in all layouts, which the others take in turns."""
    for number, (name, algorithm) in enumerate(ALGORITHMS.items()):
        if name in CENTRAL:
            layouts = COMPARED_LAYOUTS
        elif algorithm.variant:
            layouts = ["folded_2"]
        else:
            in_turn = COMPARED_LAYOUTS[number % len(COMPARED_LAYOUTS)]
            layouts = [FIXED.get(name, in_turn)]
        for layout in layouts:
            marks = []
            if not runs_for_each_commit(name, layout):
                marks = [pytest.mark.slow]
            elif not is_in_default_tier(name, layout):
                marks = [pytest.mark.each_commit]
            yield pytest.param(name, layout, marks=marks)


@pytest.mark.parametrize(("name", "layout"), list(cases()))
def test_equals_reference_in_float64(name, layout, x64):
    algorithm = ALGORITHMS[name]
    run = trajectory(algorithm.make(schedule), tuple(named(algorithm.shape)))
    data = jax.tree.map(jnp.asarray, problem())
    path = LAYOUTS[layout](run, algorithm.shape)(data)
    assert path.dtype == np.float64
    np.testing.assert_allclose(path, expected(name), rtol=0, atol=1e-12)


# With fake devices, the test above covers the others.
HAS_FAKE_DEVICES = jax.default_backend() == "cpu" and jax.device_count() > 1
IN_FLOAT32 = *CENTRAL, "detag_local_steps", "diloco", "send_less_streaming"


@pytest.mark.slow
@pytest.mark.parametrize("name", IN_FLOAT32 if HAS_FAKE_DEVICES else ALGORITHMS)
def test_equals_reference_in_float32(name):
    algorithm = ALGORITHMS[name]
    run = trajectory(algorithm.make(schedule), tuple(named(algorithm.shape)))
    data = jax.tree.map(lambda x: jnp.asarray(x, jnp.float32), problem())
    layout = "shard_map" if jax.device_count() >= WORKERS else "one_device"
    path = LAYOUTS[layout](run, algorithm.shape)(data)
    assert path.dtype == np.float32
    # A reference that does not move would make the comparison meaningless.
    last = expected(name)[:, -1]
    assert np.isfinite(last).all()
    assert np.abs(last).max() > 0.1
    np.testing.assert_allclose(path, expected(name), rtol=0, atol=1e-5)
