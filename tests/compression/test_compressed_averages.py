"""Averages of compressed arrays: bytes sent, and bitwise equality between workers."""

import math
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax._collectives import devices
from decentral_jax._collectives.axis import WorkerAxis
from tests.support.compressors import (
    PAYLOADS,
    SHAPES,
    assert_rows_bitwise_equal,
    normal,
)
from tests.support.layouts import LAYOUTS

N = 8
C = dj.compression
KEY = jax.random.key(0)
HALF = C.cast("bfloat16")
RING = dj.topology.ring(N)
PARAMS = {k: jax.ShapeDtypeStruct(s, jnp.float32) for k, s in SHAPES.items()}


def cost(tx, count: Any = None):
    state = jax.eval_shape(tx.init, PARAMS)
    if count is not None:
        state = state._replace(count=np.int32(count))
    sizes = {"workers": N}
    return dj.communication_cost(tx.update, PARAMS, state, PARAMS, axis_sizes=sizes)


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [c for c in PAYLOADS if c != HALF], ids=str)
def test_error_feedback_sends_the_payloads_and_nothing_else(compressor):
    reduced, gathered = PAYLOADS[compressor]
    for detach in (0.0, 0.3, 1.0):
        result = cost(dj.error_feedback(compressor, detach=detach))
        assert result.is_exact
        sent = {entry.kind: entry.bytes_sent for entry in result.collectives}
        expected = {"all-reduce": 2 * 7 / 8 * reduced, "all-gather": 7 * gathered}
        assert sent == {kind: size for kind, size in expected.items() if size}


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [C.sign(), C.bidirectional(C.sign())], ids=str)
def test_more_leaves_take_no_more_messages(compressor):
    """Their signs are small, and between distant workers each message takes long."""
    tx = dj.error_feedback(compressor)

    def messages(n):
        x = [jax.ShapeDtypeStruct((1024, 1024), jnp.float32)] * n
        state = jax.eval_shape(tx.init, x)
        return dj.communication_cost(tx.update, x, state, x, axis_sizes={"workers": N})

    assert messages(20).count == messages(2).count


def test_large_payloads_are_gathered_alone_on_tpu(monkeypatch):
    """The signs of two matrices, then one message with those of a vector, and scales.

    XLA on TPU would copy them out of a joined array.
    """
    monkeypatch.setattr(devices, "_kind", lambda: "TPU v5 lite")
    x = [jax.ShapeDtypeStruct(s, jnp.float32) for s in [(1024, 1024)] * 2 + [(8,)] * 2]
    tx = dj.error_feedback(C.sign())
    state = jax.eval_shape(tx.init, x)
    sizes = {"workers": N}
    result = dj.communication_cost(tx.update, x, state, x, axis_sizes=sizes)
    assert result.count == 4


@pytest.mark.slow
@pytest.mark.parametrize("codec", [C.top_one(4), C.top_k(4), C.quantize(2)], ids=str)
def test_averages_on_tpu(codec, monkeypatch):
    """Sums there have other shapes, with the same result."""
    shapes = [(8, 2, 128), (16, 128), (2, 3, 5), (7,), (), (0, 3)]
    leaves = [normal((N, *shape)) for shape in shapes]

    def average():
        def step(leaves):
            return codec.average(KEY, leaves, (), WorkerAxis.bind("workers"))[:2]

        return jax.device_get(jax.jit(jax.vmap(step, axis_name="workers"))(leaves))

    expected = average()
    monkeypatch.setattr(devices, "_kind", lambda: "TPU v5 lite")
    for x, y in zip(jax.tree.leaves(average()), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-6)


def test_half_precision_takes_the_bytes_of_an_all_reduce():
    """The 175 entries are joined, padded to 176, and summed in float32."""
    result = cost(dj.error_feedback(HALF))
    sent = {entry.kind: entry.bytes_sent for entry in result.collectives}
    assert sent == {"all-to-all": 7 / 8 * 2 * 176, "all-gather": 7 / 8 * 2 * 176}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "dtype", "layout"),
    [
        (HALF, jnp.float32, "shard_map"),
        (C.cast("float8_e4m3fn"), jnp.float32, "vmap"),
        (C.cast("float16"), jnp.bfloat16, "folded_2"),
        (C.cast("float32"), jnp.bfloat16, "vmap"),
        (C.identity(), jnp.float16, "folded_2"),
        (C.random_block(2), jnp.bfloat16, "shard_map"),
        (C.low_rank(2), jnp.bfloat16, "vmap"),
        (C.arc_top_k(4), jnp.bfloat16, "folded_2"),
        (C.sign(), jnp.bfloat16, "shard_map"),
        (C.bidirectional(C.sign()), jnp.bfloat16, "vmap"),
    ],
    ids=str,
)
def test_the_rounding_of_the_mean_is_fed_back(codec, dtype, layout):
    """What the workers count as sent has exactly the mean that all receive."""
    leaves = [normal((N, *shape)).astype(dtype) for shape in SHAPES.values()]

    def average(leaves):
        memory = codec.init(leaves)
        return codec.average(KEY, leaves, memory, WorkerAxis.bind("workers"))[:2]

    own, mean = jax.device_get(LAYOUTS[layout](average)(leaves))
    for x, y in zip(own, mean, strict=True):
        assert y.dtype == dtype
        np.testing.assert_allclose(
            x.astype(float).mean(0), y[0].astype(float), rtol=1e-5, atol=1e-6
        )


@pytest.mark.slow
def test_bidirectional():
    """The mean is equal everywhere, and is the mean of what the workers count as sent.

    The 175 entries are joined, and divided into parts of 22 entries, the last of 21.
    """
    compressor = C.bidirectional(C.quantize(4), C.sign())
    leaves = [normal((N, *shape)) for shape in SHAPES.values()]

    def average(leaves):
        return compressor.average(KEY, leaves, (), WorkerAxis.bind("workers"))[:2]

    own, mean = jax.device_get(LAYOUTS["folded_2"](average)(leaves))
    assert_rows_bitwise_equal(mean)
    for x, y in zip(own, mean, strict=True):
        np.testing.assert_allclose(x.mean(0), y[0], atol=1e-6)
    # The mean of each part has arrived as signs and one scale.
    whole = np.concatenate([x[0].reshape(-1) for x in mean])
    assert [len(set(abs(whole[i : i + 22]))) for i in range(0, 175, 22)] == [1] * N


@pytest.mark.slow
@pytest.mark.parametrize("back", [C.random_block(2), C.random_k(2)], ids=str)
def test_random_positions_on_the_way_back(back):
    """All workers have the same values, so every entry is right or not sent."""
    x = jnp.arange(1.0, 65)

    def average(x):
        compressor = C.bidirectional(C.top_k(1), back)
        return compressor.average(KEY, [x], (), WorkerAxis.bind("workers"))[1][0]

    mean = LAYOUTS["vmap"](average)(jnp.broadcast_to(x, (N, 64)))
    assert_rows_bitwise_equal([mean])
    assert (mean[0] == jnp.where(mean[0] != 0, x, 0)).all()
    assert (mean[0] != 0).sum() == 32


@pytest.mark.slow
def test_codecs_know_only_keys_of_their_own():
    """A receiver lacks the sender's key, so `decompress` gets none unless linear."""

    class Random(C.random_k(2).__class__):
        linear = False

    compressor = Random(2)
    average = jax.vmap(
        lambda x: compressor.average(KEY, [x], (), WorkerAxis.bind("workers")),
        axis_name="workers",
    )
    with pytest.raises(TypeError, match="None"):
        jax.eval_shape(average, jnp.ones((N, 8)))


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [C.low_rank(2), C.low_rank(4)], ids=str)
def test_a_step_without_gradients_changes_nothing_later(compressor):
    """Only these have a memory. The first rows are always 0, as dark pixels are."""
    x = np.array(normal((N, 20, 30)))
    x[:, :10] = 0

    def errors(x):
        axis, memory, found = WorkerAxis.bind("workers"), compressor.init([x]), []
        for factor in (1, 0, 1, 1):
            own, _, memory = compressor.average(KEY, [factor * x], memory, axis)
            found.append(jnp.linalg.norm(x - own[0]) / jnp.linalg.norm(x))
        return jnp.stack(found)

    before, _, *after = LAYOUTS["vmap"](errors)(x).mean(0)
    assert max(after) <= before + 1e-6


@pytest.mark.slow
def test_bidirectional_sends_as_many_bytes_with_more_workers():
    tx = dj.error_feedback(C.bidirectional(C.sign()))
    x = jax.ShapeDtypeStruct((1000, 1000), jnp.float32)
    state = jax.eval_shape(tx.init, x)
    for n in (8, 100):
        cost = dj.communication_cost(tx.update, x, state, x, axis_sizes={"workers": n})
        # A bit per entry to the worker that averages it, and a bit with the mean.
        assert cost.bytes_sent == 2 * (n - 1) * (10**6 / n / 8 + 4)


COLLECTIVE = re.compile(
    r"= (.+?) (all-reduce|all-gather|all-to-all|collective-permute|reduce-scatter|"
    r"collective-broadcast)(?:-start)?\("
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compressor", "elements"),
    [
        (C.random_block(64), {("all-reduce", "f32"): 2 + 1 + 1}),
        # On CPU, each worker gets a copy of the signs and of three scales, as bytes.
        (C.sign(), {("all-to-all", "u8"): N * (14 + 8 + 1 + 3 * 4)}),
    ],
    ids=str,
)
def test_compiled_program_sends_only_the_payloads(compressor, elements):
    tx, workers = dj.error_feedback(compressor, detach=0.3), dj.Workers(N)
    params = {k: np.zeros(shape, np.float32) for k, shape in SHAPES.items()}
    params, state = workers.replicate((params, tx.init(params)))
    text = workers.spmd(tx.update).lower(params, state, params).compile().as_text()
    found: dict[tuple[str, str], int] = {}
    for result, kind in COLLECTIVE.findall(text):
        for dtype, dims in re.findall(r"(\w+)\[([\d,]*)\]", result):
            size = math.prod(int(dim) for dim in dims.split(",") if dim)
            found[kind, dtype] = found.get((kind, dtype), 0) + size
    assert found == elements


@pytest.mark.slow
@pytest.mark.parametrize(
    "compressor", [c for c in PAYLOADS if isinstance(c, C.Codec)], ids=str
)
def test_compressed_gossip_sends_a_payload_to_each_neighbor(compressor):
    result = cost(dj.compressed_gossip(RING, compressor, consensus_rate=0.5))
    sends = ["ppermute"] if any(PAYLOADS[compressor]) else []
    assert [entry.kind for entry in result.collectives] == sends
    assert result.bytes_sent == 2 * sum(PAYLOADS[compressor])


@pytest.mark.slow
@pytest.mark.parametrize("compressor", [C.random_block(64), C.sign()], ids=str)
def test_sends_once_per_period(compressor):
    for detach in (0.0, 0.3):
        once = cost(dj.error_feedback(compressor, detach=detach)).collectives
        tx = dj.error_feedback(compressor, detach=detach, period=3)
        for count in range(7):
            result = cost(tx, count)
            assert result.collectives == (once if count % 3 == 2 else ())
            assert result.is_exact
        assert not cost(tx).is_exact  # the step count is unknown


@pytest.mark.slow
@pytest.mark.parametrize("compressor", PAYLOADS, ids=str)
def test_averages_are_equal_on_all_workers(compressor):
    """The mean of the decompressed values is bitwise equal on all workers."""
    leaves = [normal((N, *SHAPES["tensor"])), normal((N, *SHAPES["vector"]), 1)]

    def worker(*leaves):
        axis, memory = WorkerAxis.bind("workers"), compressor.init(list(leaves))
        return compressor.average(KEY, list(leaves), memory, axis)[:2]

    own, mean = jax.device_get(LAYOUTS["shard_map"](worker)(*leaves))
    assert_rows_bitwise_equal(mean)
    # `cast` averages in the dtype of its payload.
    atol = 1e-2 if isinstance(compressor, C.Cast) else 1e-5
    for one, replicated in zip(own, mean, strict=True):
        np.testing.assert_allclose(one.mean(0), replicated[0], rtol=1e-5, atol=atol)


@pytest.mark.slow
@pytest.mark.parametrize("compressor", PAYLOADS, ids=str)
def test_averages_keep_shapes_and_dtypes(compressor):
    leaves = [
        jax.ShapeDtypeStruct((N, *shape), "bfloat16") for shape in SHAPES.values()
    ]

    def mean(leaves):
        axis, memory = WorkerAxis.bind("workers"), compressor.init(leaves)
        return compressor.average(KEY, leaves, memory, axis)[1]

    means = jax.eval_shape(jax.vmap(mean, axis_name="workers"), leaves)
    assert [(x.shape, x.dtype) for x in means] == [(x.shape, x.dtype) for x in leaves]


@pytest.mark.slow
def test_rounding_errors_of_workers_cancel():
    """Each worker rounds at random with a key of its own."""
    x = np.linspace(0.1, 1, 64, dtype=np.float32)

    def average(x):
        axis = WorkerAxis.bind("workers")
        (own,), (mean,), _ = dj.compression.quantize(2).average(KEY, [x], (), axis)
        return own, mean

    own, mean = jax.device_get(LAYOUTS["vmap"](average, 64)(np.tile(x, (64, 1))))
    assert np.abs(mean[0] - x).mean() < np.abs(own - x).mean() / 4
