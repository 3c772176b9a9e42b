"""What `dj.data_parallel` computes, and what it sends."""

import math
import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import P, lax

import decentral_jax as dj
from decentral_jax._data_parallel import _sum
from tests.support.laws import LARGE_RUN
from tests.support.meshes import (
    AXIS,
    KINDS,
    ROWS,
    assert_close,
    crossing,
    exact,
    gradient_of,
    layer,
    mesh_of,
    normal,
    problem,
    relative_error,
    rounded,
)
from tests.support.paths import ROOT
from tests.support.waiting import LONGEST_WAIT

# The bytes of 64 entries, and the largest relative error of a sum.
WIRES = {"bfloat16": (128, 0.005), "int8": (66, 0.07), "int4": (35, 0.25)}


def linear(params, gradients):
    """A model in which each example is its own gradient."""
    products = jax.tree.map(lambda w, g: w * g, params, gradients)
    return sum(x.astype("f4").sum(range(1, x.ndim)) for x in jax.tree.leaves(products))


def summed(fn):
    return jax.jit(jax.grad(lambda *args: fn(*args).sum()))


def drawn_leaf(rng, mesh):
    """Returns a leaf that any axes split, and a gradient of it for each worker."""
    shape = tuple(rng.choice([4, 12, 20], rng.integers(4)).tolist())
    entries = [[] for _ in shape]
    for name in mesh.axis_names[1:] if shape else ():
        if rng.random() < 0.6:
            entries[rng.integers(len(shape))].append(name)
    spec = [tuple(names) or None for names in entries]
    dtype = jnp.bfloat16 if rng.random() < 0.2 else jnp.float32
    gradients = 10 ** rng.uniform(-6, 3) * rng.normal(1, 1, (mesh.shape[AXIS], *shape))
    return (
        jax.device_put(np.ones(shape, dtype), P(*spec)),
        jax.device_put(gradients.astype(dtype), P(AXIS, *spec)),
    )


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(100 if LARGE_RUN else 5))
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_any_leaves_on_any_mesh_get_their_sums_and_keep_their_splits(
    kind, seed, monkeypatch
):
    rng = np.random.default_rng(seed)
    monkeypatch.setattr(_sum, "BUCKET", rng.choice([1000, _sum.BUCKET]))
    mesh = mesh_of(kind, [(2, 2, 2), (8,), (4, 2), (2, 4), (4, 1, 2)][seed % 5])
    wire_dtype = [*WIRES][seed % 3]
    with jax.set_mesh(mesh):
        params, batch = zip(*(drawn_leaf(rng, mesh) for _ in range(6)), strict=True)
        found = summed(rounded(linear, wire_dtype=wire_dtype))(params, batch)
    for x, w, terms in zip(found, params, batch, strict=True):
        terms = np.asarray(terms, float)
        error = np.linalg.norm(np.asarray(x, float) - terms.sum(0))
        assert error <= (WIRES[wire_dtype][1] + 0.004) * np.linalg.norm(
            abs(terms).sum(0)
        )
        assert x.dtype == w.dtype
        assert x.sharding.is_equivalent_to(w.sharding, w.ndim)


@pytest.mark.each_commit
@pytest.mark.parametrize("bits", [4, 8])
def test_the_suite_measures_these_messages(bits, monkeypatch):
    calls = pytest.importorskip("experiments.suite.calls")  # It needs Flax.
    monkeypatch.setattr(calls, "plain", lambda job, rate: optax.identity())
    tx = calls.data_parallel(None, None, bits)
    with jax.set_mesh(mesh_of(shape=(8,))):
        params = [normal(5, 30), normal(700)]
        batch = [normal(8, *x.shape, spec=P(AXIS)) for x in params]
        found = summed(rounded(linear, wire_dtype=f"int{bits}"))(params, batch)
    mean = jax.vmap(lambda x: tx.update(x, tx.init(x))[0], axis_name="workers")
    for x, means in zip(found, jax.jit(mean)(jax.device_get(batch)), strict=True):
        np.testing.assert_array_equal(x, 8 * means[0])


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("spec", "wire_dtype"),
    [(P("data"), "int8"), (P(None, "data"), "int4"), (P(), "bfloat16")],
    ids=str,
)
def test_only_messages_cross_the_workers(mesh, spec, wire_dtype):
    w, x = normal(64, 128, spec=spec), normal(4096, 64, spec=ROWS)
    plain, ours = (
        gradient_of(fn).lower(w, x).compile()
        for fn in (layer, rounded(layer, wire_dtype=wire_dtype))
    )
    size, error = WIRES[wire_dtype]
    # A device sends three quarters of its half, twice.
    assert crossing(ours) == 1.5 * w.size / 2 / 64 * size
    assert ours.cost_analysis()["flops"] < 1.05 * plain.cost_analysis()["flops"]
    assert relative_error(ours(w, x), plain(w, x)) < error


@pytest.mark.each_commit
def test_no_split_leaf_is_gathered(mesh):
    params = [normal(64, 8, spec=P("data")), normal(8, 64, spec=P(None, "data"))]
    batch = [normal(4, *x.shape, spec=P(AXIS, *x.sharding.spec)) for x in params]
    cost = dj.communication_cost(summed(rounded(linear)), params, batch)
    assert [*cost.bytes_by_axis] == [AXIS]


def test_a_weight_stays_split_where_its_use_suggests_another_split():
    def block(params, x):
        return x + jnp.tanh(x @ params[0]) @ params[1]

    def shaped(*shape, spec):
        sharding = jax.NamedSharding(mesh_of(), spec)
        return jax.ShapeDtypeStruct(shape, "f4", sharding=sharding)

    params = [shaped(*x, spec=P(None, "data")) for x in ((256, 1024), (1024, 256))]
    x = shaped(32, 512, 256, spec=P(AXIS))
    step = gradient_of(rounded(block)).lower(params, x).compile()
    assert [x.spec for x in step.output_shardings] == [P(None, "data")] * 2
    cost = dj.communication_cost(step)
    moves = [x for x in cost.collectives if (x.kind, x.axis) == ("all-to-all", "data")]
    # The second gradient may arise with the other split, and move.
    assert sum(x.count for x in moves) <= 1


@pytest.mark.each_commit
def test_small_leaves_travel_together(mesh):
    params = [
        normal(8, size, spec=P("data") if size % 2 else P()) for size in range(1, 9)
    ]
    batch = [normal(4, *x.shape, spec=P(AXIS, *x.sharding.spec)) for x in params]
    cost = dj.communication_cost(summed(rounded(linear)), params, batch)
    assert sum(x.count for x in cost.collectives if AXIS in x.axis) == 2


@pytest.mark.each_commit
def test_any_loss_around_the_model_is_that_of_the_original(mesh):
    def step(fn, w, x):
        def loss(w):
            y, mask = fn(w, x), (x[:, :1] > 0).astype("f4")
            total = (y * mask).sum()
            return total / mask.sum() + total + (w**2).sum(), (y, y.max())

        return jax.value_and_grad(loss, has_aux=True)(w)

    run = jax.jit(step, static_argnums=0)
    assert_close(run(exact(layer), *problem()), run(layer, *problem()))


@pytest.mark.each_commit
def test_results_are_per_example_along_any_axis_or_equal(mesh):
    def results(total, w, x):
        y = layer(w, x)
        return {"rows": y, "columns": y.T, "sums": total(y.sum(0)), "w": w, "2w": 2 * w}

    def with_gradient(fn):
        def loss(*args):
            found = fn(*args)
            return sum(jnp.sin(x).sum() for x in found.values()), found

        return jax.jit(jax.grad(loss, (0, 1), has_aux=True))(*problem())

    found = with_gradient(exact(lambda *x: results(lambda y: lax.psum(y, AXIS), *x)))
    assert_close(found, with_gradient(lambda *x: results(lambda y: y, *x)))


def two_layers(params, x):
    return layer(params["trained"], x) + layer(params["frozen"], x)


def outside_of_the_gradient(params, x):
    apply = rounded(two_layers)
    return gradient_of(lambda w: apply(params | {"trained": w}, x))(params["trained"])


def stopped_inside(params, x):
    def fn(params, x):
        return two_layers(params | {"frozen": lax.stop_gradient(params["frozen"])}, x)

    return gradient_of(rounded(fn))(params, x)


def left_out_by_the_optimizer(params, x):
    rules = {"trained": optax.sgd(0.1), "frozen": optax.set_to_zero()}
    tx = optax.partition(rules, {name: name for name in rules})
    return tx.update(gradient_of(rounded(two_layers))(params, x), tx.init(params))[0]


def tied(params, x):
    apply = rounded(two_layers)
    return gradient_of(lambda w: apply(dict.fromkeys(params, w), x))(params["trained"])


@pytest.mark.parametrize(
    "step",
    [
        left_out_by_the_optimizer,
        *(
            pytest.param(step, marks=pytest.mark.each_commit)
            for step in (outside_of_the_gradient, stopped_inside, tied)
        ),
    ],
)
def test_frozen_weights_do_not_travel_and_tied_ones_once(mesh, step):
    w, x = problem()
    assert crossing(step, {"trained": w, "frozen": w}, x) == 1.5 * w.size / 2 / 64 * 66


@pytest.mark.each_commit
def test_an_evaluation_sends_nothing_and_takes_any_batch(mesh):
    w, x = problem()
    assert crossing(rounded(layer), w, x) == 0
    for batch in x, normal(3, 64):
        assert_close(jax.jit(rounded(layer))(w, batch), jax.jit(layer)(w, batch))


def test_an_evaluation_needs_no_mesh():
    w, x = np.ones((2, 3), "f4"), np.ones((5, 2), "f4")
    assert_close(rounded(layer)(w, x), layer(w, x))


@pytest.mark.medium
def test_accumulation_inside_exchanges_once(mesh):
    def in_parts(w, x):
        parts = x.reshape(-1, 2, 64).swapaxes(0, 1)
        losses = lax.map(jax.checkpoint(lambda x: layer(w, x).sum(1)), parts)
        return losses.swapaxes(0, 1).ravel()

    def at_once(w, x):
        return layer(w, x).sum(1)

    found, expected = (gradient_of(rounded(fn)) for fn in (in_parts, at_once))
    assert crossing(found, *problem()) == crossing(expected, *problem())
    assert relative_error(found(*problem()), expected(*problem())) < 0.01


@pytest.mark.each_commit
def test_weights_may_be_split_over_the_workers_too(mesh):
    w, x = normal(64, 128, spec=ROWS), problem()[1]
    found = gradient_of(rounded(layer))(w, x)
    assert 0 < relative_error(found, gradient_of(layer)(w, x)) < 0.07


@pytest.mark.medium
def test_a_gradient_outside_of_jit_is_rounded_alike(mesh):
    params, batch = normal(64), normal(4, 64, spec=P(AXIS))
    found = jax.grad(lambda w: rounded(linear)(w, batch).sum())(params)
    np.testing.assert_array_equal(found, summed(rounded(linear))(params, batch))


@pytest.mark.medium
def test_a_sweep_has_the_gradients_of_its_runs(mesh):
    x = problem()[1]
    weights = normal(3, 64, 128, spec=P(None, "data"))
    found, expected = (
        jax.jit(jax.vmap(gradient_of(fn), (0, None)))(weights, x)
        for fn in (rounded(layer), layer)
    )
    assert 0 < relative_error(found, expected) < 0.07


@pytest.mark.each_commit
@pytest.mark.parametrize("wire_dtype", WIRES)
def test_what_is_zero_or_not_finite_arrives_in_its_place(wire_dtype):
    terms = np.ones((8, 64), "f4")
    terms[:, 0] = 0
    terms[3, 1:3] = math.nan, math.inf
    with jax.set_mesh(mesh_of(shape=(8,))):
        step = summed(rounded(linear, wire_dtype=wire_dtype))
        found = step(normal(64), jax.device_put(terms, P(AXIS)))
    np.testing.assert_array_equal(found, terms.sum(0))


@pytest.mark.each_commit
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_one_worker_rounds_nothing(kind):
    with jax.set_mesh(mesh_of(kind, (1, 8))):
        found = gradient_of(rounded(layer, wire_dtype="int4"))(*problem())
        assert_close(found, gradient_of(layer)(*problem()))


def run(program, **variables):
    command = [sys.executable, "-c", program]
    options = {"cwd": ROOT, "env": os.environ | variables, "timeout": LONGEST_WAIT}
    return subprocess.check_output(command, text=True, **options)


@pytest.mark.slow
def test_one_device_needs_no_mesh():
    program = """
import decentral_jax as dj, jax
apply = dj.data_parallel(lambda w, x: w * x, wire_dtype="int4")
print(jax.grad(lambda w: apply(w, jax.numpy.arange(4.0)).mean())(2.0))
"""
    assert run(program, XLA_FLAGS="") == "1.5\n"


CACHED = """
import jax
from tests.support.meshes import *

hits = []
jax.monitoring.register_event_listener(lambda name: hits.append("cache_hits" in name))
with jax.set_mesh(mesh_of()):
    args = problem()
    for wire_dtype in "int8", "int4":
        lowered = gradient_of(rounded(layer, wire_dtype=wire_dtype)).lower(*args)
        hits.clear()
        sent = crossing(lowered.compile())
        print(any(hits), sent)
"""


@pytest.mark.slow
@pytest.mark.parametrize("without_names", ["0", "1"])
def test_a_second_start_finds_its_own_program_in_the_cache(tmp_path, without_names):
    variables = {
        "JAX_COMPILATION_CACHE_DIR": str(tmp_path),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "JAX_REMOVE_CUSTOM_PARTITIONING_PTR_FROM_CACHE_KEY": without_names,
    }
    assert run(CACHED, **variables) == "False 6336.0\nFalse 3360.0\n"
    assert run(CACHED, **variables) == "True 6336.0\nTrue 3360.0\n"
