"""Messages of four and eight bits, in the all-reduce, in DeTAG, and in local steps."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax._collectives import integers
from tests.reference import default_detag
from tests.reference import integers as reference
from tests.support.pages import marked

CALLS = {
    "all-reduce": lambda x, n, **options: dj.all_reduce_sgd(x, **options),
    "DeTAG": lambda x, n, **options: dj.detag(x, dj.topology.ring(n), **options),
}


def round_trip(x, bits=4):
    def call(x):
        return integers.decoded(integers.encoded(x, bits), x.dtype)

    return np.asarray(jax.jit(call)(x))


def trained(tx, start, gradient, data, steps):
    """Returns the last models. `gradient` takes a model and the data of a worker."""

    def worker(data):
        def step(carry, _):
            updates, state = tx.update(gradient(carry[0], data), carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        return jax.lax.scan(step, (start, tx.init(start)), length=steps)[0][0]

    return jax.device_get(jax.jit(jax.vmap(worker, axis_name="workers"))(data))


def distance_from_optimum(tx, n, seed, steps=3000, size=100):
    """The workers' quadratics differ in their optima, and in their curvatures."""
    rng = np.random.default_rng(seed)
    curvatures = np.float32(3 ** rng.random((n, size)) / 10 ** rng.random(size))
    optima = rng.standard_normal((n, size), np.float32)
    data = curvatures, optima
    models = trained(tx, jnp.zeros(size), lambda x, a: a[0] * (x - a[1]), data, steps)
    return abs(models - np.average(optima, 0, curvatures)).max()


def drawn_blocks():
    """Normal numbers of all sizes, whose units differ by up to 1e9 within a block."""
    rng = np.random.default_rng(0)
    sizes = 10.0 ** np.arange(-24, 37)[:, None]
    units = 10 ** -(rng.random((61, 64)) * rng.choice([0, 0, 2, 4, 9], (61, 1)))
    x = np.float32(sizes * units * rng.standard_normal((61, 64)))
    x[:, 5] = x[7] = 0
    return x


@pytest.mark.each_commit
@pytest.mark.parametrize("bits", [4, 8])
def test_each_block_is_rounded_to_the_levels_of_the_reference(bits):
    x = drawn_blocks()
    x[:3, 9] = x[3, 9:12] = np.inf, -np.inf, np.nan
    found = round_trip(x, bits)
    expected = reference.rounded(x.ravel().astype(float), [x.size], bits)
    np.testing.assert_array_equal(found.ravel(), expected)
    assert not found[x == 0].any()


def test_the_error_of_eight_bits_is_relative_to_each_entry():
    x = drawn_blocks()
    is_reached = abs(x) >= 1e-6 * abs(x).max(1, keepdims=True)
    assert (abs(round_trip(x, 8) - x) <= abs(x) / 12)[is_reached].all()


@pytest.mark.each_commit
def test_no_error_of_four_bits_exceeds_its_entry():
    x = drawn_blocks()
    assert (abs(round_trip(x, 4) - x) <= abs(x)).all()
    normal = np.random.default_rng(0).standard_normal((100, 64), np.float32)
    assert np.mean((round_trip(normal, 4) - normal) ** 2) < 0.013


@pytest.mark.each_commit
@pytest.mark.parametrize("bits", [4, 8])
def test_what_is_not_finite_arrives_in_its_place_and_stays_there(bits):
    x = np.ones((5, 64), np.float32)
    x[:3, 9] = x[3, 9:12] = np.inf, -np.inf, np.nan
    np.testing.assert_array_equal(round_trip(x, bits), x)


@pytest.mark.each_commit
@pytest.mark.parametrize("bits", [4, 8])
def test_the_largest_numbers_stay_finite(bits):
    x = np.finfo("float32").max * np.float32([[1, -1] * 32])
    np.testing.assert_allclose(round_trip(x, bits), x, rtol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize(
    ("n", "devices", "size"), [(2, 2, 1e30), (3, 3, 1e-30), (6, 2, 1), (13, 1, 1e30)]
)
def test_any_shapes_workers_and_magnitudes_get_the_mean(name, n, devices, size):
    """The steps of constant gradients add up to their mean, also in bfloat16."""
    rng, steps = np.random.default_rng(n), 200
    shapes = [(), (0,), (3, 0), (1,), (65,), (7, 19), (2, 3, 64), (n * 64,)]
    sizes = size / 10 ** rng.uniform(0, 2, len(shapes))
    dtypes = ["float32", "bfloat16"] * (len(shapes) // 2)
    gradients = [
        (unit * rng.standard_normal((n, *shape))).astype(dtype)
        for shape, unit, dtype in zip(shapes, sizes, dtypes, strict=True)
    ]
    tx = CALLS[name](optax.identity(), n, wire_dtype="int4")

    def mean_step(gradients):
        params = optax.tree.zeros_like(gradients)

        def step(state, _):
            return tx.update(gradients, state, params)[::-1]

        return dj.scan(step, tx.init(params), None, length=steps)[1]

    workers = dj.Workers(n, jax.devices()[:devices])
    found = jax.device_get(workers.spmd(mean_step)(gradients))
    for updates, given, unit in zip(found, gradients, sizes, strict=True):
        assert updates.dtype == given.dtype
        late = updates.astype(float)[:, steps // 2 :].mean(1)
        mean = np.broadcast_to(given.astype(float).mean(0), given.shape)
        np.testing.assert_allclose(late.mean(0), mean[0], atol=0.01 * unit)
        np.testing.assert_allclose(late, mean, atol=0.5 * unit)


@pytest.mark.slow
@pytest.mark.usefixtures("optimized", "standard_promotion")
@pytest.mark.parametrize(("n", "seed"), [(2, 0), (8, 1), (13, 2)])
def test_different_data_and_curvatures_lead_to_the_optimum(n, seed):
    distance = functools.partial(distance_from_optimum, n=n, seed=seed)
    assert distance(CALLS["DeTAG"](0.1, n, wire_dtype="int4")) < 1e-4
    decaying = optax.cosine_decay_schedule(0.1, 10_000)
    assert distance(dj.all_reduce_sgd(decaying, wire_dtype="int4"), steps=10_000) < 1e-4
    constant = distance(dj.all_reduce_sgd(0.1, wire_dtype="int4"))
    assert "up to 0.03 from" in marked("int4-distance")
    assert constant < 0.03


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize("call", [dj.local_sgd, dj.slowmo, dj.diloco])
def test_local_steps_send_less_and_end_where_they_would(call):
    exact, rounded = (call(0.02, period=4, wire_dtype=x) for x in (None, "int4"))
    optima = np.random.default_rng(0).standard_normal((8, 512), np.float32) + 3
    ends, sent = [], []
    for tx in exact, rounded:
        ends.append(trained(tx, jnp.zeros(512), jnp.subtract, optima, 800))
        costs = dj.communication_costs(tx, jnp.zeros(512), axis_sizes={"workers": 8})
        sent.append(costs.bytes_per_step)
    np.testing.assert_allclose(*ends, atol=0.05)
    assert sent[1] / sent[0] == pytest.approx(4.375 / 32)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("name", "wire_dtype", "all_reduces"),
    [("all-reduce", "int4", 0.14), ("all-reduce", "int8", 0.27), ("DeTAG", None, 1.3)],
)
def test_the_bytes_sent(name, wire_dtype, all_reduces):
    params = [jax.ShapeDtypeStruct(x, "float32") for x in [(600, 1000), (1000,), (7,)]]
    tx = CALLS[name](0.1, 8, wire_dtype=wire_dtype)
    costs = dj.communication_costs(tx, params, axis_sizes={"workers": 8})
    assert 0.9 * all_reduces < costs.bytes_per_step / (7 * 601_007) < all_reduces


@pytest.mark.each_commit
def test_the_models_of_detag_mix_more_often_where_they_must():
    def period(graph, **options):
        tx = dj.detag(0.1, graph, **options)
        sizes = {"workers": graph.num_workers}
        sent = dj.communication_costs(tx, jnp.zeros(3), 8, axis_sizes=sizes).bytes_sent
        return 8 / np.sum(sent == sent.max())

    assert period(dj.topology.ring(8)) == period(dj.topology.ring(16)) == 4
    assert period(dj.topology.ring(8), rounds=1, wire_dtype="int4") == 1
    # These are the settings of exact messages, which do not bear the period.
    assert period(dj.topology.ring(16), rounds=7, gossip_momentum=0.44) == 1


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("graph", "rounds"), [(dj.topology.ring(8), 1), (dj.topology.complete(8), None)]
)
def test_detag_rounds_nothing_with_one_round_or_on_a_complete_graph(graph, rounds):
    def sent(**options):
        tx = dj.detag(0.1, graph, rounds=rounds, **options)
        costs = dj.communication_costs(tx, jnp.zeros(640), axis_sizes={"workers": 8})
        return costs.bytes_per_step

    assert sent() == sent(wire_dtype="float32") != sent(wire_dtype="int4")


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
def test_the_all_reduce_takes_lookahead():
    tx = dj.all_reduce_sgd(optax.lookahead(optax.sgd(0.1), 3, 0.5), wire_dtype="int8")
    start = optax.LookaheadParams.init_synced(jnp.zeros(3))
    optima = np.float32([[1, 2, 3], [3, 2, 1]])
    found = trained(tx, start, lambda x, optimum: x.fast - optimum, optima, 300)
    np.testing.assert_allclose(found.slow, 2, atol=0.01)


def test_the_all_reduce_refuses_complex_numbers():
    with pytest.raises(TypeError, match="complex64"):
        dj.all_reduce_sgd(0.1, wire_dtype="int4").init(jnp.zeros(3, "complex64"))


@pytest.mark.slow
def test_detag_finds_a_complex_optimum():
    optima = np.random.default_rng(0).standard_normal((4, 2 * 35), np.float32)
    optima = optima.view(np.complex64)
    tx, start = dj.detag(0.2, dj.topology.ring(4)), jnp.zeros(35, "complex64")
    models = trained(tx, start, lambda x, optimum: x - optimum, optima, 300)
    assert abs(models - optima.mean(0)).max() < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_weights_count_and_a_weight_of_zero_hides_nan(name):
    tx = CALLS[name](optax.identity(), 4, wire_dtype="int4")
    gradients = np.random.default_rng(0).standard_normal((4, 70), np.float32)
    weights = np.float32([0, 1, 2, 5])
    expected = np.average(gradients, 0, weights)
    gradients[0] = np.nan

    def mean_step(gradient, weight):
        def step(state, _):
            return tx.update(gradient, state, start, worker_weight=weight)[::-1]

        start = jnp.zeros(70)
        return dj.scan(step, tx.init(start), None, length=200)[1].mean(0)

    found = jax.jit(jax.vmap(mean_step, axis_name="workers"))(gradients, weights)
    np.testing.assert_allclose(np.mean(found, 0), expected, atol=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("devices", [1, 4])
def test_a_missing_worker_neither_gives_nor_takes(devices):
    tx = CALLS["DeTAG"](optax.identity(), 4, wire_dtype="int4")
    gradients = np.random.default_rng(0).standard_normal((4, 70), np.float32)

    def corrections(gradient):
        def step(state, _):
            return tx.update(gradient, state, start, active=is_active)[1], None

        start, is_active = jnp.zeros(70), dj.worker_index() != 2
        return dj.scan(step, tx.init(start), None, length=20)[0].correction

    workers = dj.Workers(4, jax.devices()[:devices])
    found = np.asarray(workers.spmd(corrections)(gradients))
    assert not found[2].any()
    np.testing.assert_allclose(found.sum(0), 0, atol=1e-5)
    present = np.delete(gradients, 2, 0)
    np.testing.assert_allclose(found[0] + gradients[0], present.mean(0), atol=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.cpu_only
def test_a_split_model_trains_and_its_shared_leaf_stays_equal(name):
    workers = dj.Workers(4, inner={"fsdp": 2})
    specs = {"kernel": jax.P(None, "fsdp"), "bias": jax.P()}
    rng = np.random.default_rng(0)
    shapes = {"kernel": (5, 18), "bias": (7,)}
    optima = {k: rng.standard_normal((4, *x), np.float32) for k, x in shapes.items()}
    tx = dj.sharded(CALLS[name](0.05, 4, wire_dtype="int4"), specs)

    @workers.spmd
    def train(params, optimum):
        def step(carry, _):
            gradient = optax.tree.sub(carry[0], optimum)
            updates, state = tx.update(gradient, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        return dj.scan(step, (params, tx.init(params)), None, length=300)[0][0]

    start = {k: np.zeros(x, np.float32) for k, x in shapes.items()}
    found = train(workers.replicate(start, specs=specs), optima)
    for key, optimum in optima.items():
        assert abs(np.asarray(found[key]) - optimum.mean(0)).max() < 0.02
    for shard in found["bias"].addressable_shards:
        np.testing.assert_array_equal(
            shard.data, np.asarray(found["bias"])[shard.index]
        )


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_blocks_of_zeros_pass_the_debugging_flags(name):
    tx = CALLS[name](0.1, 4, wire_dtype="int4")
    gradients = {"used": np.ones((4, 3), "f4"), "unused": np.zeros((4, 3), "f4")}

    def first_step(gradients):
        return tx.update(gradients, tx.init(gradients), gradients)[0]

    with jax.debug_nans(True), jax.disable_jit(), jax.checking_leaks():
        steps = jax.vmap(first_step, axis_name="workers")(gradients)
    np.testing.assert_allclose(steps["used"], -0.1, rtol=0.01)
    assert not steps["unused"].any()


@pytest.mark.medium
@pytest.mark.parametrize("wire_dtype", ["float64", "int8"])
def test_detag_follows_its_reference_through_two_refreshes(wire_dtype, x64):
    ring, steps = dj.topology.ring(8), 260
    rng = np.random.default_rng(0)
    curvatures, optima = 3 ** rng.random((8, 10)), rng.standard_normal((8, 10))

    def gradient(t, i, x):
        return curvatures[i] * (x - optima[i])

    problem = gradient, np.zeros(10), ring.matrix, 0.002, steps
    if wire_dtype == "int8":
        expected = reference.detag(*problem, [10], 8, period=4)
    else:
        expected = default_detag.detag(*problem)
    tx = dj.detag(0.002, ring, wire_dtype=wire_dtype)
    data = curvatures, optima
    found = trained(tx, jnp.zeros(10), lambda x, a: a[0] * (x - a[1]), data, steps)
    np.testing.assert_allclose(found, expected[-1], rtol=0, atol=1e-12)
