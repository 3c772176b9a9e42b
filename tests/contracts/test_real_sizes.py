"""Huge leaves and many workers. Programs of that size are traced or compiled only."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from benchmarks.support.recommended import CALLS, PAPERS, Job
from decentral_jax._collectives import blocks, devices, sequencing
from decentral_jax._jaxpr_analysis.jaxprs import inner_programs, on_abstract_devices
from decentral_jax.compression import _bidirectional, _selection
from tests.support.registry import ALGORITHMS
from tests.support.tiers import slow_except
from tests.support.workers import workers_on

pytestmark = pytest.mark.usefixtures("standard_promotion")

STACKED, PRIME = (40, 8192, 8192), (2**31 + 11,)
INDEXING = "dynamic_slice", "dynamic_update_slice", "gather", "scatter", "scatter-add"


def overflowing(program):
    """Yields the equations that number more entries than their integers can."""
    for eqn in program.eqns:
        name = eqn.primitive.name
        shapes = [getattr(x.aval, "shape", ()) for x in (*eqn.invars, *eqn.outvars)]
        lengths = []
        if name == "iota":
            lengths = [shapes[0][eqn.params["dimension"]]]
        elif name in INDEXING:
            part = eqn.params.get("slice_sizes") or shapes[1][-len(shapes[0]) :]
            lengths = [x for x in shapes[0] if x not in part]
        if max(lengths, default=0) >= 2**31:
            yield eqn
        for inner in inner_programs(eqn):
            yield from overflowing(inner)


def traced(tx, sizes, shape, dtype, leading=()):
    def step(params, grads):
        return tx.update(grads, tx.init(params), params)

    arguments = [
        [jax.ShapeDtypeStruct(lead + x, dtype) for x in (shape, (8,))]
        for lead in ((), leading)
    ]
    return jax.make_jaxpr(on_abstract_devices(step, sizes))(*arguments)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "dtype", ["float32", pytest.param("bfloat16", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("shape", [STACKED, PRIME], ids=str)
@pytest.mark.parametrize("name", PAPERS)
def test_the_papers_take_a_huge_leaf(name, shape, dtype):
    call, job = CALLS[name], Job(has_masters=dtype != "float32")
    sizes = job.hubs if call.has_hubs else {"workers": 8}
    leading = (2,) * (call.microbatches > 1)
    assert not [*overflowing(traced(call.make(job), sizes, shape, dtype, leading))]


JOINING = {
    "quantize": lambda: dj.ef_sgd(0.1, dj.compression.quantize(8, stochastic=False)),
    "int8": lambda: dj.all_reduce_sgd(0.1, wire_dtype="int8"),
    "DeTAG": lambda: dj.detag(0.1, dj.topology.ring(2)),
    "send_less": lambda: dj.send_less(0.1, ratio=30),
}


@pytest.mark.each_commit
@pytest.mark.parametrize("name", slow_except(JOINING, "quantize"))
def test_joined_messages_may_be_longer_than_any_index_of_32_bits(name):
    tx = JOINING[name]()
    step = on_abstract_devices(lambda x: tx.update(x, tx.init(x), x), {"workers": 2})
    params = [jax.ShapeDtypeStruct((2**17, 2**12), "float32")] * 20
    assert not [*overflowing(jax.make_jaxpr(step)(params))]


# Ringleader holds two models per worker on each worker, so it is for small ones.
@pytest.mark.slow
@pytest.mark.parametrize("name", [x for x in ALGORITHMS if x != "ringleader"])
def test_the_others_take_it_or_name_a_remedy(name):
    algorithm = ALGORITHMS[name]
    sizes = algorithm.shape
    sizes = sizes if isinstance(sizes, dict) else {"workers": sizes}
    try:
        found = [*overflowing(traced(algorithm.make(0.1), sizes, STACKED, "float32"))]
    except ValueError as error:
        is_joined = getattr(algorithm.arguments.get("compressor"), "whole_model", False)
        remedy = (
            "drop whole_model=True" if is_joined else "split it into several leaves"
        )
        found = [] if remedy in str(error) else [error]
    assert not found


@pytest.mark.medium
@pytest.mark.parametrize(
    ("shape", "ratio"), [((6, 8), 1), ((47,), 1.5), ((2, 3, 7), 4)], ids=str
)
def test_the_block_of_a_huge_leaf_is_made_of_runs(shape, ratio, monkeypatch):
    monkeypatch.setattr(_selection, "HUGE", 40)
    monkeypatch.setattr(_selection, "RUN", 4)
    codec = dj.compression.random_block(ratio)
    x = np.arange(1, 1 + math.prod(shape), dtype="float32").reshape(shape)
    runs, starts = math.ceil(x.size / 4), set()

    @jax.jit
    @jax.vmap
    def results(key):
        payload = codec.compress(key, x)
        negated = codec.replace(key, jnp.asarray(x), -payload)
        return payload, codec.mask(key, x), codec.decompress(key, payload, x), negated

    found = jax.device_get(results(jax.random.split(jax.random.key(0), 100)))
    for payload, mask, decompressed, negated in zip(*found, strict=True):
        starts.add(start := int(payload[0]) - 1)
        places = (start + np.arange(4 * math.ceil(runs / ratio))) % (4 * runs)
        np.testing.assert_array_equal(payload, np.where(places < x.size, places + 1, 0))
        np.testing.assert_array_equal(mask, np.isin(x, payload))
        np.testing.assert_array_equal(decompressed, np.where(mask, x, 0))
        np.testing.assert_array_equal(negated, np.where(mask, -x, x))
    assert starts == set(range(0, x.size, 4))


@pytest.mark.medium
@pytest.mark.parametrize("kappa", [1, 0.75, 1e-20])
@pytest.mark.parametrize("n", [1, 2, 3, 8, 300, 301])
def test_a_ring_has_the_properties_of_its_matrix(n, kappa):
    ring = dj.topology.ring(n).lazy(kappa)
    neighbors = sum(np.roll(np.eye(n), k, 0) for k in {0, 1 % n, -1 % n})
    plain = dj.topology.Topology(neighbors / min(n, 3)).lazy(kappa)
    for name in dir(type(ring)):
        if name.startswith(("is_", "num_", "max_", "averages", "spectral")):
            assert getattr(ring, name) == pytest.approx(getattr(plain, name), abs=1e-13)
    close = functools.partial(np.testing.assert_allclose, atol=1e-13)
    close(np.sort(ring.eigenvalues), np.sort(plain.eigenvalues))
    close(ring.matrix, plain.matrix)
    assert not ring.matrix.flags.writeable
    assert not hasattr(ring, "weights")


@pytest.mark.each_commit
@pytest.mark.parametrize("name", ["gossip", "D2", "MLL-SGD"])
def test_a_call_on_a_ring_needs_no_matrix(name):
    """That of a million workers would take 8 TB."""
    assert CALLS[name].make(Job(workers=10**6))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"rounds": 4}, {"local_steps": 2}], ids=str)
def test_detag_on_a_ring_needs_no_matrix(options):
    """Without options, it would try each of 200,000 rounds for each worker."""
    assert dj.detag(0.1, dj.topology.ring(200_000), **options)


def test_d2_needs_no_eigenvalues_of_a_lazy_graph(monkeypatch):
    monkeypatch.delattr(np.linalg, "eigvalsh")
    assert dj.d2(0.1, dj.topology.torus(4, 4).lazy(0.5))


@pytest.mark.slow
@pytest.mark.parametrize("size", [20, 2400])
def test_d_grab_grows_with_the_workers(size):
    def costs(n):
        workers, tx = dj.Workers(n), optax.chain(dj.d_grab(100, n), optax.sgd(0.1))
        params, grads = (jax.ShapeDtypeStruct((*x, size), "float32") for x in ([], [2]))
        arguments = jax.tree.map(
            lambda x: x.update(shape=(n, *x.shape), sharding=workers.sharding),
            (grads, jax.eval_shape(tx.init, params), params),
        )
        compiled = workers.spmd(tx.update).lower(*arguments).compile()
        memory = compiled.memory_analysis()
        return memory.argument_size_in_bytes + memory.temp_size_in_bytes

    assert costs(4000) < 12 * costs(400)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "num_devices"), [("d_grab", 2), ("kernel_halving", 1)]
)
def test_orders_of_more_workers_than_parameters(name, num_devices):
    """Zeros for further parameters change neither the order nor the running sum."""
    n, size = 24, 5
    workers = workers_on(num_devices, n)
    grads = np.random.default_rng(0).normal(size=(3, n, 4, size)).astype("float32")

    def run(grads):
        tx = (
            dj.d_grab(12, n) if name == "d_grab" else dj.kernel_halving(12, n, epochs=2)
        )
        state = workers.replicate(tx.init(jnp.zeros(grads.shape[-1])))
        step = workers.spmd(lambda state, x: tx.update(x, state)[1])
        for x in [*grads, *grads[:2]]:
            state = step(state, x)
        return state

    padded = np.pad(grads, [(0, 0)] * 3 + [(0, n - size)])
    close = functools.partial(np.testing.assert_allclose, atol=1e-5)
    jax.tree.map(close, run(grads), run(padded))


@pytest.mark.slow
def test_one_buffer_for_all_leaves_changes_no_result(monkeypatch):
    workers, rng = dj.Workers(2), np.random.default_rng(0)
    # Two leaves consist of whole blocks, and one does not.
    shapes = [(64, 256), (9001,), (3,), (32, 1024), (5,)]
    leaves = [rng.normal(size=(2, *x)).astype("float32") for x in shapes]
    codec = dj.compression.block_quantize(2, keep_zeros=True)
    tx = dj.error_feedback(dj.compression.bidirectional(codec, balance=True))

    def run():
        step = workers.spmd(lambda x: tx.update(x, tx.init(x), x))
        cost = dj.communication_cost(step, leaves)
        return step(leaves), cost.bytes_sent, step.lower(leaves).as_text().count("\n")

    monkeypatch.setattr(_bidirectional, "ROW_BY_ROW_FROM", 0)
    found, joined_bytes, joined_lines = run()
    monkeypatch.undo()
    monkeypatch.setattr(_bidirectional, "on_tpu", lambda: True)  # It keeps them apart.
    expected, nbytes, lines = run()
    jax.tree.map(
        functools.partial(np.testing.assert_allclose, atol=2e-6), found, expected
    )
    assert joined_bytes == nbytes
    assert joined_lines < lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "specialize"), [("DeTAG", False), ("DEF-A", False), ("MLL-SGD", True)]
)
def test_the_program_for_gpus_has_the_results_of_that_for_cpus(
    name, specialize, monkeypatch
):
    call, job = CALLS[name], Job(workers=4)
    workers, rng = dj.Workers(call.shape(job)), np.random.default_rng(0)
    numbers = rng.normal(size=(6, *workers.shape, 1)).astype("float32")
    start = rng.normal(size=64).astype("float32")

    def run():
        tx = call.make(job)
        step = workers.spmd(call.step(tx), specialize=specialize)
        state = workers.replicate((start, tx.init(start)))
        for batch in numbers:
            state = step(*state, batch)
        return state

    expected = run()
    monkeypatch.setattr(devices, "on_gpu", lambda: True)
    jax.clear_caches()
    close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-7)
    jax.tree.map(close, run(), expected)


@pytest.mark.slow
def test_leaves_that_are_mixed_in_turn_get_the_same_results(monkeypatch):
    call, workers, rng = CALLS["DeTAG"], dj.Workers(4), np.random.default_rng(0)
    start = [rng.normal(size=size).astype("float32") for size in (64, 3, 256, 128, 2)]
    numbers = rng.normal(size=(4, 4, 1)).astype("float32")

    def run():
        tx = call.make(Job(workers=4))
        step, state = workers.spmd(call.step(tx)), (start, tx.init(start))
        state = workers.replicate(state)
        cost = dj.communication_costs(tx, start, axis_sizes=workers.sizes)
        for batch in numbers:
            state = step(*state, batch)
        return state, max(x.count for x in cost)

    expected, messages = run()
    monkeypatch.setattr(sequencing, "BUCKET_BYTES", 64)
    monkeypatch.setattr(sequencing, "ALONE_FROM", 256)
    monkeypatch.setitem(blocks.in_blocks.__kwdefaults__, "alone_from", 256)
    found, messages_in_turn = run()
    close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-7)
    jax.tree.map(close, found, expected)
    assert messages_in_turn > 2 * messages
