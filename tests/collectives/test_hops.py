"""On CPU, what a worker gathers or sends to all takes one hop, and keeps its bits."""

import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax._collectives import devices
from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax._workers import _tracing
from decentral_jax.transforms._wrappers import _sharded
from tests.support.launched import START, python_command
from tests.support.layouts import LAYOUTS, batched, named, primitives
from tests.support.registry import ALGORITHMS

N = 8
SHAPES = (64, 32), (32,), (32,)
DTYPES = [
    "float32",
    "bfloat16",
    "float16",
    "float8_e4m3fn",
    "int32",
    "int16",
    "uint8",
    "int8",
]


def collectives(function, *args):
    """Returns the names of the collectives in the compiled program."""
    text = function.lower(*args).compile().as_text()
    names = "all-gather|all-reduce|all-to-all|reduce-scatter|collective-permute"
    return sorted(re.findall(rf" ({names})(?:-start)?\(", text))


def gather(tree):
    return WorkerAxis.bind("workers").gather(tree)


def all_to_all(tree):
    return WorkerAxis.bind("workers").all_to_all(tree)


def random_bits(*shape):
    """Returns an array of each dtype. The floats include NaN and subnormal numbers."""
    rng = np.random.default_rng(0)

    def drawn(dtype):
        size = jnp.dtype(dtype).itemsize * int(np.prod(shape))
        x = rng.integers(256, size=size, dtype=np.uint8).view(dtype).reshape(shape)
        if jnp.issubdtype(dtype, jnp.floating):
            # JAX 0.10 turns other NaNs into the usual one, even on one device.
            with np.errstate(invalid="ignore"):
                x[np.isnan(x)] = np.nan
        return x

    return [*map(drawn, map(jnp.dtype, DTYPES)), rng.random(shape) < 0.5]


def assert_same_bits(found, expected):
    pairs = zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True)
    for x, y in pairs:
        assert (x.dtype, x.shape) == (y.dtype, y.shape)
        assert np.asarray(x).tobytes() == np.asarray(y).tobytes()


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "layout",
    [
        "shard_map",
        pytest.param("vmap", marks=pytest.mark.slow),
        pytest.param("pmap", marks=pytest.mark.slow),
        pytest.param("folded_2", marks=pytest.mark.slow),
    ],
)
def test_all_dtypes_arrive_as_they_were_sent(layout):
    rng = np.random.default_rng(0)
    tree = [*random_bits(N, N, 3, 5), np.zeros((N, N, 0), np.uint16)]
    tree += [(rng.normal(size=(N, N, 2)) * 1j).astype(np.complex64)]
    gathered, swapped = LAYOUTS[layout](lambda x: (gather(x), all_to_all(x)))(tree)
    assert_same_bits(gathered, [np.stack([x] * N) for x in tree])
    assert_same_bits(swapped, [x.swapaxes(0, 1) for x in tree])


@pytest.mark.slow
def test_keys_and_weak_types_are_gathered_as_they_are():
    def gathered(x):
        key, weak, _ = gather((jax.random.key(x), 2.0, x))
        return jax.random.key_data(key), weak * jnp.ones([], jnp.bfloat16)

    keys, product = dj.Workers(N).spmd(gathered)(jnp.arange(N))
    expected = jax.random.key_data(jax.vmap(jax.random.key)(jnp.arange(N)))
    np.testing.assert_array_equal(keys[3], expected)
    assert product.dtype == jnp.bfloat16


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "layout"), [(gather, "folded_4"), (all_to_all, "shard_map")]
)
def test_derivatives_pass_through_a_joined_message(function, layout):
    def derivatives(x):
        def mixed(x):
            wide, narrow, _ = function((x, x.astype(jnp.bfloat16), x > 0))
            return wide * narrow.astype(x.dtype)

        return jax.grad(lambda x: (mixed(x) ** 2).sum())(x), jax.jvp(mixed, (x,), (x,))

    x = np.random.default_rng(0).integers(-2, 3, (N, N)).astype("f4")
    found, expected = (LAYOUTS[name](derivatives)(x) for name in (layout, "vmap"))
    assert np.any(expected[0])
    jax.tree.map(np.testing.assert_array_equal, found, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "count"), [(gather, 8), (gather, 2), (all_to_all, 4)]
)
def test_all_dtypes_share_one_hop(function, count):
    workers = dj.Workers(N, jax.devices()[:count])
    found = collectives(workers.spmd(function), random_bits(N, N, 3))
    is_pair = count == 2 and function is gather
    assert found == ["all-gather" if is_pair else "all-to-all"]


@pytest.mark.parametrize("is_between_hosts", [False, True])
def test_large_arrays_keep_the_native_collective(is_between_hosts, monkeypatch):
    monkeypatch.setattr(devices, "_between_cpu_hosts", lambda: is_between_hosts)
    limit = 4 << 20 if is_between_hosts else 64 << 10

    def found(size):
        tree = [jax.ShapeDtypeStruct((N, size), "uint8"), jnp.ones(N), jnp.arange(N)]
        counts = primitives(LAYOUTS["shard_map"](gather), tree)
        return counts["all_gather"], counts["all_to_all"]

    assert found(limit - 1) == (0, 1)
    assert found(limit) == (1, 1)


@pytest.mark.parametrize("kind", ["TPU v5 lite", "NVIDIA H100"])
def test_accelerators_keep_their_collectives(kind, monkeypatch):
    monkeypatch.setattr(devices, "_kind", lambda: kind)

    def exchange(x):
        mean = WorkerAxis.bind("workers").mean_of_few(x)
        return gather((x, x > 0)), all_to_all((x, x > 0)), mean

    counts = primitives(dj.Workers(N).spmd(exchange), jnp.ones((N, N)))
    assert (counts["all_gather"], counts["all_to_all"], counts["psum"]) == (2, 2, 1)


def test_a_gathered_value_may_decide_about_a_collective():
    """The check that workers stay in lockstep sees that it is equal on all of them."""

    def step(x):
        return lax.cond(gather(x).sum() > 0, dj.average, lambda x: x, x)

    np.testing.assert_array_equal(dj.Workers(N).spmd(step)(jnp.arange(8.0)), 3.5)


def test_a_gather_in_one_hop_is_counted_as_a_gather():
    function = LAYOUTS["shard_map"](lambda x: gather((x, x > 0)))
    (found,) = dj.communication_cost(function, jnp.ones((N, 10))).collectives
    assert found == dj.Collective("all-gather", "workers", 1, 7 * (40 + 10))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "weighted", "hops", "count"),
    [
        ({}, False, 4, 8),
        ({"streaming": True}, True, 2, 4),
        ({"different_data": True}, False, 9, 4),
    ],
    ids=str,
)
def test_hops_of_send_less(options, weighted, hops, count):
    workers = dj.Workers(N, jax.devices()[:count])
    tx = dj.send_less(0.1, ratio=30, num_steps=100, **options)
    params = workers.replicate([jnp.ones(shape) for shape in SHAPES])

    def update(params, state):
        weight = {"worker_weight": params[1][0]} if weighted else {}
        return tx.update(params, state, params, **weight)

    found = collectives(workers.spmd(update), params, workers.spmd(tx.init)(params))
    assert found == ["all-to-all"] * hops


def trained(tx, weighted):
    """Returns a function of one worker's targets, which takes a few steps."""

    def train(targets):
        weight = {"worker_weight": jnp.abs(targets[1][0])} if weighted else {}

        def step(carry, _):
            params, state = carry
            grads = optax.tree.sub(params, targets)
            updates, state = tx.update(grads, state, params, **weight)
            return (optax.apply_updates(params, updates), state), None

        params = [jnp.ones(shape) for shape in SHAPES]
        start = batched((params, tx.init(params)), targets[0])
        return lax.scan(step, WorkerAxis.bind("workers").varying(start), length=6)[0]

    return train


def targets_of(count):
    rng = np.random.default_rng(0)
    return [rng.normal(size=(count, *shape)).astype("f4") for shape in SHAPES]


@pytest.mark.slow
def test_send_less_has_the_bits_of_native_collectives(monkeypatch):
    """The state includes the diagnostics."""

    def run():
        tx = dj.send_less(0.1, ratio=30, num_steps=100, streaming=True)
        return LAYOUTS["folded_4"](trained(tx, weighted=True))(targets_of(N))

    found = run()
    assert np.all(dj.diagnostics(found[1])["agreement"] > 0)
    monkeypatch.setattr(devices, "saves_hops", lambda _: False)
    assert_same_bits(found, run())


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "send_less",
        "send_less_streaming",
        "def_a_block",
        "step_ahead_whole",
    ],
)
def test_a_shared_message_changes_no_finding_about_a_step(name, monkeypatch):
    """To an analysis, each array in a message might seem to depend on all others."""
    algorithm = ALGORITHMS[name]
    workers = dj.Workers(named(algorithm.shape), inner={"fsdp": 2})
    split_alike = name == "step_ahead_whole"
    specs = [P("fsdp"), P("fsdp"), P("fsdp") if split_alike else P()]
    # Rows of equal length would share one array, and so one norm.
    arrays = [np.ones((24, length), "f4") for length in (16, 24, 32)]
    params = workers.replicate(arrays, specs=specs)
    findings = []

    def record(module, analysis):
        def recorded(*args):
            findings.append(analysis(*args))
            return findings[-1]

        monkeypatch.setattr(module, analysis.__name__, recorded)

    def findings_about_a_step():
        findings.clear()
        tx = dj.sharded(algorithm.make(0.1), specs)
        workers.spmd(lambda x: tx.update(x, tx.init(x), x)).eval_shape(params)
        return findings.copy()

    record(_sharded, _sharded.takes_part_for_whole)
    record(_tracing, _tracing.check_lockstep)
    found = findings_about_a_step()
    assert len(found) >= 2
    monkeypatch.setattr(devices, "saves_hops", lambda _: False)
    assert found == findings_about_a_step()


@pytest.mark.slow
def test_sharded_workers_have_the_same_bits_in_fewer_hops(monkeypatch):
    workers = dj.Workers(4, inner={"fsdp": 2})
    targets = workers.shard(targets_of(4), specs=P("fsdp"))

    def run():
        tx = dj.send_less(0.1, ratio=30, num_steps=100)
        tx = dj.sharded(tx, P("fsdp"))
        train = workers.spmd(trained(tx, weighted=False))
        return train(targets), collectives(train, targets)

    found, ours = run()
    monkeypatch.setattr(devices, "saves_hops", lambda _: False)
    expected, native = run()
    assert_same_bits(found, expected)
    assert ours.count("all-gather") < native.count("all-gather")
    # The devices of a worker add up their norms.
    assert ours == ["all-reduce", *["all-to-all"] * 4]


@pytest.mark.slow
def test_a_mean_of_few_is_rounded_as_the_all_reduce_between_processes(capfd):
    program = """
import numpy as np
from decentral_jax._collectives.axis import WorkerAxis
dj.initialize()
workers = dj.Workers(3)
def means(x):
    axis = WorkerAxis.bind("workers")
    return axis.mean(x), axis.mean_of_few(x)
step = workers.spmd(means)
for x in np.random.default_rng(0).normal(size=(30, 3, 3)).astype("f4"):
    np.testing.assert_array_equal(*workers.gather(step(workers.shard(x))))
"""
    ended = launch.run(python_command(START + program), processes=3)
    assert ended == 0, capfd.readouterr().err[-3000:]


def test_a_sharded_worker_joins_its_parts_once_and_sends_one_message():
    workers = dj.Workers(4, inner={"fsdp": 2})
    tree = [np.arange(4 * 64, dtype=dtype).reshape(4, 64) for dtype in ("f4", "i2")]
    step, sharded = workers.spmd(gather), workers.shard(tree, specs=P("fsdp"))
    assert_same_bits(step(sharded), [np.stack([x] * 4) for x in tree])
    text = step.lower(sharded).compile().as_text()
    assert text.count(" all-to-all(") == 1
    shapes = re.findall(r"= \w+\[([\d,]*)\]\S* all-gather\(", text)
    assert [math.prod(map(int, shape.split(","))) for shape in shapes] == [64, 64]
