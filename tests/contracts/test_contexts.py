"""Where `pmean` with Adam works, each algorithm works, and equals its reference.

Each test is a context, and each of its cases an algorithm. "control" is plain optax.
Cheap tests run all subjects. Each costly one names those that matter most to it.
"""

import functools
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import AbstractMesh

import decentral_jax as dj
from decentral_jax.testing import SIZE, STEPS
from tests.support.contexts import (
    conditional_scan,
    expected_of_parts,
    from_start,
    inputs,
    mesh_of,
    on_one_device,
    one_per_device,
    shard_mapped,
    split_columns,
    use_more_devices,
    with_axis_of_runs,
    with_factor,
    with_model_axis,
)
from tests.support.layouts import named, nested_vmap
from tests.support.optax_optimizers import is_like_optax
from tests.support.registry import ALGORITHMS, CENTRAL
from tests.support.subjects import (
    ORDERS,
    SUBJECTS,
    as_tree,
    as_vectors,
    examples_of,
    expected,
    train,
)
from tests.support.tiers import slow_except
from tests.support.trajectories import schedule

P = jax.P
pytestmark = pytest.mark.usefixtures("x64", "standard_promotion")


@pytest.fixture(params=SUBJECTS)
def subject(request):
    return SUBJECTS[request.param]


def assert_close(found, wanted):
    np.testing.assert_allclose(found, wanted, rtol=0, atol=1e-9, equal_nan=False)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "subject",
    slow_except(["control", *CENTRAL, "d_grab"], "control", "detag_default"),
    indirect=True,
)
def test_init_and_a_loop_inside_shard_map(subject):
    run = shard_mapped(subject, from_start(subject.make(schedule), dj.scan))
    assert_close(as_vectors(jax.jit(run)(*inputs(subject))), expected(subject))


@pytest.mark.slow
@pytest.mark.parametrize(
    "subject",
    ["detagm", "def_a_block", "send_less", "d_grab_odd"],
    indirect=True,
)
def test_a_conditional_update_in_such_a_loop(subject):
    run = shard_mapped(subject, from_start(subject.make(schedule), conditional_scan))
    assert_close(as_vectors(jax.jit(run)(*inputs(subject))), expected(subject))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["detag_default", "apam", "mll_sgd", "ef_sgd_bidirectional", "sgp_one_peer"]
)
def test_worker_axes_in_another_order_than_the_mesh(name):
    subject, axes = ALGORITHMS[name], {}
    if subject.shape == 8:
        subject = subject._replace(shape={"rack": 2, "host": 4})
        axes = {"axis_name": ("rack", "host")}
    mesh = mesh_of(dict(reversed(subject.shape.items())))
    workers = dj.Workers(mesh, axis_name=tuple(subject.shape))
    run = workers.spmd(from_start(subject.make(schedule, **axes)))
    assert_close(as_vectors(run(*inputs(subject))), expected(subject))


@pytest.fixture(scope="module")
def more_devices():
    """With `check_vma`, JAX cannot sum over several workers of one device."""
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, spawn, use_more_devices) as process:
        yield process


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "place_of_init"),
    [
        ("detag_default", "outside"),
        ("def_a_block", "inside"),
        ("send_less", "inside"),
        ("d_grab", "before a conditional"),
        ("powersgd", "outside"),
    ],
)
def test_a_model_axis(name, place_of_init, more_devices, request):
    if place_of_init == "outside" and SUBJECTS[name].needs_init_of_parts:
        request.applymarker(pytest.mark.xfail(raises=(TypeError, ValueError)))
    found = more_devices.submit(with_model_axis, name, place_of_init)
    assert_close(found.result(), expected_of_parts(SUBJECTS[name]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "has_frozen_leaf"), [("detag_default", False), ("send_less", True)]
)
def test_named_runs_equal_the_runs_one_by_one(name, has_frozen_leaf, more_devices):
    results = more_devices.submit(with_axis_of_runs, name, has_frozen_leaf).result()
    for found, alone in zip(*map(jax.tree.leaves, results), strict=True):
        assert_close(found[:2], alone[:2])
        np.testing.assert_allclose(found[2], alone[2], atol=1e-9, equal_nan=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subject", "has_biases"),
    [
        ("detag_default", True),
        ("def_a_block", False),
        ("send_less", True),
        ("d_grab", True),
        ("apam", False),
    ],
    indirect=["subject"],
)
def test_a_model_axis_keeps_the_types_of_a_larger_model(subject, has_biases):
    """Each worker has devices of its own, and small leaves are stacked and packed."""
    sizes = named(subject.shape)
    shapes = [(2048, 64), *[(4, 64)] * 16]
    if has_biases:
        shapes += [(7,), *[(4, 32)] * 16]  # shaped like a device's part of the others
    dtype = "bfloat16" if has_biases else "float32"
    params = [jax.ShapeDtypeStruct((*sizes.values(), *x), dtype) for x in shapes]
    tx = subject.make(0.1)

    @dj.mesh_axes(model="model")
    def step(params):
        state = tx.init(params)
        batch = jnp.shape(examples_of(state, 0))
        grads = [jnp.broadcast_to(x, batch + x.shape) for x in params]
        updates, state = tx.update(grads, state, params)
        new = optax.apply_updates(params, updates)
        model = dj.eval_params(state, new, tuple(sizes))
        scalars = [x for x in jax.tree.leaves(state) if not x.ndim]
        return new, model, (scalars, jnp.asarray(examples_of(state, 0)))

    specs = split_columns(params, [*sizes], columns=64)
    automatic = (jax.sharding.AxisType.Auto,) * (len(sizes) + 1)
    mapped = jax.shard_map(
        one_per_device(subject, step),
        mesh=AbstractMesh((*sizes.values(), 2), (*sizes, "model"), automatic),
        in_specs=(specs,),
        out_specs=(specs, specs, P(*sizes)),
    )
    new, *_ = jax.eval_shape(mapped, params)
    assert [(x.shape, x.dtype) for x in new] == [(x.shape, x.dtype) for x in params]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subject", "parts"),
    [("detag_default", 3), ("def_a_block", 3), ("mll_sgd", 1), ("d_grab", 1)],
    indirect=["subject"],
)
def test_vmap_over_an_explicit_mesh(subject, parts):
    tx = subject.make(schedule)
    params, data = inputs(subject)
    args = jax.device_get((params, on_one_device(subject, tx.init, params), data))
    worker_axes = ["data", *[None] * (len(named(subject.shape)) - 1)]
    specs = split_columns(args, worker_axes) if parts > 1 else P("data")
    devices = jax.devices()[: 2 * parts]
    with jax.set_mesh(jax.make_mesh((2, parts), ("data", "model"), devices=devices)):
        run = jax.jit(nested_vmap(functools.partial(train, tx), subject.shape))
        found, _ = run(*jax.device_put(args, specs))
    assert_close(as_vectors(found), expected(subject))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "is_abstract"), [("Auto", False), ("Explicit", True)])
def test_init_splits_the_state_like_the_parameters(subject, kind, is_abstract):
    mesh = jax.make_mesh((8,), ("model",), (jax.sharding.AxisType[kind],))
    split = jax.NamedSharding(mesh, P(None, "model"))
    kernel = jax.device_put(np.ones((6, 40)), split)
    tx = subject.make(schedule)
    whole = tx.init({"kernel": np.ones((6, 40))})
    if is_abstract:
        kernel = jax.ShapeDtypeStruct(kernel.shape, kernel.dtype, sharding=split)
    state = tx.init({"kernel": kernel})
    assert jax.tree.map(jnp.shape, state) == jax.tree.map(jnp.shape, whole)
    for x in jax.tree.leaves(state):
        if x.ndim > 1 and x.shape[-1] == 40:
            assert x.addressable_shards[0].data.size == x.size // 8


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "place", ["one device", "its host", "its mesh", "host of a mesh"]
)
def test_our_zeros_are_beside_the_parameters(subject, place):
    sharding = jax.sharding.make_single_device_sharding(jax.devices()[1])
    if place == "its mesh":
        sharding = jax.NamedSharding(mesh_of({"model": 1}), P())
    if place == "host of a mesh":
        sharding = jax.NamedSharding(mesh_of({"model": 2}), P("model"))
    if "host" in place:
        sharding = sharding.with_memory_kind("pinned_host")
    state = subject.make(schedule).init(jax.device_put(np.ones((6, 40)), sharding))

    for x in jax.tree.leaves(state, is_like_optax):
        if getattr(x, "shape", ()) == (6, 40) and not np.asarray(x).any():
            assert x.sharding == sharding
            assert x.committed
        if getattr(x, "shape", ())[-2:] == (6, 40):
            assert x.devices() == sharding.device_set
        if getattr(x, "shape", ()) == (6, 40):
            assert x.sharding.memory_kind == sharding.memory_kind


@pytest.mark.parametrize(
    "tx",
    [
        dj.follow_exchanges(optax.sgd(0.1)),
        dj.stream_changes(period=4, fragments=2, delay=2, num_steps=40),
    ],
    ids=["follow_exchanges", "stream_changes"],
)
def test_copies_of_offloaded_parameters_stay_on_the_host(tx):
    device = jax.sharding.make_single_device_sharding(jax.devices()[1])
    params = jax.device_put(np.ones((6, 40)), device.with_memory_kind("pinned_host"))
    copies = [x for x in jax.tree.leaves(tx.init(params)) if x.shape == params.shape]
    assert {x.sharding.memory_kind for x in copies} == {"pinned_host"}


def test_init_needs_no_values_for_zeros():
    donated = jax.device_put(np.ones(3), jax.devices()[1])
    donated.delete()
    for x in jax.tree.leaves(dj.delay_gradients(2).init(donated)):
        assert not np.any(x)


@pytest.mark.slow
@pytest.mark.parametrize(
    "subject", ["detagm", "apam", "send_less", "d_grab_gathered"], indirect=True
)
def test_vmap_over_runs_around_shard_map(subject):
    params, data = inputs(subject)
    state = on_one_device(subject, subject.make(schedule).init, params)

    def run(factor, state):
        training = functools.partial(train, with_factor(subject, factor))
        return shard_mapped(subject, training)(params, state, data)[0]

    factors = np.array([1.0, 0.5])
    states = jax.tree.map(lambda x: np.stack([x, x]), state)
    found = jax.device_get(jax.jit(jax.vmap(run))(factors, states))
    for k, factor in enumerate(factors):
        of_run = {name: x[k] for name, x in found.items()}
        assert_close(as_vectors(of_run), expected(subject, factor))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subject", "layout"),
    [
        ("detag_default", "shard_map"),
        ("def_a_block", "vmap"),
        ("send_less", "shard_map"),
    ],
    indirect=["subject"],
)
def test_grad_through_a_training(subject, layout):
    params, data = inputs(subject)
    state = on_one_device(subject, subject.make(schedule).init, params)

    def squared_norm(factor):
        training = functools.partial(train, with_factor(subject, factor))
        run = nested_vmap(training, subject.shape)
        if layout == "shard_map":
            run = shard_mapped(subject, training)
        return optax.tree.norm(run(params, state, data)[0], squared=True)

    above, below = (np.sum(expected(subject, 1 + h) ** 2) for h in (1e-7, -1e-7))
    found = jax.jit(jax.grad(squared_norm))(1.0)
    assert found == pytest.approx((above - below) / 2e-7, rel=1e-5, abs=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "subject", ["detag_default", "def_a_block", "pair_balance"], indirect=True
)
def test_inside_flatten(subject):
    def run(tx, params, data):
        params, state = train(tx, params, tx.init(params), data)
        return params, dj.eval_params(state, params, tuple(named(subject.shape)))

    tx = subject.make(schedule)
    flat = optax.flatten(tx)
    if subject in ORDERS.values():  # `flatten` cannot take a gradient per example
        flat = subject.make(schedule, optax.flatten)
    found = on_one_device(subject, functools.partial(run, flat), *inputs(subject))
    vectors = inputs(subject, lambda x: x)
    wanted = on_one_device(subject, functools.partial(run, tx), *vectors)
    assert_close([*map(as_vectors, found)], np.reshape(wanted, (2, -1, SIZE)))
    if not subject.sees_arrays:
        assert_close(as_vectors(found[0]), expected(subject))


@pytest.mark.slow
@pytest.mark.parametrize("subject", [*CENTRAL, "d_grab"], indirect=True)
def test_inside_partition(subject):
    ones = optax.stateless(lambda _, params: optax.tree.ones_like(params))
    labels = {"bias": "ours", "kernel": "ours", "clock": "other"}
    tx = optax.partition({"ours": subject.make(schedule), "other": ones}, labels)
    args = inputs(subject, lambda x: as_tree(x) | {"clock": x})
    found = on_one_device(subject, from_start(tx), *args)
    assert_close(as_vectors(found), expected(subject))
    assert_close(found["clock"], STEPS)


def test_map_params_finds_the_trees_like_the_parameters(subject):
    tx = subject.make(schedule)
    state = tx.init(as_tree(np.zeros(SIZE)))
    names = {"bias": "bias", "kernel": "kernel"}
    found = optax.tree.map_params(
        tx, lambda _, name: name, state, names, transform_non_params=lambda _: "other"
    )
    # As specs may be, the result is a prefix of the state.
    for path, name in jax.tree.leaves_with_path(jax.tree.broadcast(found, state)):
        assert name == getattr(path[-1], "key", "other")


class Quadratic(nnx.Module):
    def __init__(self, params):
        self.bias = nnx.Param(params["bias"])
        self.kernel = nnx.Param(params["kernel"])

    def arrays(self):
        return {"bias": self.bias[...], "kernel": self.kernel[...]}

    def loss(self, data, example):
        def of_leaf(x, curvature, optimum, noise):
            return curvature * (x - optimum) ** 2 / 2 + noise[example] * x

        return optax.tree.sum(jax.tree.map(of_leaf, self.arrays(), *data))


@pytest.mark.slow
@pytest.mark.parametrize(
    "subject", ["detag_default", "mll_sgd", "d_grab"], indirect=True
)
def test_nnx_jit_scan_and_remat(subject):
    @nnx.jit
    @nnx.scan(in_axes=(nnx.Carry, None, 0), out_axes=nnx.Carry)
    def steps(carry, data, t):
        model, optimizer = carry
        chosen = examples_of(nnx.as_pure(optimizer.opt_state), t)
        gradient = nnx.grad(nnx.remat(Quadratic.loss))
        if chosen.ndim:
            gradient = nnx.vmap(gradient, in_axes=(None, None, 0))
        optimizer.update(model, gradient(model, data, chosen))
        return model, optimizer

    def run(params, data):
        model = Quadratic(params)
        optimizer = nnx.Optimizer(model, subject.make(schedule), wrt=nnx.Param)
        model, _ = steps((model, optimizer), data, jnp.arange(STEPS))
        return model.arrays()

    workers = dj.Workers(subject.shape, devices=jax.devices()[:4])
    assert_close(as_vectors(workers.spmd(run)(*inputs(subject))), expected(subject))
