"""Stable: where the all-reduce converges, so do `dj.detag` and its rounded forms.

A case is a graph, an optimizer, and a noisy quadratic loss. The workers have different
optima, and the curvatures differ by up to a factor of 100 between the entries of the
model. The learning rate is a share of the all-reduce's largest stable one, which for
SGD with the momentum β is 2 (1 + β) divided by the largest mean curvature.
"""

import functools
import zlib
from typing import NamedTuple

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.transforms._gossip._detag_rounds import stable_mixing
from tests.support.laws import LARGE_RUN

T = dj.topology
STEPS = 2000
DRAWS = 2  # losses for each promise
ENTRIES = 4
NOISE = 0.003
# The largest stable rates for the curvature 1. Adam has none, but swings by its rate.
OPTIMIZERS = {
    "sgd": optax.sgd(2.0),
    "momentum": optax.sgd(3.8, 0.9),
    "adam": optax.adam(0.01),
}


class Promise(NamedTuple):
    share: float  # of the all-reduce's largest stable learning rate
    spread: float  # the factor by which curvatures may differ between the workers


def one_round(optimizer, graph):
    return dj.detag(optimizer, graph, rounds=1)


def one_round_for_workers(optimizer, graph):
    return one_round(dj.for_workers(optimizer), graph)


def exact(optimizer, graph):
    return dj.detag(optimizer, graph, wire_dtype="float32")


PROMISES = {
    dj.detag: [Promise(0.8, 1), Promise(0.8, 3)],
    exact: [Promise(0.95, 1), Promise(0.8, 3)],
    one_round: [Promise(0.95, 1), Promise(0.5, 3)],
    one_round_for_workers: [Promise(0.95, 1), Promise(0.5, 3)],
}


def random_graph(seed):
    """Returns a tree with further edges, and with Metropolis or random weights."""
    rng = np.random.default_rng(seed)
    n = round(2 ** rng.uniform(1, 8))
    graph = nx.random_labeled_tree(n, seed=seed)
    pairs = rng.integers(n, size=(rng.choice([0, n // 4, n, 3 * n]), 2))
    graph.add_edges_from((i, j) for i, j in pairs.tolist() if i != j)
    if rng.random() < 0.5:
        return T.from_graph(graph)
    weights = np.triu(nx.to_numpy_array(graph, range(n)) * rng.uniform(0.5, 1, (n, n)))
    weights += weights.T
    weights *= rng.uniform(0.8, 0.99) / weights.sum(1).max()
    return T.from_matrix(weights + np.diag(1 - weights.sum(1)))


GRAPHS = {
    "torus(4, 4)": lambda: T.torus(4, 4),
    "ring(2)": lambda: T.ring(2),
    "ring(32)": lambda: T.ring(32),
    "ring(8)": lambda: T.ring(8),
    "lazy ring": lambda: T.ring(8).lazy(0.25),
    "ring(64)": lambda: T.ring(64),
    "ring(256)": lambda: T.ring(256),
    "path(16)": lambda: T.path(16),
    "complete(8)": lambda: T.complete(8),
    "star(16)": lambda: T.star(16),
    "grid(3, 5)": lambda: T.grid(3, 5),
    "torus(16, 16)": lambda: T.torus(16, 16),
    "fastest grid": lambda: T.fastest_mixing(T.grid(4, 4)),
    "hypercube(8)": lambda: T.hypercube(8),
    "erdos_renyi": lambda: T.erdos_renyi(40, 0.2, seed=1),
    "swap": lambda: T.from_matrix([[0.01, 0.99], [0.99, 0.01]]),
    **{f"random {i}": functools.partial(random_graph, i) for i in range(12)},
}


def is_quick(graph):
    """With rounding, a large graph that needs many rounds takes too long."""
    return graph.num_workers * stable_mixing(graph, None, None).rounds < 5000


RUNS = [
    (exact, "fastest grid"),
    (dj.detag, "ring(32)"),
    (dj.detag, "random 3"),
    (one_round, "torus(4, 4)"),
    (one_round, "star(16)"),
    (dj.detag, "swap"),
    # One round would mix these exactly, and the momentum would amplify its rounding.
    (dj.detag, "ring(2)"),
]
if LARGE_RUN:
    RUNS = [(dj.detag, name) for name in GRAPHS if is_quick(GRAPHS[name]())]
    RUNS += [(exact, name) for name in GRAPHS]
    RUNS += [(one_round, name) for name in [*GRAPHS][::3]]
    RUNS += [(one_round_for_workers, name) for name in [*GRAPHS][::6]]


def drawn_losses(rng, n, promises, entries=ENTRIES):
    """Returns curvatures, gradients at the optimum 0, and the noise of each step."""
    shares, spreads = np.array(promises).T[..., None]
    shape = n, len(promises), entries
    curvatures = spreads ** rng.random(shape)
    # SGD with a share of the rate is SGD on this share of the loss.
    curvatures *= shares / curvatures.mean(0)
    half = entries // 2
    curvatures[..., half:] *= 100 ** -rng.random((len(promises), half))
    slopes = curvatures * rng.standard_normal(shape)
    noises = NOISE * rng.standard_normal((n, STEPS, *shape[1:]), np.float32)
    return np.float32(curvatures), np.float32(slopes - slopes.mean(0)), noises


def paths(tx, losses):
    """Returns for each optimizer the models, as `[workers, steps, losses, entries]`."""

    def worker(curvature, slope, noises):
        def step(carry, noise):
            params, state = carry
            grads = jax.tree.map(lambda x: curvature * (x + noise) + slope, params)
            updates, state = tx.update(grads, state, params)
            return (optax.apply_updates(params, updates), state), params

        start = dict.fromkeys(OPTIMIZERS, jnp.ones_like(slope))
        return jax.lax.scan(step, (start, tx.init(start)), noises)[1]

    return jax.device_get(jax.jit(jax.vmap(worker, axis_name="workers"))(*losses))


def distance(path, quarter):
    """Returns the distance from the optimum in a quarter of the run, for each loss."""
    models = np.split(path, 4, axis=1)[quarter].astype(float)
    return np.sqrt(np.mean(models**2, (0, 1, 3)))


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize(("call", "graph"), RUNS)
def test_detag_converges_where_the_all_reduce_does(call, graph):
    if "fastest" in graph:
        pytest.importorskip("cvxpy")
    topology, promises = GRAPHS[graph](), PROMISES[call] * DRAWS
    rng = np.random.default_rng(zlib.crc32(graph.encode()))
    losses = drawn_losses(rng, topology.num_workers, promises)
    # Each optimizer has its own part of the model, so that one program runs them all.
    optimizer = optax.partition(OPTIMIZERS, {name: name for name in OPTIMIZERS})
    expected = paths(dj.all_reduce_sgd(optimizer), losses)
    failures = []
    for name, path in paths(call(optimizer, topology), losses).items():
        assert (distance(expected[name], -1) < 0.05).all()
        with np.errstate(invalid="ignore", over="ignore"):
            arrives = distance(path.mean(0, keepdims=True), -1) < 0.05
            # On a long ring, the workers take more steps than these to agree.
            agree = distance(path, -1) < np.maximum(0.05, distance(path, -2))
        failures += [(name, promises[i]) for i in np.flatnonzero(~(arrives & agree))]
    assert not failures, f"{len(failures)} cases fail: {failures}"


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion", "optimized")
@pytest.mark.parametrize("n", [2, 3, 8, 16] if LARGE_RUN else [8])
@pytest.mark.parametrize(("wire_dtype", "share"), [("int4", 0.5), ("int8", 0.8)])
def test_a_rounded_all_reduce_converges_where_the_exact_one_does(wire_dtype, share, n):
    """Each loss fills a block. The workers' data are equal, or nearly so.

    The errors are relative to the workers' gradients, so with different data, they do
    not vanish at the optimum.
    """
    promises = [Promise(share, 1), Promise(share, 3)] * (7 if LARGE_RUN else 1)
    curvatures, slopes, noises = drawn_losses(np.random.default_rng(n), n, promises, 64)
    optimizer = optax.partition(OPTIMIZERS, {name: name for name in OPTIMIZERS})
    tx = dj.all_reduce_sgd(optimizer, wire_dtype=wire_dtype)
    for name, path in paths(tx, (curvatures, NOISE * slopes, noises)).items():
        assert (distance(path, -1) < 0.05).all(), name
