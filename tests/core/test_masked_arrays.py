"""No argument is read through its mask, even if masked arrays are in a list."""

import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._core.checks import as_table

T = dj.topology
MATRIX = np.ma.array(np.full((2, 2), 0.5), mask=[[0, 1], [0, 0]])
VECTOR = np.ma.array([1, 1], mask=[0, 1])

# The name of the argument, its value, and the call.
CALLS = {
    "from_matrix": ("matrix", MATRIX, T.from_matrix),
    "Topology": ("matrix", MATRIX, lambda x: T.Topology(x, "pair")),
    "reweighted": ("shares", VECTOR, lambda x: T.reweighted(T.ring(2), x)),
    "arranged": ("seconds", MATRIX, lambda x: T.arranged(T.ring(2), x)),
    "table of hubs": ("rates", MATRIX, lambda x: as_table("rates", x, 0)),
    "bandwidth": ("bandwidth", 1e6 * MATRIX, dj.planning.Network),
    "latency": ("latency", MATRIX, lambda x: dj.planning.Network(1e6, x)),
    "workers": ("workers", VECTOR, lambda x: dj.traces.Trace(x, [0, 0], 2)),
    "staleness": ("staleness", VECTOR - 1, lambda x: dj.traces.Trace([0, 0], x, 2)),
    "from_speeds": ("seconds", VECTOR, lambda x: dj.traces.from_speeds(x, 3)),
    "delay": ("delay", VECTOR, dj.delay_gradients),
}


@pytest.mark.parametrize("container", [np.ma.array, list, tuple])
@pytest.mark.parametrize("case", CALLS)
def test_masked_entries_are_refused(case, container):
    name, value, call = CALLS[case]
    with pytest.raises(ValueError, match=f"{name} must not hold masked arrays"):
        call(container(value))
    call(container(np.ma.array(value.data, mask=False)))


@pytest.mark.parametrize("container", [np.ma.array, list])
def test_a_diagonal_that_is_ignored_may_be_masked(container):
    matrix = container(np.ma.array(np.full((2, 2), 1e6), mask=np.eye(2)))
    assert T.arranged(T.ring(2), matrix).num_workers == 2
    assert dj.planning.Network(matrix, matrix).bandwidth[0, 1] == 1e6
