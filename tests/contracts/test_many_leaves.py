"""Models of many small leaves: few messages, few kernels, and the same steps."""

import operator
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from benchmarks.speed import calls, growth, papers
from benchmarks.support.recommended import Job
from decentral_jax._collectives import packing, sequencing, stacking
from decentral_jax.transforms._asynchronous import _apam
from tests.support.registry import ALGORITHMS
from tests.support.workers import workers_on

C = dj.compression
# On a tree of 12 layers: the most different kernels, all kernels, and temporary copies
# of the model. XLA on CPU takes ten times as long for a kernel that differs.
MOST = {
    "DeTAG": (135, 1400, 3.2),
    "DeTAG-float32": (155, 1250, 1.6),
    "DEF-A": (160, 1650, 1.5),
    "D-GraB": (95, 750, 3.5),
    "master": (75, 1100, 2.7),
    "MLL-SGD": (110, 1350, 3.2),
    "send_less-30": (310, 2000, 6),
    "send_less-200": (360, 2000, 9),
}


def model(leaves):
    """Leaves of two shapes in turn, with different values."""
    rng = np.random.default_rng(0)
    shapes = [(2, 3), (4,)] * (leaves // 2)
    return [jnp.asarray(rng.normal(size=shape), jnp.float32) for shape in shapes]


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


def kernels_of(program):
    """The text of each kernel, with its names replaced by their positions."""
    text = re.sub(r", (metadata|frontend_attributes)=.*", "", program.as_text())
    bodies = dict(re.findall(r"(?ms)^%(\S+) \(.*?\{\n(.*?)^\}", text))

    def anonymous(body):
        names = {}
        return re.sub(
            r"%[\w.-]+", lambda x: f"{names.setdefault(x[0], len(names))}", body
        )

    called = re.findall(r" fusion\(.*calls=%([\w.-]+)", text)
    return [anonymous(bodies[name]) for name in called]


@pytest.mark.slow
@pytest.mark.parametrize("name", MOST)
@pytest.mark.usefixtures("standard_promotion")
def test_twelve_layers_take_few_kernels(name):
    shapes = calls.shapes_of(calls.MODELS["12-layers-10m"])
    method = calls.timed(name, Job(8, clips=False), shapes).method
    program = papers.compiled_update(shapes, method)
    kernels = kernels_of(program)
    found = len(set(kernels)), len(kernels), papers.copies_in(program, shapes)[1]
    assert kernels
    assert all(map(operator.le, found, MOST[name])), found


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
def test_leaves_that_end_in_short_blocks_take_no_more_kernels():
    shapes = calls.shapes_of(calls.MODELS["12-layers-1m"])
    method = calls.timed("send_less-30", Job(4, clips=False), shapes).method
    kernels = kernels_of(papers.compiled_update(shapes, method))
    assert len(set(kernels)) <= 400
    assert len(kernels) <= MOST["send_less-30"][1]


@pytest.mark.slow
@pytest.mark.parametrize("name", [k for k, x in ALGORITHMS.items() if not x.variant])
def test_no_leaf_adds_a_constant_to_the_arguments_of_the_map(name):
    """Compiling a `shard_map` takes a time that grows with their number squared."""
    algorithm = ALGORITHMS[name]
    tx = algorithm.build(algorithm.optimizer(0.1), **algorithm.arguments)
    workers = dj.Workers(algorithm.shape)

    def constants(params):
        given = jax.eval_shape(lambda: workers.replicate((params, tx.init(params))))
        run = workers.spmd(lambda carry: step(tx, carry, 0.5))
        operands = re.search(r"manual_computation\((.*?)\)", run.lower(given).as_text())
        return sum("%arg" not in x for x in operands[1].split(","))

    assert constants(model(48)) <= constants(model(32))


@pytest.mark.each_commit
@pytest.mark.parametrize("layers", [15, 16])
def test_a_norm_in_the_equations_is_that_of_one_layer(layers, monkeypatch):
    """The equations get the model's own arrays, however many have one shape."""
    monkeypatch.setattr(_apam, "_squared", lambda g: jnp.full_like(g, jnp.sum(g * g)))
    tx = dj.apam(1.0, dj.traces.round_robin(1, 1))
    grads = list(np.random.default_rng(0).standard_normal((layers, 1, 4), "float32"))

    def first_step(grads):
        return tx.update(grads, tx.init(grads), grads)[0]

    steps = jax.jit(jax.vmap(first_step, axis_name="workers"))(grads)
    np.testing.assert_allclose(np.linalg.norm(steps, axis=-1), 1, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "devices"),
    [
        ("detag_default", 8),
        ("detagm", 1),
        ("detag_local_steps", 1),
        ("dsgt", 1),
        ("def_a_block", 1),
        ("mll_sgd", 2),
    ],
)
def test_leaves_alike_take_the_same_steps_as_one_by_one(name, devices, monkeypatch):
    algorithm = ALGORITHMS[name]
    workers = dj.Workers(algorithm.shape, devices=jax.devices()[:devices])
    tx, params = (
        algorithm.build(algorithm.optimizer(0.1), **algorithm.arguments),
        model(40),
    )
    together = trained(tx, params, workers)
    monkeypatch.setattr(packing, "MANY", 10**9)
    monkeypatch.setattr(stacking, "FEWEST_STACKED", 10**9)
    assert_alike(together, trained(tx, params, workers))


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
def test_gains_in_a_stack_follow_the_rule_of_each_leaf(monkeypatch):
    rules = {"adam": optax.adam(0.1), "lion": optax.lion(0.1)}
    optimizer = optax.partition(rules, ["adam", "adam", "lion", "lion"] * 10)
    tx = dj.for_workers(optimizer, num_workers=8)
    workers = dj.Workers(2, devices=jax.devices()[:1])
    params = [x / 10 for x in model(40)]  # The steps change the gradients' signs.
    together = trained(tx, params, workers)
    monkeypatch.setattr(stacking, "FEWEST_STACKED", 10**9)
    assert_alike(together, trained(tx, params, workers))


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


@pytest.mark.medium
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


@pytest.mark.medium
@pytest.mark.parametrize("name", [0, ("a", "b")], ids=str)
def test_a_sweep_around_the_workers_may_have_any_name(name):
    mix = jax.vmap(lambda x: dj.mix(x, dj.topology.ring(4)), axis_name="workers")
    x = jnp.arange(8.0).reshape(2, 4)
    np.testing.assert_allclose(jax.vmap(mix, axis_name=name)(x), jax.vmap(mix)(x))


@pytest.mark.medium
def test_a_sweep_may_be_empty_or_have_a_symbolic_size():
    mix = jax.vmap(lambda x: dj.mix(x, dj.topology.ring(4)), axis_name="workers")
    sweep = jax.jit(jax.vmap(mix, axis_name="runs"))
    assert sweep(jnp.ones((0, 4))).shape == (0, 4)
    like = jax.ShapeDtypeStruct(jax.export.symbolic_shape("runs, 4"), jnp.float32)
    x = jnp.arange(12.0).reshape(3, 4)
    np.testing.assert_allclose(jax.export.export(sweep)(like).call(x), sweep(x))
