"""`Workers.spmd`: which functions it takes, compilation, and donation."""

import copy
import gc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax
from jax.sharding import AxisType

import decentral_jax as dj
from tests.support.layouts import compilations
from tests.support.workers import workers_on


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


@pytest.mark.slow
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


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("sizes", "kind", "num_devices"),
    [
        ({"data": 4, "model": 2}, AxisType.Explicit, 8),
        pytest.param({"data": 4, "model": 2}, AxisType.Auto, 2, marks=pytest.mark.slow),
        pytest.param({"workers": 8}, AxisType.Explicit, 2, marks=pytest.mark.slow),
        pytest.param({"workers": 8}, AxisType.Explicit, 1, marks=pytest.mark.slow),
        ({"workers": 8}, AxisType.Auto, 8),
    ],
)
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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_loop_need_not_wait_for_its_steps():
    """Old versions of JAX abort the process if many calls are queued on CPU devices."""
    workers = workers_on(8)
    step = workers.spmd(lambda x: dj.average(x @ x))
    identity = np.eye(64, dtype=np.float32)
    x = workers.replicate(identity)
    for _ in range(200):
        x = step(x)
    np.testing.assert_array_equal(x[0], identity)
