"""Each neighbor gets its own message in every layout, and RelaySum is built on it."""

import functools
import sys

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax import launch
from tests.support.layouts import LAYOUTS
from tests.support.pages import marked
from tests.support.paths import ROOT
from tests.support.workers import workers_on

N = 8
CHAIN = dj.topology.path(N)
# Degrees from 1 to 3, with edges within and between the devices of each layout.
TREE = dj.topology.from_graph(
    nx.Graph([(0, 5), (5, 1), (5, 6), (6, 7), (6, 2), (2, 3), (0, 4)]), nodes=range(N)
)
# Worker 0 sends to three, worker 2 receives from two, and some have no edge.
_edges = np.eye(N)
_edges[[1, 2, 6, 2, 0], [0, 0, 0, 7, 6]] = 1
ONE_WAY = dj.topology.Topology(_edges / _edges.sum(0))
GRAPHS = {
    "chain": CHAIN,
    "tree": TREE,
    "one way": ONE_WAY,
    "complete": dj.topology.complete(N),
    "no edges": dj.topology.Topology(np.eye(N)),
}


def delivered(rows, topology):
    """Returns what all workers receive, from the mixing matrix alone."""
    hears = (topology.matrix != 0) & ~np.eye(N, dtype=bool)
    received = np.zeros_like(rows)
    for receiver, sender in np.argwhere(hears):
        from_row, to_row = (
            hears[:receiver, sender].sum(),
            hears[receiver, :sender].sum(),
        )
        received[receiver, to_row] = rows[sender, from_row]
    return received


def messages_for(topology):
    """Returns rows that all differ, with NaN in those that have no receiver."""
    numbers = np.arange(1, 1 + N * topology.max_degree, dtype="int32").reshape(N, -1)
    degrees = np.array([topology.graph.out_degree(i) for i in range(N)])
    is_used = np.arange(topology.max_degree) < degrees[:, None]
    floats = np.where(is_used, numbers, np.nan).astype("float32")
    return {
        "beyond float32": numbers + 2**30,
        "flags": numbers % 3 > 0,
        "half": floats.astype(jnp.bfloat16),
        "matrix": floats[..., None, None] * np.float32([[1, 0.1], [np.inf, -3]]),
        "scalar": floats,
    }


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("graph", "layout"),
    [
        ("chain", "pmap"),
        pytest.param("tree", "folded_4", marks=pytest.mark.slow),
        ("tree", "shard_map"),
        pytest.param("one way", "folded_2", marks=pytest.mark.slow),
        ("complete", "vmap"),
        ("no edges", "one_device"),
    ],
)
def test_each_row_reaches_its_neighbor(graph, layout):
    topology = GRAPHS[graph]
    messages = messages_for(topology)
    send = LAYOUTS[layout](lambda rows: dj.send_to_neighbors(rows, topology))
    for name, received in send(messages).items():
        assert received.dtype == messages[name].dtype
        np.testing.assert_array_equal(received, delivered(messages[name], topology))


@pytest.mark.slow
def test_workers_on_two_axes():
    shape = {"hub": 4, "worker": 2}
    send = functools.partial(dj.send_to_neighbors, topology=TREE, axis_name=(*shape,))
    rows = messages_for(TREE)["scalar"]
    received = LAYOUTS["folded_2"](lambda x: send(x), shape)(rows)
    np.testing.assert_array_equal(received, delivered(rows, TREE))


@pytest.mark.slow
def test_the_derivative_travels_back():
    send = workers_on(2).spmd(lambda rows: dj.send_to_neighbors(rows, TREE))
    weights = np.float32(np.arange(N * 3).reshape(N, 3))
    gradient = jax.grad(lambda rows: (send(rows) * weights).sum())(jnp.ones((N, 3)))
    np.testing.assert_array_equal(gradient, delivered(weights, TREE))


@pytest.mark.parametrize("graph", GRAPHS)
def test_the_bytes_are_those_of_the_busiest_worker(graph):
    topology = GRAPHS[graph]
    send = functools.partial(dj.send_to_neighbors, topology=topology)
    rows = jnp.zeros((topology.max_degree, 5), jnp.bfloat16)
    cost = dj.communication_cost(send, rows, axis_sizes={"workers": N})
    assert cost.is_exact
    assert cost.bytes_sent == 10 * topology.max_degree
    pairs = {pair for entry in cost.collectives for pair in entry.pairs}
    assert pairs == set(topology.graph.edges)


ROWS = np.zeros((2, 3), "float32")
BAD = {
    "no rows": (1.0, CHAIN, ValueError, r"messages must have 2 .* shape \(\)"),
    "other rows": ({"a": ROWS.T}, CHAIN, ValueError, r"messages\['a'\] .*\(3, 2\)"),
    "text": ("hello", CHAIN, TypeError, "messages must hold arrays"),
    "other size": (ROWS, dj.topology.ring(4), ValueError, "build it for 8 workers"),
    "matrix": (ROWS, np.eye(N), TypeError, "must come from dj.topology"),
    "schedule": (ROWS, dj.topology.one_peer_ring(N), TypeError, "must be static"),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_input(name):
    messages, topology, error, text = BAD[name]
    with pytest.raises(error, match=text):
        LAYOUTS["vmap"](lambda _: dj.send_to_neighbors(messages, topology))(np.ones(N))


def test_keys_are_refused():
    keys = jax.random.split(jax.random.key(0), (N, 2))
    with pytest.raises(TypeError, match=r"send jax\.random\.key_data"):
        LAYOUTS["vmap"](lambda x: dj.send_to_neighbors(x, CHAIN))(keys)


TWO_PROCESSES = """
import jax, numpy as np
import decentral_jax as dj
jax.config.update("jax_platforms", "cpu")
dj.initialize(timeout=120)
for n in (4, 8):
    workers, own = dj.Workers(n), np.arange(n)
    send = workers.spmd(lambda rows: dj.send_to_neighbors(rows, dj.topology.path(n)))
    neighbors = np.array([[1, -1], *zip(own, own[2:]), [n - 2, -1]])
    rows = np.float32(10 * own[:, None] + neighbors)
    expected = np.where(neighbors < 0, 0, 10 * neighbors + own[:, None])
    for x in workers.gather(send(workers.shard((rows, np.int32(rows))))):
        np.testing.assert_array_equal(x, expected)
print("delivered")
"""


@pytest.mark.slow
def test_two_processes(monkeypatch, capfd):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    ended = launch.run([sys.executable, "-c", TWO_PROCESSES], processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    assert out.count("delivered") == 2


def relay_sgd(tree):
    """Returns the manual's algorithm, and its NumPy version."""
    names = {"dj": dj, "jax": jax, "np": np, "optax": optax}
    exec(marked("relay-sum") + marked("relay-rule"), names)
    tx = optax.chain(optax.sgd(0.1), names["relay_sum"](tree))
    return tx, names["relay_rule"](tree)


@pytest.mark.slow
def test_relay_sum_equals_its_delayed_means_on_a_tree():
    dj.testing.check_method(*relay_sgd(TREE), N, bytes_sent=3 * 44)


@pytest.mark.slow
def test_relay_sum_has_the_same_results_on_any_number_of_devices():
    tx, rule = relay_sgd(TREE)
    optima = np.random.default_rng(0).standard_normal((N, 3), "float32")

    def train(optimum):
        def step(carry, _):
            x, state = carry
            updates, state = tx.update(x - optimum, state, x)
            return (x + updates, state), None

        return jax.lax.scan(step, (0 * optimum, tx.init(optimum)), length=12)[0][0]

    expected = rule(lambda t, i, x: x - optima[i], np.zeros((N, 3)), 12)[-1]
    for count in (1, 2, 8):
        found = workers_on(count).spmd(train)(optima)
        np.testing.assert_allclose(found, expected, atol=1e-6)
