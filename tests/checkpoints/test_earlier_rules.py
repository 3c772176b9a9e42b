"""States of earlier rules open in the present ones, in each form and by each way.

`tests/stored` has such states as the releases wrote them. Those here are built from the
parts of these rules, and each array has a number of its own.
"""

import itertools
import logging
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx, serialization
from flax.training.train_state import TrainState

import decentral_jax as dj
from decentral_jax._core.nnx import values
from decentral_jax.checkpoints import Checkpoints
from decentral_jax.checkpoints._conversion import _steps_since_exchange
from decentral_jax.transforms._outer_steps._summed_steps import SummedStepsState
from tests.support.compressors import normal
from tests.support.layers import linear_layer

# The names of a bias correction's fields must mean nothing among the parameters.
PARAMS = {"count": jnp.ones((4, 8)), "nu": jnp.ones(8)}
ADAM = optax.adam(optax.linear_schedule(0.1, 0.0, 1000))
COMPRESSOR = dj.compression.bidirectional(dj.compression.block_quantize(2))
STEPS, PERIOD = 103, 4
RING = dj.topology.ring(2)


def workers_of(count):
    return dj.Workers(count, jax.devices()[:1])


def averaging(exchange=lambda inner: inner):
    return dj.average_parameters(
        period=PERIOD, exchange=exchange(dj.error_feedback(COMPRESSOR))
    )


def adaptive_rule(optimizer, different_data=False):
    correction = [dj.drift_correction(COMPRESSOR, period=PERIOD)] * different_data
    parts = optax.identity(), optimizer, averaging(dj.adaptive_momentum)
    return optax.chain(*correction, *parts)


def wrapped(inner_state, like):
    return optax.tree.zeros_like(like)._replace(inner_state=inner_state)


def restarted(adam):
    return adam[0]._replace(count=0 * adam[0].count), adam[1]


def from_adaptive(old, like):
    *correction, _, adam, exchange = old
    [(momentum, outer)] = exchange.outer
    summed = [SummedStepsState(x.count % PERIOD, x) for x in correction]
    exchange = exchange._replace(outer=((momentum.inner, outer),))
    return *summed, wrapped(restarted(adam), like[-2]), exchange


def from_streaming(old, like):
    adam, stream = old
    measured = stream.measured._replace(residual=like[1].measured.residual)
    return restarted(adam), stream._replace(residual=(), measured=measured)


# The earlier algorithm, the present one, and what becomes of the former's state.
CHANGES = {
    "adaptive": (adaptive_rule(ADAM), dj.send_less(ADAM, ratio=60), from_adaptive),
    "different data": (
        adaptive_rule(ADAM, different_data=True),
        dj.send_less(ADAM, ratio=30, different_data=True),
        from_adaptive,
    ),
    "streaming": (
        optax.chain(ADAM, dj.stream_changes(period=4, fragments=2)),
        dj.send_less(ADAM, ratio=30, streaming=True),
        from_streaming,
    ),
    "mean": (
        optax.chain(ADAM, averaging(dj.measure_agreement)),
        dj.send_less(ADAM, ratio=60),
        lambda old, like: (wrapped(old[0], like[0]), old[1]),
    ),
    "wrapper": (
        dj.d_psgd(ADAM, RING),
        dj.d_psgd(dj.for_workers(ADAM), RING),
        lambda old, like: (wrapped(old[0], like[0]), *old[1:]),
    ),
}


def start(tx, form):
    """Returns one worker's state."""
    if form == "linen":
        return (TrainState.create(apply_fn=None, params=PARAMS, tx=tx),)
    if form == "arrays":
        return PARAMS, tx.init(PARAMS)
    model = linear_layer(4, 8)
    objects = model, nnx.Optimizer(model, tx, wrt=nnx.Param)
    return nnx.split(objects) if form == "nnx.split" else objects


def opt_state_of(state):
    if isinstance(state[0], TrainState):
        return state[0].opt_state
    if isinstance(state[0], nnx.GraphDef):
        state = nnx.merge(*state)
    return values(state[1].opt_state) if isinstance(state[0], nnx.Module) else state[1]


def numbered(state):
    """Gives each array another value, and the counters those of a run."""
    numbers = itertools.count(1)

    def fill(path, x):
        if x.dtype != jnp.int32:
            return np.full(x.shape, next(numbers), x.dtype)
        counts_exchanges = "outer" in jax.tree_util.keystr(path)
        return np.full(x.shape, STEPS // PERIOD if counts_exchanges else STEPS, x.dtype)

    return jax.tree.map_with_path(fill, state)


def restored(old, like, folder, workers, **options):
    with Checkpoints(folder, workers_of(2)) as checkpoints:
        checkpoints.save(STEPS, *old)
    with Checkpoints(folder, workers) as checkpoints:
        state = checkpoints.restore(*like, **options).state
    return state if len(like) > 1 else (state,)


def migrated(old, like, folder, library):
    def as_saved(state):
        if isinstance(state[0], nnx.Module):
            return nnx.to_pure_dict(nnx.state(state))
        # Pickle cannot store the functions of a train state.
        return serialization.to_state_dict(state) if len(state) == 1 else state

    tree = jax.device_get(as_saved(old))
    if library == "flax":
        tree = serialization.msgpack_restore(serialization.to_bytes(tree))
    elif library == "pickle":
        tree = pickle.loads(pickle.dumps(tree))
    else:
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(folder / "state", tree)
            checkpointer.wait_until_finished()
            tree = checkpointer.restore(folder / "state")
    if not isinstance(like[0], nnx.Module):
        return dj.checkpoints.migrate(tree, like)
    state = nnx.clone(like)
    nnx.update(state, dj.checkpoints.migrate(tree, as_saved(like)))
    return state


def opened(before, after, form, way, folder):
    """Returns the stored, the initial, and the opened state of two workers."""
    workers = workers_of(2)
    old = numbered(workers.replicate(start(before, form)))
    like = workers.replicate(start(after, form))
    if way == "restore":
        found = restored(old, like, folder, workers)
    elif way == "abstract":
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), like)
        found = restored(old, shapes, folder, workers)
    else:
        found = migrated(old, like, folder, way)
    return [*map(opt_state_of, (old, like, found))]


def assert_same_leaves(found, expected):
    for x, y in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        np.testing.assert_array_equal(x, y, strict=True)


WAYS = [
    ("arrays", "restore"),
    ("arrays", "flax"),
    ("linen", "restore"),
    ("linen", "orbax"),
    ("nnx", "restore"),
    ("nnx", "flax"),
    ("nnx", "pickle"),
    ("nnx.split", "restore"),
    ("arrays", "abstract"),
]


@pytest.mark.each_commit
@pytest.mark.filterwarnings("ignore:Sharding info not provided")
@pytest.mark.parametrize(("form", "way"), WAYS)
@pytest.mark.parametrize("change", CHANGES)
def test_each_array_finds_its_place(change, form, way, tmp_path, caplog):
    before, after, convert = CHANGES[change]
    old, like, found = opened(before, after, form, way, tmp_path)
    assert_same_leaves(found, convert(old, like))
    ours = [x for x in caplog.records if x.name.startswith("decentral_jax")]
    said = [x.getMessage() for x in ours if x.levelno >= logging.WARNING]
    lost = {from_adaptive: "outer momentum", from_streaming: "residual"}.get(convert)
    assert [f"without its {lost}" in x for x in said] == [True] * bool(lost)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "form"),
    [
        ("adaptive", "linen"),
        ("different data", "nnx"),
        ("streaming", "linen"),
        ("mean", "nnx"),
    ],
)
def test_other_workers_get_the_moments_and_the_schedule(change, form, tmp_path):
    before, after, convert = CHANGES[change]
    old = numbered(workers_of(2).replicate(start(before, form)))
    like = workers_of(3).replicate(start(after, form))
    found = opt_state_of(restored(old, like, tmp_path, workers_of(3)))
    expected = convert(opt_state_of(old), opt_state_of(like))
    last = (jax.tree.map(lambda x: x[-1], state[-2]) for state in (found, expected))
    assert_same_leaves(*last)


@pytest.mark.parametrize(
    ("optimizer", "counts"),
    [
        (0.1, []),
        (optax.constant_schedule(0.1), [STEPS]),
        (dj.worker_adamw(optax.constant_schedule(0.1)), [0, STEPS]),
        (optax.lion(0.1), [0, STEPS]),
        (optax.adafactor(optax.constant_schedule(0.1)), [0, 0, STEPS]),
        (optax.adan(0.1), [0, 0]),
        (optax.contrib.muon(0.1), [0, 0, STEPS]),
    ],
    ids=["rate", "schedule", "worker_adamw", "lion", "adafactor", "adan", "muon"],
)
def test_only_the_counts_of_second_moments_restart(optimizer, counts, tmp_path):
    """The first count is that of `dj.for_workers`, if the optimizer gets it."""
    is_rate = not isinstance(optimizer, optax.GradientTransformation)
    before = adaptive_rule(optax.sgd(optimizer) if is_rate else optimizer)
    after = dj.send_less(optimizer, ratio=60)
    *_, found = opened(before, after, "arrays", "pickle", tmp_path)
    leaves = jax.tree.leaves(found[0])
    assert [x[0] for x in leaves if x.dtype == jnp.int32] == counts


@pytest.mark.slow
def test_the_steps_after_the_adaptive_rule_are_not_too_long(standard_promotion):
    """On noise, beside a run that has always had the present rule."""
    n, adam = 8, optax.adam(1e-3, b2=0.999)
    workers, params = workers_of(n), jnp.zeros(256)
    noise = normal((n, 1000, 256), seed=0)
    before, after = adaptive_rule(adam), dj.send_less(adam, ratio=60)

    def train(tx, state, gradients):
        def step(state, gradient):
            updates, opt_state = tx.update(gradient, state[1], state[0])
            return (state[0] + updates, opt_state), state[0]

        return workers.spmd(lambda *xs: jax.lax.scan(step, *xs))(state, gradients)

    def step_lengths(state):
        models = np.asarray(train(after, state, noise[:, :101])[1]).mean(0)
        return np.linalg.norm(np.diff(models[::20], axis=0), axis=1)

    def first(tx):
        return workers.replicate((params, tx.init(params)))

    old, _ = train(before, first(before), noise / n)  # as that rule divided them
    always, _ = train(after, first(after), noise)
    converted = dj.checkpoints.migrate(old, first(after))
    ratios = step_lengths(converted) / step_lengths(always)
    assert ratios.max() < 1.3
    assert ratios.min() > 0.4


@pytest.mark.parametrize("period", [1, 4, 14])
def test_a_correction_is_never_told_too_few_steps(period):
    """It would come out too large."""
    steps = np.arange(400)
    found = np.asarray(_steps_since_exchange(steps, steps // period))
    assert (found >= steps % period).all()
    assert (found == steps % period)[period * (period + 1) :].all()


@pytest.mark.parametrize("way", ["restore", "flax"])
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_the_moments_of_worker_adamw_widen(dtype, way, tmp_path):
    workers, tx = workers_of(2), dj.worker_adamw(0.1)
    params = optax.tree.cast(PARAMS, dtype)
    like = workers.replicate((params, tx.init(params)))
    expected = numbered(like)
    old = jax.tree.map(
        lambda x: x.astype(dtype) if x.dtype == jnp.float32 else x, expected
    )
    if way == "restore":
        assert_same_leaves(restored(old, like, tmp_path, workers), expected)
    else:
        assert_same_leaves(migrated(old, like, tmp_path, way), expected)


@pytest.mark.each_commit
@pytest.mark.parametrize(("form", "way"), [("nnx", "restore"), ("arrays", "flax")])
@pytest.mark.parametrize("when", ["every_step", "phase_end"])
def test_the_published_detag_asks_for_its_argument(when, form, way, tmp_path):
    ring = dj.topology.ring(4)
    published = dj.detag(ADAM, ring, as_published=True, when=when)
    with pytest.raises(ValueError, match="pass as_published=True"):
        opened(published, dj.detag(ADAM, ring), form, way, tmp_path / "default")
    old, _, found = opened(published, published, form, way, tmp_path / "remedy")
    assert_same_leaves(found, old)


@pytest.mark.parametrize("way", ["restore", "flax"])
@pytest.mark.parametrize(
    "other",
    [
        dj.send_less(optax.sgd(0.1, 0.9), ratio=60),
        dj.send_less(ADAM, ratio=30, different_data=True),
        dj.send_less(ADAM, ratio=30, streaming=True),
    ],
    ids=["optimizer", "different data", "streaming"],
)
def test_another_call_is_still_refused(other, way, tmp_path):
    with pytest.raises(ValueError, match=r"different model|must have the saved"):
        opened(adaptive_rule(ADAM), other, "arrays", way, tmp_path)


@pytest.mark.slow
def test_no_save_deletes_the_only_copy_of_the_outer_momentum(tmp_path):
    workers = workers_of(2)
    old, like = (workers.replicate(start(x, "arrays")) for x in CHANGES["adaptive"][:2])
    with Checkpoints(tmp_path, workers, keep=1) as checkpoints:
        checkpoints.save(1, *old)
    with Checkpoints(tmp_path, workers, keep=1) as checkpoints:
        state = checkpoints.restore(*like).state
        for step in 2, 3:
            checkpoints.save(step, *state)
    assert sorted(x.name for x in tmp_path.iterdir()) == ["1", "3"]
