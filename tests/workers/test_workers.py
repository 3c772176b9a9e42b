"""Workers: placement, round trips of data, compilation, and donation."""

import copy
import functools
import gc
import importlib.metadata
import runpy
import weakref
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from jax.sharding import AxisType, NamedSharding, PartitionSpec

import decentral_jax as dj
from decentral_jax.processes import _environment
from decentral_jax.workers import _arguments
from tests.support import kinds_of_leaves
from tests.support.layouts import compilations


def workers_on(num_devices, shape=8):
    return dj.Workers(shape, devices=jax.devices()[:num_devices])


def key_data(x):
    return jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x


def one_workers_tree():
    return {
        "float": np.arange(6, dtype=np.float32).reshape(2, 3),
        "half": jnp.ones(2, jnp.bfloat16),
        "count": jnp.array(7, jnp.int32),
        "flag": np.array([True, False]),
        "key": jax.random.key(3),
        "number": 2.5,
        "nothing": None,
    }


@pytest.mark.parametrize(
    ("n", "num_devices", "used"),
    [(8, 8, 8), (8, 4, 4), (8, 1, 1), (3, 8, 3), (6, 3, 3), (1, 8, 1), (24, 8, 8)],
)
def test_layouts(n, num_devices, used):
    workers = workers_on(num_devices, n)
    assert (workers.num_workers, workers.num_devices) == (n, used)
    assert (workers.shape, workers.axis_name) == ((n,), "workers")
    devices = "1 device" if used == 1 else f"{used} devices"
    assert repr(workers) == f"Workers({n} on {devices})"
    stacked = workers.shard(np.arange(2 * n).reshape(n, 2))
    parts = stacked.addressable_shards
    assert len({part.device for part in parts}) == used
    assert {part.data.shape for part in parts} == {(n // used, 2)}
    for device, part in zip(jax.devices(), parts, strict=False):
        assert part.device == device


def test_explicit_devices():
    devices = jax.devices()[5:7]
    stacked = dj.Workers(4, devices=devices).replicate(1.0)
    assert stacked.sharding.device_set == set(devices)
    assert dj.Workers(4, axis_name="replicas").axis_name == "replicas"


@pytest.mark.parametrize("num_devices", [8, 2, 1])
def test_replicate_copies_to_all_workers(num_devices):
    workers = workers_on(num_devices)
    tree = one_workers_tree()
    stacked = workers.replicate(tree)
    assert jax.tree.structure(stacked) == jax.tree.structure(tree)
    assert stacked["key"].dtype == tree["key"].dtype
    assert (stacked["count"].dtype, stacked["half"].dtype) == (jnp.int32, jnp.bfloat16)
    for value, leaf in zip(
        jax.tree.leaves(workers.gather(stacked)), jax.tree.leaves(tree), strict=True
    ):
        assert isinstance(value, np.ndarray)
        leaf = np.asarray(key_data(jnp.asarray(leaf)))
        np.testing.assert_array_equal(value, np.stack([leaf] * 8))
    for leaf in jax.tree.leaves(stacked):
        assert leaf.sharding.is_equivalent_to(workers.sharding, leaf.ndim)


@pytest.mark.parametrize("num_devices", [8, 2, 1])
def test_replicate_from_other_devices(num_devices):
    """Checkpoints and results of other `Workers` may be on other devices."""
    on_another_device = jax.device_put(np.float32(3), jax.devices()[6])
    others = workers_on(4).replicate(np.float32(3))
    workers = workers_on(num_devices)
    np.testing.assert_array_equal(workers.replicate(on_another_device), np.full(8, 3))
    np.testing.assert_array_equal(workers.replicate(others), np.full((8, 8), 3))
    np.testing.assert_array_equal(workers.shard(others), np.full(8, 3))


@pytest.mark.parametrize("num_devices", [8, 2, 1])
def test_shard_and_gather_are_inverse(num_devices):
    workers = workers_on(num_devices)
    rng = np.random.default_rng(0)
    tree = {
        "float": rng.normal(size=(8, 2)).astype(np.float32),
        "int": rng.integers(0, 9, 8, dtype=np.int32),
        "bool": rng.random((8, 1)) < 0.5,
        "empty": np.zeros((8, 0), np.float32),
        "none": None,
        "key": jax.random.split(jax.random.key(0), 8),
    }
    stacked = workers.shard(tree)
    assert stacked["key"].dtype == tree["key"].dtype
    back = workers.gather(stacked)
    tree["key"] = np.asarray(jax.random.key_data(tree["key"]))
    assert jax.tree.structure(back) == jax.tree.structure(tree)
    for value, leaf in zip(jax.tree.leaves(back), jax.tree.leaves(tree), strict=True):
        assert isinstance(value, np.ndarray)
        assert value.dtype == leaf.dtype
        np.testing.assert_array_equal(value, leaf)
    again = workers.shard(stacked)
    assert again["int"].sharding == stacked["int"].sharding


@pytest.mark.parametrize("num_devices", [8, 2, 1])
def test_callers_may_overwrite_their_arrays(num_devices):
    """On CPUs, JAX uses the memory of NumPy arrays that are aligned to 64 bytes."""
    workers = workers_on(num_devices)
    memory = np.zeros(8 * 1024 + 16, np.float32)
    start = -memory.ctypes.data % 64 // 4
    buffer = memory[start : start + 8 * 1024].reshape(8, 1024)
    placed = workers.shard(buffer), workers.replicate(buffer)
    buffer[:] = 1
    for x in placed:
        np.testing.assert_array_equal(workers.gather(x), 0)


def test_keys_give_the_same_draws_everywhere():
    def draw(key, count):
        key = jax.random.fold_in(key, count)
        return {"draw": jax.random.normal(key, (2,)), "key": jax.random.split(key)[0]}

    keys = jax.random.split(jax.random.key(0), 8)
    results = []
    for num_devices in (8, 4, 1):
        workers = workers_on(num_devices)
        out = workers.spmd(draw)(workers.shard(keys), workers.replicate(np.int32(4)))
        assert out["key"].shape == (8,)
        results.append(workers.gather(out))
    assert len(np.unique(results[0]["draw"])) == 16
    for other in results[1:]:
        jax.tree.map(np.testing.assert_array_equal, other, results[0])


@pytest.mark.parametrize("num_devices", [8, 4, 1])
def test_spmd_outputs_live_with_their_workers(num_devices):
    """Also constants, which shard_map types as equal on all devices."""
    workers = workers_on(num_devices)

    def step(x, tree):
        return {
            "x": x + 1,
            "mean": dj.average(x),
            "constant": jnp.zeros(3),
            "number": 1.5,
            "none": None,
            "tree": tree,
        }

    x = workers.shard(np.arange(8.0, dtype=np.float32))
    out = workers.spmd(step)(x, workers.shard({"a": [np.arange(8)]}))
    for leaf in jax.tree.leaves(out):
        assert leaf.sharding.is_equivalent_to(workers.sharding, leaf.ndim)
        shards = leaf.addressable_shards
        assert [part.device for part in shards] == jax.devices()[:num_devices]
        assert {part.data.shape[0] for part in shards} == {8 // num_devices}
    out = workers.gather(out)
    np.testing.assert_array_equal(out["mean"], np.full(8, 3.5))
    np.testing.assert_array_equal(out["constant"], np.zeros((8, 3)))
    np.testing.assert_array_equal(out["number"], np.full(8, 1.5))
    np.testing.assert_array_equal(out["tree"]["a"][0], np.arange(8))
    assert out["none"] is None


@pytest.mark.parametrize("num_devices", [8, 4, 1])
def test_donation_reuses_the_memory(num_devices):
    workers = workers_on(num_devices)

    def step(state, x):
        return {"params": state["params"] + x, "count": state["count"] + 1}

    step = workers.spmd(step, donate_argnums=0)
    x = workers.replicate(np.ones(100, np.float32))
    state = workers.replicate({"params": np.zeros(100, np.float32), "count": 0})
    pointers = {part.data.unsafe_buffer_pointer() for part in shards(state)}
    new = step(state, x)
    assert state["params"].is_deleted()
    assert state["count"].is_deleted()
    assert not x.is_deleted()
    assert {part.data.unsafe_buffer_pointer() for part in shards(new)} == pointers
    np.testing.assert_array_equal(new["params"], np.ones((8, 100)))


def shards(state):
    return state["params"].addressable_shards


@pytest.mark.parametrize("num_devices", [8, 4, 1])
def test_no_recompilation(num_devices):
    """Neither new values nor results as arguments cause recompilation."""
    workers = workers_on(num_devices)
    traced = []

    def step(x, batch):
        traced.append(None)
        return dj.mix(x, dj.topology.ring(8)) + batch

    step = workers.spmd(step)
    x = workers.replicate(np.ones(2, np.float32))
    batch = np.ones((8, 2), np.float32)
    x = step(x, workers.shard(batch))
    with compilations() as compiled:
        for _ in range(3):
            x = step(x, workers.shard(batch))
    # The checks and the compilation use the same trace.
    assert len(traced) == 1
    assert not compiled
    with compilations() as compiled:
        step(workers.shard(np.ones((8, 3), np.float32)), np.ones((8, 3), np.float32))
    assert len(traced) == 2
    assert len(compiled) == 1


@pytest.mark.parametrize("num_devices", [8, 4, 1])
def test_an_epoch_in_one_scan(num_devices):
    workers = workers_on(num_devices)
    step = workers.spmd(lambda x: dj.mix(x, dj.topology.ring(8)))

    @jax.jit
    def epoch(x):
        return lax.scan(lambda x, _: (step(x), None), x, length=3)[0]

    x = np.eye(8, dtype=np.float32)
    want = np.linalg.matrix_power(dj.topology.ring(8).matrix, 3)
    np.testing.assert_allclose(epoch(workers.shard(x)), want, atol=1e-6)


@pytest.mark.parametrize("shape", [1, {"hub": 1, "worker": 1}])
def test_a_single_worker_runs_its_own_program(shape):
    """Under `vmap`, XLA:CPU takes three times as long for gradients of matrices."""
    workers = dj.Workers(shape, jax.devices()[:1])
    step = workers.spmd(lambda x, w: x @ w)
    x, w = (jnp.ones((*workers.shape, *each)) for each in ((2, 3), (3, 4)))
    assert "dimension_numbers=(([1], [0]), ([], []))" in str(jax.make_jaxpr(step)(x, w))


@pytest.mark.parametrize("num_devices", [8, 4, 1])
def test_a_function_of_no_arguments(num_devices):
    workers = workers_on(num_devices, {"hub": 4, "worker": 2})
    numbers = workers.spmd(lambda: dj.worker_index(("hub", "worker")))
    np.testing.assert_array_equal(numbers(), np.arange(8).reshape(4, 2))


@pytest.mark.parametrize("num_devices", [8, 4, 1])
def test_a_users_own_collective_is_never_partial(num_devices):
    """A folded axis name is unbound: an error is better than a partial mean."""
    workers = workers_on(num_devices)
    mean = workers.spmd(lambda x: lax.pmean(x, "workers"))
    x = workers.shard(np.arange(8, dtype=np.float32))
    if num_devices == 4:
        with pytest.raises(NameError, match="unbound axis name: workers"):
            mean(x)
    else:
        np.testing.assert_array_equal(mean(x), np.full(8, 3.5))


@pytest.mark.parametrize("num_devices", [1, 8])
def test_a_donated_copy_leaves_the_original(num_devices):
    workers = dj.Workers(8, devices=jax.devices()[:num_devices])
    x = jnp.arange(8.0)
    workers.spmd(lambda x: x + 1, donate_argnums=0)(workers.shard(x))
    np.testing.assert_array_equal(x, np.arange(8))


def test_copies_of_a_function_are_the_function():
    step = dj.Workers(2).spmd(lambda x: x)
    assert copy.copy(step) is copy.deepcopy({"step": step})["step"] is step


def test_spmd_keeps_the_functions_name():
    def train_step(state):
        """One step."""
        return state

    step = workers_on(1).spmd(train_step)
    assert (step.__name__, step.__doc__) == ("train_step", "One step.")


NAMED = [
    # sizes, devices, how each axis is laid out on the mesh
    ({"hub": 4, "worker": 2}, 8, ("hub", "worker")),
    ({"hub": 4, "worker": 2}, 4, ("hub", None)),
    ({"hub": 4, "worker": 2}, 2, ("hub.devices", None)),
    ({"hub": 4, "worker": 2}, 1, None),
    ({"hub": 2, "worker": 4}, 4, ("hub", "worker.devices")),
    ({"hub": 1, "worker": 8}, 4, ("hub", "worker.devices")),
    ({"hub": 4, "worker": 1}, 8, ("hub", "worker")),
    ({"a": 2, "b": 2, "c": 4}, 8, ("a", "b", "c.devices")),
    ({"a": 2, "b": 1, "c": 2}, 2, ("a", "b", None)),
]


@pytest.mark.parametrize(("sizes", "num_devices", "spec"), NAMED)
def test_named_axes(sizes, num_devices, spec):
    """Worker indices over all axes are in row-major order in every layout."""
    workers = workers_on(num_devices, sizes)
    names, shape = tuple(sizes), tuple(sizes.values())
    assert (workers.axis_name, workers.shape) == (names, shape)
    if spec is not None:
        expected = NamedSharding(workers.mesh, PartitionSpec(*spec))
        assert workers.sharding.is_equivalent_to(expected, len(shape))

    @workers.spmd
    def numbers(x):
        numbers = {name: dj.worker_index(name) for name in names}
        return numbers | {"all": dj.worker_index(names), "same": x}

    x = np.random.default_rng(0).normal(size=(*shape, 2)).astype(np.float32)
    got = workers.gather(numbers(workers.shard(x)))
    np.testing.assert_array_equal(got["same"], x)
    all_indices = np.arange(workers.num_workers).reshape(shape)
    np.testing.assert_array_equal(got["all"], all_indices)
    for axis, name in enumerate(names):
        np.testing.assert_array_equal(got[name], np.indices(shape)[axis])


def test_a_mesh_axis_inside_a_vmap_axis():
    """Means and single axes work; joint mixing needs consecutive worker indices."""
    workers = workers_on(4, {"hub": 6, "worker": 2})
    x = np.random.default_rng(0).normal(size=(6, 2)).astype(np.float32)

    @workers.spmd
    def step(x):
        hubs = dj.mix(x, dj.topology.path(6), axis_name="hub")
        return dj.average(x, axis_name=("hub", "worker")), hubs

    mean, hubs = workers.gather(step(workers.shard(x)))
    np.testing.assert_allclose(mean, np.full((6, 2), x.mean()), atol=1e-6)
    np.testing.assert_allclose(hubs, dj.topology.path(6).matrix @ x, atol=1e-6)


@pytest.mark.parametrize("num_devices", [8, 2, 1])
@pytest.mark.parametrize("kind", [AxisType.Explicit, AxisType.Auto])
@pytest.mark.parametrize("sizes", [{"data": 4, "model": 2}, {"workers": 8}])
def test_under_the_callers_own_mesh(sizes, kind, num_devices):
    mesh = jax.make_mesh(
        tuple(sizes.values()), tuple(sizes), axis_types=(kind,) * len(sizes)
    )
    workers = workers_on(num_devices)
    with jax.set_mesh(mesh):
        x = workers.replicate(jnp.ones(3))
        mixed = workers.spmd(lambda x: dj.mix(x, dj.topology.ring(8)))(x)
        numbers = workers.shard(np.arange(8.0, dtype=np.float32))
        mean = workers.spmd(dj.average)(numbers)
        assert workers.spmd(dj.average).lower(numbers)
        # An array of the caller's mesh, and one of a single device.
        elsewhere = jax.device_put(np.arange(8.0, dtype=np.float32), jax.devices()[0])
        for given in (jnp.arange(8.0), elsewhere):
            found = workers.spmd(dj.average)(given)
            np.testing.assert_array_equal(workers.gather(found), np.full(8, 3.5))
        if num_devices == 8:  # JAX allows no mesh of another size inside `jit`
            jitted = jax.jit(lambda x: workers.spmd(dj.average)(x))(numbers)
            np.testing.assert_array_equal(workers.gather(jitted), np.full(8, 3.5))
    np.testing.assert_allclose(workers.gather(mixed), np.ones((8, 3)), rtol=1e-6)
    np.testing.assert_array_equal(workers.gather(mean), np.full(8, 3.5))


@pytest.mark.parametrize("num_devices", [8, 2, 1])
def test_usual_calls_compile_once(num_devices):
    """As in the docs, with new objects of the same structure in each evaluation."""
    workers, tx = workers_on(num_devices), dj.d_psgd(0.1, dj.topology.ring(8))
    params = {"a": np.ones(3, np.float32), "b": jnp.zeros((2, 2))}

    def calls():
        p, s = workers.replicate((params, tx.init(params)))
        return workers.spmd(dj.eval_params)(s, p), workers.spmd(dj.average)(p)

    jax.block_until_ready(calls())
    with compilations() as compiled:
        jax.block_until_ready(calls())
    assert not compiled


@pytest.mark.parametrize("num_devices", [8, 2, 1])
def test_keywords_are_arguments_like_others(num_devices):
    workers = workers_on(num_devices)
    step = workers.spmd(lambda x, *, scale: dj.average(x) * scale["by"])
    found = step(jnp.arange(8.0), scale={"by": jnp.arange(8.0)})
    np.testing.assert_array_equal(found, 3.5 * np.arange(8))
    with pytest.raises(ValueError, match=r"scale must have the leading axes \(8,\)"):
        step(jnp.arange(8.0), scale={"by": jnp.arange(3.0)})


def test_a_callable_object_may_be_unhashable():
    class Step:
        __hash__ = None

        def __call__(self, x):
            return dj.average(x)

    found = workers_on(8).spmd(Step())(jnp.arange(8.0))
    np.testing.assert_array_equal(found, np.full(8, 3.5))


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", [4, 2, 1])
def test_kinds_of_leaves(tmp_path, num_devices):
    workers = dj.Workers(kinds_of_leaves.N, devices=jax.devices()[:num_devices])
    kinds_of_leaves.check(workers)
    kinds_of_leaves.check_checkpoints(workers, tmp_path)


@pytest.mark.parametrize("num_devices", [1, 8])
def test_replicated_python_numbers_have_a_type_of_their_own(num_devices):
    """A weak type would differ from the step's results: a second compilation."""
    workers = workers_on(num_devices)
    state = workers.replicate({"rate": 0.5, "count": 3})
    assert not any(leaf.weak_type for leaf in jax.tree.leaves(state))
    step = workers.spmd(lambda s: jax.tree.map(lambda x: x * x, s))
    for _ in range(3):
        state = step(state)
    assert step._cache_size() == 1


@pytest.mark.parametrize(
    "variable", ["DECENTRAL_JAX_NUM_PROCESSES", "OMPI_COMM_WORLD_SIZE"]
)
def test_one_process_of_several_does_not_train_alone(monkeypatch, variable):
    """Without `dj.initialize`, each process of a launcher would train on its own."""
    monkeypatch.setenv(variable, "2")
    with pytest.raises(RuntimeError, match=r"one of 2.*dj\.initialize\(\)"):
        dj.Workers(8)
    assert dj.Workers(8, devices=jax.local_devices()).num_workers == 8
    monkeypatch.setenv(variable, "1")
    assert dj.Workers(8).num_workers == 8


SLURM = {
    "SLURM_JOB_ID": "1",
    "SLURM_STEP_NODELIST": "localhost",
    "SLURM_NTASKS": "8",
    "SLURM_PROCID": "5",
    "SLURM_LOCALID": "1",
    "SLURM_STEP_NUM_NODES": "4",
    "SLURM_STEP_TASKS_PER_NODE": "2(x4)",
}
OPEN_MPI = {
    "OMPI_COMM_WORLD_SIZE": "8",
    "OMPI_COMM_WORLD_RANK": "5",
    "OMPI_COMM_WORLD_LOCAL_RANK": "1",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "2",
    "JAX_COORDINATOR_ADDRESS": "localhost:1234",
}
PLACES = {
    "all see the same GPUs": (SLURM, [1]),
    "all see the same four GPUs": (SLURM | {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}, [1]),
    "each sees its own GPU": (SLURM | {"CUDA_VISIBLE_DEVICES": "0"}, None),
    "each sees its own four GPUs": (
        SLURM | {"CUDA_VISIBLE_DEVICES": "0,1,2,3", "SLURM_GPUS_PER_TASK": "a100:4"},
        None,
    ),
    "all see the same eight GPUs, and each has two": (
        SLURM | {"CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7", "SLURM_GPUS_PER_TASK": "2"},
        [2, 3],
    ),
    "one process per machine": (SLURM | {"SLURM_STEP_TASKS_PER_NODE": "1(x8)"}, None),
    "chosen": (SLURM | {"JAX_LOCAL_DEVICE_IDS": "2,3"}, [2, 3]),
    "Open MPI": (OPEN_MPI, [1]),
    "Open MPI, one process per machine": (
        OPEN_MPI | {"OMPI_COMM_WORLD_LOCAL_SIZE": "1"},
        None,
    ),
}


@pytest.mark.parametrize("name", PLACES)
def test_each_process_of_a_cluster_uses_its_own_gpus(name, monkeypatch):
    """JAX assumes that all processes of a machine see the same ones."""
    variables, expected = PLACES[name]
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    given = _environment.given_numbers()
    assert _environment.found_options(given)["local_device_ids"] == expected
    chosen = _environment.found_options({**given, "local_device_ids": [7]})
    assert chosen["local_device_ids"] == [7]


class Trainer:
    def __init__(self, scale):
        self.scale = scale

    def step(self, x):
        return self.scale * x


rate = 1.0


def test_a_function_without_a_module():
    """Such as one that `exec` defines, as in notebooks that run cells by themselves."""
    names = {}
    exec("def double(x): return 2 * x", names)
    assert names["double"].__module__ is None
    assert workers_on(1, 2).spmd(names["double"])(jnp.ones(2))[0] == 2


@pytest.mark.parametrize(
    "kind", ["nnx model", "array", "dictionary", "object", "method", "global", "cell"]
)
def test_each_call_of_spmd_reads_outer_objects_again(kind, monkeypatch):
    """An evaluation reads the model that training has changed since the last one."""
    model = nnx.Param(jnp.ones([]))
    array, table, trainer, cell = np.ones(3, "f4"), {"rate": 1.0}, Trainer(1.0), 1.0

    def change():
        nonlocal cell
        model[...], array[:], table["rate"], trainer.scale, cell = 3.0, 3, 3.0, 3.0, 3.0
        monkeypatch.setitem(globals(), "rate", 3.0)

    step = {
        "nnx model": lambda x: model[...] * x,
        "array": lambda x: jnp.asarray(array).mean() * x,
        "dictionary": lambda x: table["rate"] * x,
        "object": lambda x: trainer.step(x),
        "method": trainer.step,
        "global": lambda x: rate * x,
        "cell": lambda x: cell * x,
    }[kind]
    workers, x = workers_on(1, 2), jnp.ones(2)
    assert workers.spmd(step)(x)[0] == 1
    change()
    assert workers.spmd(step)(x)[0] == 3


def test_what_a_function_reads_is_freed():
    """An evaluation in each epoch must not keep the models of all epochs."""
    workers, models = workers_on(1, 2), []

    def evaluate(x):
        return x * model.sum()

    for epoch in range(3):
        model = jnp.full(100, float(epoch))
        models.append(weakref.ref(model))
        workers.spmd(evaluate)(jnp.ones(2)).block_until_ready()
    gc.collect()
    assert [found() is None for found in models] == [True, True, False]


def test_spmd_in_a_loop_names_the_remedy(caplog):
    """It compiles in each iteration, also new functions with the same code."""
    workers = workers_on(1, 2)
    for _ in range(_arguments.MANY_CALLS - 1):
        workers.spmd(lambda x: x + 1)
    assert not caplog.messages
    for _ in range(2):
        for _ in range(_arguments.MANY_CALLS):
            workers.spmd(functools.partial(Trainer.step, Trainer(1.0)))
    assert len(caplog.messages) == 1
    assert "Trainer.step, and compiles it each time: call it once" in caplog.text


class Tied(nnx.Module):
    def __init__(self, rngs):
        self.encode = nnx.Linear(2, 2, rngs=rngs)
        self.decode = self.encode


class Noise(nnx.Module):
    def __init__(self, rngs):
        self.rngs = rngs


@pytest.mark.parametrize("kind", ["weights", "random numbers"])
def test_modules_that_share_variables_are_refused(kind):
    """Each worker would hold two variables, and train them apart."""
    rngs = nnx.Rngs(0)
    model = Tied(rngs) if kind == "weights" else nnx.List([Noise(rngs), Noise(rngs)])
    with pytest.raises(ValueError, match=r"would become two.*nnx\.split.*fork"):
        workers_on(1).replicate({"model": model})


def test_two_copies_of_a_module_are_accepted():
    """Such as the model and its moving average."""
    model = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    workers_on(1).replicate((model, {"average": model}))


def test_import_of_a_copy_without_metadata(monkeypatch):
    """As on a machine that has only a checkout on PYTHONPATH."""

    def version(name):
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "version", version)
    file = Path(dj.__file__).with_name("_core") / "version.py"
    assert runpy.run_path(str(file))["__version__"] == "unknown"
