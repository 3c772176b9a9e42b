"""The plain twin of each paper takes the steps of the library, and has its model."""

import runpy

import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.layouts import LAYOUTS
from tests.support.paths import ROOT
from tests.support.subjects import as_tree, as_vectors

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("x64", "standard_promotion"),
    pytest.mark.parametrize("layout", ["vmap", "shard_map"]),
]
TARGETS = np.random.default_rng(0).normal(size=(8, 6, 10))


def twin(file, name=None):
    return runpy.run_path(ROOT / f"docs/examples/papers/{file}.py")[name or file]


def trained(tx, layout, steps=14, shape=8, choose=lambda state: 0):
    def run(targets):
        def step(carry, _):
            params, state = carry
            grads = optax.tree.sub(params, as_tree(targets[choose(state)]))
            updates, state = tx.update(grads, state, params)
            return (optax.apply_updates(params, updates), state), None

        params = as_tree(np.zeros(10))
        (params, state), _ = dj.scan(step, (params, tx.init(params)), length=steps)
        axes = tuple(shape) if isinstance(shape, dict) else "workers"
        return params, dj.eval_params(state, params, axis_name=axes)

    return np.stack([*map(as_vectors, LAYOUTS[layout](run, shape)(TARGETS))])


def assert_same(library, plain):
    assert np.abs(plain).max() > 0.1
    np.testing.assert_allclose(library, plain, rtol=0, atol=1e-10)


@pytest.mark.parametrize("optimizer", [optax.sgd(0.1, 0.5), optax.adam(0.1)])
def test_default_detag(layout, optimizer):
    options = {"rounds": 3, "gossip_momentum": 0.2, "wire_dtype": "float64"}
    tx = dj.detag(optimizer, dj.topology.ring(8), **options)
    assert_same(trained(tx, layout), trained(twin("detag")(optimizer, 3, 0.2), layout))


@pytest.mark.parametrize(("when", "eta"), [("every_step", 0.4), ("phase_end", 0)])
def test_published_detag(layout, when, eta):
    options = {"rounds": 3, "gossip_momentum": eta, "when": when}
    tx = dj.detag(0.1, dj.topology.ring(8), as_published=True, **options)
    plain = twin("detag_published", "detag")(0.1, 3, eta)
    assert_same(trained(tx, layout, 15), trained(plain, layout, 5))


def test_def_a(layout):
    sgd = optax.sgd(0.1, 0.5)
    tx = dj.detached_sgd(sgd, dj.compression.random_block(3), variant="DEF-A")
    assert_same(trained(tx, layout), trained(twin("def_a")(sgd, 3), layout))
    library, plain = (
        dj.communication_costs(x, np.zeros(300), axis_sizes={"workers": 8})
        for x in (tx, twin("def_a")(sgd, 3))
    )
    assert plain.bytes_per_step == library.bytes_per_step


def test_d_grab(layout):
    tx = optax.chain(dj.d_grab(6, 8), optax.sgd(0.3))
    plain = optax.chain(twin("d_grab")(6), optax.sgd(0.3))
    next_pair = twin("d_grab", "next_pair")
    assert_same(
        trained(tx, layout, choose=lambda state: dj.next_examples(state, 2)),
        trained(plain, layout, choose=lambda state: next_pair(state[0])),
    )


def test_apam(layout):
    trace = dj.traces.from_speeds([1] * 6 + [2] * 2, 20)
    plain = twin("apam")(0.1, trace.workers, b2=0.5)
    assert_same(trained(dj.apam(0.1, trace, b2=0.5), layout), trained(plain, layout))


@pytest.mark.parametrize("p", [0.7, 1.0])
def test_mll_sgd(layout, p):
    hubs = dj.topology.path(4)
    tx = dj.mll_sgd(0.1, hubs, tau=3, q=2, rates=p)
    plain = twin("mll_sgd")(0.1, hubs.matrix, 3, 2, p)
    shape = {"hub": 4, "worker": 2}
    assert_same(trained(tx, layout, shape=shape), trained(plain, layout, shape=shape))
