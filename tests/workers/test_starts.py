"""Workers that start from different models reach one model, or get a warning."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from decentral_jax.workers import _starts
from tests.support.launched import output_of_two_processes
from tests.support.layers import linear_layer
from tests.support.layouts import named
from tests.support.registry import ALGORITHMS

pytestmark = pytest.mark.usefixtures("standard_promotion")

N = 4
APART = np.sin(np.arange(N * 8, dtype=np.float32) ** 2).reshape(N, 8)
ALIKE = np.stack([APART[0]] * N)
DILOCO = dj.diloco(optax.sgd(0.1), period=4)
RING = dj.topology.ring(8)
HUBS = {"hub": 2, "worker": 2}

# Settings that the registry lacks.
OTHERS = {
    "narrow local_sgd": dj.local_sgd(1e-4, period=2, wire_dtype="bfloat16"),
    "narrow scaffold": dj.scaffold(1e-4, period=2, wire_dtype="bfloat16"),
    "narrow gossip": dj.local_sgd(1e-4, period=2, topology=RING, wire_dtype="bfloat16"),
    "accumulate": dj.accumulate(dj.diloco(1e-4, period=2), 2),
}


def on_one_device(shape=N):
    return dj.Workers(shape, jax.devices()[:1])


def step_of(tx, pull=0.0):
    def step(params, state):
        grads = jax.tree.map(lambda x: pull * x, params)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    return step


def first_step(workers, tx, starts, specs=None, **options):
    params = workers.shard(starts, specs=specs)
    return workers.spmd(step_of(tx), **options)(params, workers.spmd(tx.init)(params))


def assert_warned(caplog, place="params"):
    (message,) = caplog.messages
    assert message.startswith(f"the workers start from different values of {place},")
    caplog.clear()


@pytest.mark.slow
@pytest.mark.sample(10)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.quick if name == "send_less" else ())
        for name in [*ALGORITHMS, *OTHERS]
    ],
)
def test_models_come_together_unless_a_warning_says_otherwise(name, caplog):
    if name in OTHERS:
        shape, tx = 8, OTHERS[name]
    else:
        shape, tx = ALGORITHMS[name].shape, ALGORITHMS[name].make(1e-4)
    workers, step = on_one_device(shape), step_of(tx)
    starts = np.random.default_rng(0).normal(size=(*named(shape).values(), 10))
    state = (
        workers.shard(starts.astype("f4")),
        workers.replicate(tx.init(jnp.zeros(10))),
    )

    def steps(params, state):
        return jax.lax.fori_loop(0, 300, lambda _, x: step(*x), (params, state))

    ends = workers.spmd(steps)(*state)[0]
    spread = np.reshape(ends, (8, 10)).std(0).mean()
    assert caplog.text.count("start from different") == (spread > 0.4)  # of 0.9


@pytest.mark.slow
@pytest.mark.sample(10)
@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_run_that_starts_alike_may_resume_in_any_step(name, caplog):
    """After local steps, the models differ, as they should."""
    tx = ALGORITHMS[name].make(0.1)
    workers = on_one_device(ALGORITHMS[name].shape)
    grads = np.random.default_rng(0).normal(size=(*workers.shape, 10)).astype("f4")

    def step(params, state, grads):
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    step = workers.spmd(step)
    state = workers.replicate((jnp.ones(10), tx.init(jnp.ones(10))))
    for _ in range(9):
        step._compares_starts = True
        state = step(*state, grads)
    assert "start from different" not in caplog.text


@pytest.mark.parametrize(
    ("layout", "options"),
    [
        ({}, {"donate_argnums": (0, 1)}),
        ({"devices": jax.devices()[:2]}, {"specialize": True}),
        ({"inner": {"fsdp": 2}}, {}),
        ({"inner": {"fsdp": 2}, "explicit": True}, {}),
    ],
)
def test_every_layout_compares(layout, options, caplog):
    workers = dj.Workers(N, **layout)
    specs = jax.P("fsdp") if workers.inner else None
    tx = dj.sharded(DILOCO, specs) if workers.inner else DILOCO
    first_step(workers, tx, ALIKE, specs, **options)
    assert not caplog.messages
    first_step(workers, tx, APART, specs, **options)
    assert_warned(caplog)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [jnp.float32, jnp.bfloat16])
def test_one_row_counts_but_rounding_does_not(dtype, caplog):
    table = jnp.asarray(np.random.default_rng(0).normal(size=(200, 8)), dtype)
    starts = jnp.stack([table] * N)
    rounded = starts.at[1, ::9].set(jnp.nextafter(table, 2 * table)[::9])
    first_step(on_one_device(), DILOCO, rounded)
    assert not caplog.messages
    first_step(on_one_device(), DILOCO, starts.at[1, -1].set(table[-1, ::-1]))
    assert_warned(caplog)


def test_only_the_arrays_of_the_algorithm_count(caplog):
    """There are enough small ones to be stacked."""
    starts = {"own": APART, "common": [ALIKE] * 40}
    parts = {"own": optax.sgd(0.1), "common": DILOCO}
    tx = optax.partition(parts, {"own": "own", "common": "common"})
    first_step(on_one_device(), tx, starts)
    assert not caplog.messages
    starts["common"][7:9] = APART, APART
    first_step(on_one_device(), tx, starts)
    assert_warned(caplog, "params['common'][7] and 1 other array")


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda **axis: dj.ef21(0.1, dj.compression.sign(), **axis),
        lambda **axis: dj.all_reduce_sgd(0.1, **axis),
        lambda **axis: dj.diloco(0.1, period=2, **axis),
    ],
    ids=["ef21", "all_reduce_sgd", "diloco"],
)
def test_only_the_axis_of_the_algorithm_counts(make, caplog):
    by_hub = np.stack([APART[:2]] * 2, axis=1)
    first_step(on_one_device(HUBS), make(axis_name="worker"), by_hub)
    assert not caplog.messages
    first_step(on_one_device(HUBS), make(axis_name=("hub", "worker")), by_hub)
    assert_warned(caplog)


@pytest.mark.slow
def test_nnx_step_is_traced_once_and_warns_once(caplog):
    traces = []

    @nnx.jit
    def update(model, optimizer):
        optimizer.update(model, nnx.state(model))

    def step(model, optimizer):
        traces.append(update(model, optimizer))

    workers, model = on_one_device(), linear_layer(2, 8)
    optimizer = nnx.Optimizer(model, DILOCO, wrt=nnx.Param)
    model, optimizer = workers.replicate((model, optimizer))
    model.bias[...] = workers.shard(APART)
    step = workers.spmd(step, in_place=True)
    for _ in range(2):
        step(model, optimizer)
    assert len(traces) == 1
    assert_warned(caplog, "model.bias.value")


@pytest.mark.slow
def test_copies_of_one_process_are_not_read(monkeypatch, caplog):
    monkeypatch.delattr(_starts, "_summary")
    workers = on_one_device()
    workers.spmd(step_of(DILOCO))(*workers.replicate((APART, DILOCO.init(APART))))
    assert not caplog.messages


IN_TWO_PROCESSES = """
import logging, optax
from jax.experimental import multihost_utils
dj.initialize()
logging.getLogger("decentral_jax").addHandler(logging.StreamHandler(sys.stdout))
workers = dj.Workers(2)

def train(name, tx, params, frozen):
    def step(params, state, frozen):
        return tx.update(frozen, state, params)
    print(name)
    workers.spmd(step)(params, workers.replicate(tx.init(jnp.ones(9))), frozen)

own = jax.random.normal(jax.random.key(rank), (9,))
first = multihost_utils.broadcast_one_to_all(own)
diloco, gossip = dj.diloco(0.1, period=2), dj.d_psgd(0.1, dj.topology.ring(2))
apart = workers.shard(own[None], local=True)
train("trained", diloco, *workers.replicate((own, first)))
train("frozen", gossip, *workers.replicate((first, own)))
train("broadcast", diloco, *workers.replicate((first, first)))
train("meant", gossip, apart, apart)
train("apart", diloco, apart, apart)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("repository_on_path")
def test_processes_that_replicate_different_models_are_told(capfd):
    lines = output_of_two_processes(capfd, IN_TWO_PROCESSES).splitlines()
    expected = [
        *("trained", _starts.DIFFERENT_COPIES % "params"),
        *("frozen", _starts.DIFFERENT_COPIES % "frozen"),
        *("broadcast", "meant"),
        *("apart", _starts.DIFFERENT_STARTS % "params"),
    ]
    for rank in "01":
        own = [x[4:] for x in lines if x.startswith(f"[{rank}] ") and "Gloo" not in x]
        assert own == expected
