"""Models of many small leaves: few messages, few operations, and the same steps."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from benchmarks.speed import growth
from benchmarks.support.recommended import Job
from decentral_jax._collectives import packing, sequencing
from tests.support.layouts import named, nested_vmap
from tests.support.registry import ALGORITHMS, CENTRAL
from tests.support.workers import workers_on

C = dj.compression
# Equations of an update per leaf, where there are more than 20.
MOST = {
    "diloco": 25,  # Outer optimizers get whole trees unless known to be elementwise.
    "send_less": 65,  # `for_workers` takes each leaf alone, as optax's optimizers do.
    "send_less_streaming": 45,  # To flatten, it cuts each leaf into tiles.
}


def model(leaves):
    """Leaves of two shapes in turn, with different values."""
    rng = np.random.default_rng(0)
    shapes = [(2, 3), (4,)] * (leaves // 2)
    return [jnp.asarray(rng.normal(size=shape), jnp.float32) for shape in shapes]


def for_many_leaves(algorithm):
    """With streaming, the registry's run ends before so many leaves are exchanged."""
    arguments = algorithm.arguments
    if arguments.get("streaming"):
        arguments = arguments | {"num_steps": 1000}
    return algorithm.build(algorithm.optimizer(0.1), **arguments)


def step(tx, carry, scale):
    """One worker's step on a quadratic loss with its own curvature."""
    params, state = carry
    grads = jax.tree.map(lambda x: scale * x, params)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state


def trained(tx, params, workers, steps=5):
    """Parameters and state after some steps of workers with different losses."""
    count = int(np.prod(workers.shape))
    scales = workers.shard(jnp.linspace(0.5, 1, count).reshape(workers.shape))
    run = workers.spmd(lambda *args: step(tx, *args))
    carry = workers.replicate((params, tx.init(params)))
    for _ in range(steps):
        carry = run(carry, scales)
    return carry


def assert_alike(together, alone):
    """Checks two results of `trained`."""
    assert jax.tree.structure(together) == jax.tree.structure(alone)
    for x, y in zip(*map(jax.tree.leaves, (together, alone)), strict=True):
        assert x.dtype == y.dtype
        np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-6)


def size(jaxpr):
    """Number of equations, including those of inner programs."""
    inner = jax.tree.leaves([list(e.params.values()) for e in jaxpr.eqns])
    jaxprs = [getattr(x, "jaxpr", x) for x in inner]
    return len(jaxpr.eqns) + sum(size(x) for x in jaxprs if hasattr(x, "eqns"))


def equations_per_leaf(tx, shape, more=16):
    """Equations that one more leaf adds to an update, which handles 16 together."""
    sizes, update = tuple(named(shape).values()), nested_vmap(tx.update, shape)

    def count(leaves):
        params = [jnp.ones((2, 3))] * leaves
        given = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((*sizes, *x.shape), x.dtype),
            (params, jax.eval_shape(tx.init, params), params),
        )
        return size(jax.make_jaxpr(update)(*given).jaxpr)

    return (count(32 + more) - count(32)) / more


@pytest.mark.slow
@pytest.mark.parametrize("name", [*CENTRAL, "diloco", "send_less_streaming"])
def test_a_leaf_adds_few_equations(name):
    """Each equation takes a millisecond to trace and compile."""
    algorithm = ALGORITHMS[name]
    most = MOST.get(name, 20)
    assert equations_per_leaf(for_many_leaves(algorithm), algorithm.shape) < most


def test_a_leaf_adds_few_equations_to_a_compressed_exchange():
    signs = dj.error_feedback(C.bidirectional(C.sign()))
    tx = dj.diloco(0.1, period=4, exchange=signs)
    # With 48 leaves, the message would need padding, whose equations are no leaf's.
    assert equations_per_leaf(tx, {"workers": 8}, more=32) < 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "devices"), [("detag_default", 8), ("def_a_block", 1)]
)
def test_leaves_alike_take_the_same_steps_as_one_by_one(name, devices, monkeypatch):
    algorithm = ALGORITHMS[name]
    workers = dj.Workers(algorithm.shape, devices=jax.devices()[:devices])
    tx, params = for_many_leaves(algorithm), model(40)
    together = trained(tx, params, workers)
    monkeypatch.setattr(packing, "MANY", 10**9)
    assert_alike(together, trained(tx, params, workers))


@pytest.mark.slow
def test_stacks_take_the_same_steps_as_whole_trees():
    """DiLoCo knows that its default outer optimizer treats all leaves alike."""
    workers = dj.Workers(4, devices=jax.devices()[:1])
    # Three stacks. The second and third fragment have no row of the scalars.
    params = [*model(2 * packing.MANY), *map(jnp.float32, range(packing.MANY))]
    outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
    options = {"period": 6, "fragments": 3, "delay": 1}
    on_stacks = dj.diloco(0.1, **options)
    on_trees = dj.diloco(0.1, outer=outer, **options)
    assert_alike(*(trained(tx, params, workers, 12) for tx in (on_stacks, on_trees)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compressor", "exchanges"),
    [
        (C.random_block(64), 1),
        (C.top_k(10), 1),
        (C.quantize(4), 1),
        (C.bidirectional(C.block_quantize(2, block=32, keep_zeros=True)), 2),
        (C.bidirectional(C.chunked_top_k(4, chunk=32, bits=2)), 2),
    ],
    ids=str,
)
def test_messages_of_one_dtype_travel_together(compressor, exchanges):
    layer = {"kernel": (512, 512), "bias": (512,)}
    params = {
        name: [jax.ShapeDtypeStruct(shape, jnp.float32)] * 12
        for name, shape in layer.items()
    }
    tx = dj.error_feedback(compressor)
    costs = dj.communication_costs(tx, params, axis_sizes={"workers": 8})
    # At most positions, values, and ranges have dtypes of their own.
    assert costs[0].count <= 3 * exchanges


@pytest.mark.slow
@pytest.mark.parametrize("leaves", [4, 40])
def test_joined_leaves_come_back_in_order(leaves):
    arrays, split = packing.joined(model(leaves), 1 << 20)
    assert len(arrays) == 1
    jax.tree.map(np.testing.assert_array_equal, split(arrays), model(leaves))


def test_many_small_arrays_are_concatenated_in_blocks():
    """XLA on CPU takes seconds to compile one concatenation of a thousand arrays."""
    leaves = [jnp.full((2, 3), float(i)) for i in range(300)]

    def joined(leaves):
        return packing.joined(leaves, 1 << 20)[0][0]

    found = [
        len(equation.invars)
        for equation in jax.make_jaxpr(joined)(leaves).eqns
        if equation.primitive.name == "concatenate"
    ]
    assert found
    assert max(found) <= packing.BLOCK
    np.testing.assert_array_equal(joined(leaves), np.repeat(np.arange(300.0), 6))


def temporary_copies(tx, workers, shapes):
    """The temporary memory of a step, in copies of the models on a device."""

    def of_all(x):
        shape = (*workers.shape, *x.shape)
        return x.update(shape=shape, sharding=workers.sharding)

    params = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]
    scale = jax.ShapeDtypeStruct((), jnp.float32)
    given = jax.tree.map(of_all, ((params, jax.eval_shape(tx.init, params)), scale))
    compiled = workers.spmd(lambda *args: step(tx, *args), 0).lower(*given).compile()
    nbytes = sum(4 * np.prod(x.sharding.shard_shape(x.shape)) for x in given[0][0])
    return compiled.memory_analysis().temp_size_in_bytes / nbytes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "leaves", "devices"), [("DeTAG", 2, 8), ("DEF-A", 2, 1), ("master", 20, 1)]
)
@pytest.mark.usefixtures("standard_promotion")
def test_small_leaves_of_many_workers_are_not_copied(
    name, leaves, devices, monkeypatch
):
    """Together, those of a device are large, and cost as much as large leaves."""
    # Large leaves would also take turns, which small messages are not worth.
    monkeypatch.setattr(sequencing, "MOST_GROUPS", 1)
    call, job = growth.MEASURED[name], Job(100 * devices)
    workers = workers_on(devices, call.shape(job))
    tx = call.make(job)
    small, large = (
        temporary_copies(tx, workers, [(size,)] * leaves) for size in (3000, 1 << 18)
    )
    assert small < large + 0.5


@pytest.mark.slow
@pytest.mark.parametrize("leaves", [2, 20])
def test_small_leaves_of_many_workers_share_their_messages(leaves):
    ring, workers = dj.topology.ring(800), dj.Workers(800)
    rng = np.random.default_rng(0)
    sizes = [3000] * leaves + [3, 5]
    tree = [rng.random((800, size), np.float32) for size in sizes]
    mix = workers.spmd(lambda x: dj.mix(x, ring))
    assert mix.lower(tree).as_text().count("collective_permute") == 2
    for mixed, x in zip(mix(tree), tree, strict=True):
        expected = (np.roll(x, 1, 0) + x + np.roll(x, -1, 0)) / 3
        np.testing.assert_allclose(mixed, expected, rtol=1e-6)


@pytest.mark.parametrize("name", [0, ("a", "b")], ids=str)
def test_a_sweep_around_the_workers_may_have_any_name(name):
    mix = jax.vmap(lambda x: dj.mix(x, dj.topology.ring(4)), axis_name="workers")
    x = jnp.arange(8.0).reshape(2, 4)
    np.testing.assert_allclose(jax.vmap(mix, axis_name=name)(x), jax.vmap(mix)(x))


def test_a_sweep_may_be_empty_or_have_a_symbolic_size():
    mix = jax.vmap(lambda x: dj.mix(x, dj.topology.ring(4)), axis_name="workers")
    sweep = jax.jit(jax.vmap(mix, axis_name="runs"))
    assert sweep(jnp.ones((0, 4))).shape == (0, 4)
    like = jax.ShapeDtypeStruct(jax.export.symbolic_shape("runs, 4"), jnp.float32)
    x = jnp.arange(12.0).reshape(3, 4)
    np.testing.assert_allclose(jax.export.export(sweep)(like).call(x), sweep(x))
