"""A checkpoint continues with another number or arrangement of workers."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints, _other_workers
from decentral_jax.checkpoints._arrays import SavedArrays
from tests.support.checkpoint_states import assert_equal, example_state


def hidden(trace_workers):
    """An optimizer whose state holds the evaluation model."""
    trace = dj.traces.round_robin(trace_workers, 9)
    return dj.asynchronous(optax.sgd(0.1), trace)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "numbers"),
    [("momentum", (8, 4)), ("dsgt", (4, 8)), ("hidden", (8, 4)), ("hidden", (8, 1))],
)
def test_another_number_of_workers(tmp_path, caplog, numbers, name):
    """All workers start from the evaluated model with new trackers."""
    caplog.set_level("INFO", "decentral_jax")
    make = {
        "momentum": lambda n: optax.sgd(0.1, momentum=0.9),
        "dsgt": lambda n: dj.dsgt(0.1, dj.topology.ring(n)),
        "hidden": hidden,
    }[name]
    before, after = (dj.Workers(n) for n in numbers)
    params, opt_state = example_state(before, make(numbers[0]))
    model = before.gather(before.spmd(dj.eval_params)(opt_state, params))
    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(3, params, opt_state, data=[1, 2])
    tx = make(numbers[1])
    fresh = example_state(after, tx)
    with Checkpoints(tmp_path, after) as checkpoints:
        with pytest.raises(ValueError, match=r"pass init=tx\.init"):
            checkpoints.restore(*fresh)
        found = checkpoints.restore(*fresh, init=tx.init)
    assert found is not None
    assert (found.step, found.data, found.reset) == (3, [1, 2], True)
    assert "start from its evaluated model" in caplog.text
    expected = jax.tree.map(lambda x: np.stack([x[0]] * numbers[1]), model)
    assert_equal(jax.tree.map(np.asarray, found.params), expected)
    if name == "momentum":
        means = jax.tree.map(lambda x: jnp.stack([x.mean(0)] * numbers[1]), opt_state)
        assert_equal(found.opt_state, means)
    else:
        assert_equal(found.opt_state, after.spmd(tx.init)(found.params))


@pytest.mark.slow
@pytest.mark.parametrize("injected", [False, True])
def test_schedules_continue_with_other_workers(tmp_path, injected):
    make = optax.inject_hyperparams(optax.sgd) if injected else optax.sgd
    tx = optax.chain(optax.scale_by_adam(), make(optax.linear_schedule(1.0, 0.0, 100)))
    before, after = dj.Workers(8), dj.Workers(4)

    def initial(workers):
        params = workers.replicate(jnp.ones(3))
        return params, workers.spmd(tx.init)(params)

    params, opt_state = initial(before)
    opt_state = jax.tree.map(lambda x: x + 90 if x.dtype == jnp.int32 else x, opt_state)
    # Each worker has its own moments.
    mu = before.shard(np.arange(24, dtype=np.float32).reshape(8, 3))
    opt_state = opt_state[0]._replace(mu=mu), opt_state[1]
    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(90, params, opt_state)
    with Checkpoints(tmp_path, after) as checkpoints:
        found = checkpoints.restore(*initial(after), init=tx.init)
    moments, schedule = found.opt_state[0], found.opt_state[1]
    assert (moments.count == 90).all()
    np.testing.assert_array_equal(moments.mu, [[10.5, 11.5, 12.5]] * 4)
    # The state from which the next step reads its rate.
    read = schedule.hyperparams_states["learning_rate"] if injected else schedule[1]
    np.testing.assert_array_equal(read.count, [90] * 4)


STOPPING = {
    "D-PSGD": lambda rate, n: dj.d_psgd(rate, dj.topology.ring(n)),
    "QG-DSGDm": lambda rate, n: dj.qg_dsgdm(rate, dj.topology.ring(n)),
    "SlowMo": lambda rate, n: dj.slowmo(rate, period=2),
    "SlowMo's slow rate": lambda rate, n: dj.slowmo(1.0, period=2, slow_rate=rate),
    "DeTAG": lambda rate, n: dj.detag(rate, dj.topology.ring(n)),
    "DeTAG, as published": lambda rate, n: dj.detag(
        rate, dj.topology.ring(n), as_published=True, rounds=2
    ),
    "AMSGrad": lambda rate, n: dj.all_reduce_sgd(dj.amsgrad(rate)),
    "skipped steps": lambda rate, n: optax.chain(
        dj.operating_rates(optax.sgd(rate), rates=np.resize([1.0, 0.9], n)),
        dj.average_parameters(period=1),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STOPPING)
def test_no_algorithm_begins_its_schedule_again(tmp_path, name):
    """The rate is 0 from step 8 on, and the number of workers changes in step 24."""
    saved = None
    for n in (8, 4):
        workers = dj.Workers(n)
        tx = STOPPING[name](lambda step: jnp.where(step < 8, 0.1, 0.0), n)

        def step(params, opt_state, tx=tx):
            updates, opt_state = tx.update(jnp.ones_like(params), opt_state, params)
            return optax.apply_updates(params, updates), opt_state

        run = workers.spmd(step)
        state = workers.replicate(jnp.ones(3))
        state = state, workers.spmd(tx.init)(state)
        with Checkpoints(tmp_path, workers) as checkpoints:
            if saved is not None:
                state = checkpoints.restore(*state, init=tx.init).state
            for _ in range(24):
                state = run(*state)
            checkpoints.save(24 if saved is None else 48, *state)
        if saved is None:
            saved = state[0]
    assert (saved[0] < 0.9).all()
    np.testing.assert_allclose(state[0], saved[:4], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda rate, n: dj.defacto(rate, dj.topology.ring(n)),
        lambda rate, n: dj.detag(
            rate, dj.topology.ring(n), as_published=True, rounds=n // 2
        ),
    ],
)
def test_schedules_count_iterations_if_phases_become_longer(tmp_path, make):
    """The length of a phase may depend on the number of workers."""
    state, rates = None, []
    for n in (4, 8):
        workers = dj.Workers(n)
        tx = make(lambda step: jnp.asarray(step, float), n)

        def step(params, opt_state, tx=tx):
            updates, opt_state = tx.update(jnp.ones_like(params), opt_state, params)
            return optax.apply_updates(params, updates), opt_state, updates

        run, params = workers.spmd(step), workers.replicate(jnp.ones([]))
        first = params, workers.spmd(tx.init)(params)
        with Checkpoints(tmp_path, workers) as checkpoints:
            state = first
            if n == 8:
                state = checkpoints.restore(*first, init=tx.init).state
            for _ in range(40):
                *state, update = run(*state)
                rates.append(-float(update[0]))
            checkpoints.save(10 * n, *state)
    used = {i: rate for i, rate in enumerate(rates) if rate}
    assert len(used) > 8
    # The trackers begin anew, so the sizes of steps are approximately the rates.
    np.testing.assert_allclose(list(used.values()), list(used), rtol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "count"),
    [
        (dj.storm, lambda state: state.count),
        (
            functools.partial(dj.slowmo, period=2),
            lambda state: state[-1].outer[0].count,
        ),
        (
            lambda decay: optax.adamw(0.1, weight_decay=decay),
            lambda state: state[1].count,
        ),
    ],
    ids=["storm", "slowmo", "weight decay"],
)
def test_counters_of_schedules_continue(tmp_path, make, count):
    """Beside them, everything in the state is new."""
    tx = make(optax.linear_schedule(1.0, 0.0, 100))
    states = []
    for n in (8, 4):
        params = dj.Workers(n).replicate(jnp.ones(3))
        states.append((params, dj.Workers(n).spmd(tx.init)(params)))
    before = jax.tree.map(lambda x: x + 90 if x.dtype == jnp.int32 else x, states[0])
    with Checkpoints(tmp_path, dj.Workers(8)) as checkpoints:
        checkpoints.save(90, *before)
    with Checkpoints(tmp_path, dj.Workers(4)) as checkpoints:
        found = checkpoints.restore(*states[1], init=tx.init)
    np.testing.assert_array_equal(count(found.opt_state), [90] * 4)


@pytest.mark.slow
def test_old_workers_are_read_in_parts(tmp_path, monkeypatch):
    """All of them together may be larger than a device: only parameters are needed."""
    monkeypatch.setattr(_other_workers, "PART_BYTES", 100)
    read = []

    def record(saved, numbers):
        read.append(sum(saved.types[i].size for i in numbers))
        return original(saved, numbers)

    original = SavedArrays.read
    monkeypatch.setattr(SavedArrays, "read", record)
    tx = dj.d_psgd(optax.adam(0.1), dj.topology.complete(8))
    old = dj.Workers(8)
    params = {
        name: old.shard(np.full((8, 3), float(i))) for i, name in enumerate("abcd", 1)
    }
    state = params, old.spmd(tx.init)(params)
    new = dj.Workers(4)
    like = jax.tree.map(
        jnp.zeros_like, new.replicate({name: np.ones(3) for name in "abcd"})
    )
    with Checkpoints(tmp_path, old) as checkpoints:
        checkpoints.save(1, *state)
    with Checkpoints(tmp_path, new) as checkpoints:
        found = checkpoints.restore(like, new.spmd(tx.init)(like), init=tx.init)
    for i, name in enumerate("abcd", 1):
        np.testing.assert_array_equal(found.params[name], np.full((4, 3), i))
    assert max(read) == 8 * 3


@pytest.mark.slow
def test_axes_in_another_order(tmp_path):
    """The order of equal axes decides which worker is which."""
    sizes = {"x": 2, "y": 2}
    one, other = dj.Workers(sizes), dj.Workers(dict(reversed(sizes.items())))
    tx = optax.sgd(0.1)
    params = one.shard(jnp.arange(4.0).reshape(2, 2))
    with Checkpoints(tmp_path, one) as checkpoints:
        checkpoints.save(1, params, one.spmd(tx.init)(params))
    with Checkpoints(tmp_path, other) as checkpoints:
        found = checkpoints.restore(
            params, other.spmd(tx.init)(other.shard(params)), init=tx.init
        )
    assert found.reset
    np.testing.assert_array_equal(found.params, np.full((2, 2), 1.5))


@pytest.mark.slow
def test_levels_and_other_levels(tmp_path):
    """Named axes; different axes count as another number of workers."""
    hubs, flat = dj.Workers({"hub": 2, "worker": 2}), dj.Workers(4)
    tx = optax.sgd(0.1)
    params = hubs.shard(jnp.arange(12.0).reshape(2, 2, 3))
    with Checkpoints(tmp_path, hubs) as checkpoints:
        checkpoints.save(1, params, hubs.spmd(tx.init)(params))
        found = checkpoints.restore(params, hubs.spmd(tx.init)(params))
    assert found is not None
    assert_equal(found.params, params)
    other = flat.replicate(jnp.zeros(3))
    with Checkpoints(tmp_path, flat) as checkpoints:
        found = checkpoints.restore(other, flat.spmd(tx.init)(other), init=tx.init)
    assert found is not None
    np.testing.assert_array_equal(found.params, np.tile([4.5, 5.5, 6.5], (4, 1)))


@pytest.mark.slow
def test_an_injected_rate_that_has_no_effect_is_reported(tmp_path, caplog):
    """The state holds the rate, unless it is a schedule."""
    caplog.set_level("INFO", "decentral_jax")
    workers, params = dj.Workers(2), jnp.ones(3)

    def example_state(rate):
        tx = optax.inject_hyperparams(optax.sgd)(rate)
        return workers.replicate((params, tx.init(params)))

    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(1, *example_state(0.5))
        checkpoints.restore(*example_state(0.5))
        assert "continues with" not in caplog.text
        found = checkpoints.restore(*example_state(0.25))
        assert "learning_rate continues with 0.5, although" in caplog.text
        assert found.opt_state.hyperparams["learning_rate"][0] == 0.5
        caplog.clear()
        shapes = jax.eval_shape(lambda: example_state(0.25))
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=workers.sharding),
            shapes,
        )
        assert checkpoints.restore(*shapes).step == 1
        assert "continues with" not in caplog.text
        checkpoints.save(2, *example_state(optax.linear_schedule(1.0, 0.0, 10)))
        checkpoints.restore(*example_state(optax.linear_schedule(0.5, 0.0, 10)))
        assert "continues with" not in caplog.text


@pytest.mark.medium
def test_keys_among_the_parameters_differ_between_workers(tmp_path):
    tx, params = optax.identity(), {"w": jnp.ones(1), "key": jax.random.key(0)}
    before, after = dj.Workers(2), dj.Workers(4)
    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(1, *map(before.replicate, (params, tx.init(params))))
    with Checkpoints(tmp_path, after) as checkpoints:
        like = map(after.replicate, (params, tx.init(params)))
        found = checkpoints.restore(*like, init=tx.init)
    assert len(np.unique(after.gather(found.params["key"]), axis=0)) == 4


def test_a_state_that_only_some_workers_share_becomes_the_mean(tmp_path):
    tx, before, after = optax.trace(0.9), dj.Workers(4), dj.Workers(2)
    momentum = optax.TraceState(before.shard(jnp.array([[1.0], [1.0], [2.0], [3.0]])))
    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(1, before.replicate(jnp.ones(1)), momentum)
    fresh = after.replicate((jnp.ones(1), tx.init(jnp.ones(1))))
    with Checkpoints(tmp_path, after) as checkpoints:
        found = checkpoints.restore(*fresh, init=tx.init)
    np.testing.assert_array_equal(found.opt_state.trace, 1.75)


WITH_ADAM = {
    "worker_adamw": lambda n: dj.d_psgd(dj.worker_adamw(0.05), dj.topology.complete(n)),
    "for_workers": lambda n: dj.d_psgd(
        dj.for_workers(optax.adamw(0.05)), dj.topology.complete(n)
    ),
    # The ratio changes, too.
    "send_less": lambda n: dj.send_less(optax.adamw(0.05), ratio=30 if n == 8 else 45),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "numbers"),
    [("worker_adamw", (8, 4)), ("for_workers", (2, 8)), ("send_less", (8, 4))],
)
@pytest.mark.usefixtures("standard_promotion")
def test_the_loss_does_not_jump_with_other_workers(tmp_path, name, numbers):
    """Near the optimum, a new Adam would take steps of the full learning rate."""
    rng = np.random.default_rng(0)
    optimum = rng.standard_normal(100, np.float32)
    losses = []
    for n, steps in zip(numbers, (300, 20), strict=True):
        workers = dj.Workers(n, jax.devices()[:1])
        tx = WITH_ADAM[name](n)

        def step(state, noise, tx=tx):
            params, opt_state = state
            updates, opt_state = tx.update(params - optimum + noise, opt_state, params)
            return (params + updates, opt_state), params

        state = workers.replicate((0 * optimum, tx.init(0 * optimum)))
        with Checkpoints(tmp_path, workers) as checkpoints:
            if found := checkpoints.restore(*state, init=tx.init):
                state = found.state
            noise = 0.01 * rng.standard_normal((n, steps, 100), np.float32)
            train = workers.spmd(lambda *xs, step=step: jax.lax.scan(step, *xs))
            state, models = train(state, noise)
            checkpoints.save(300, *state)
        errors = np.asarray(models).mean(0)[-20:] - optimum
        losses.append((errors**2).mean(1).max())
    assert losses[1] < 5 * losses[0]


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "rows",
    [np.float32([[1], [np.inf]]), np.int8([[1], [2]])],
    ids=["overflow", "quantized"],
)
def test_a_state_without_a_mean_starts_anew(tmp_path, rows):
    before, after = dj.Workers(2), dj.Workers(4)

    def init(params):
        return optax.TraceState(jnp.zeros(1, rows.dtype))

    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(1, before.replicate(jnp.ones(1)), optax.TraceState(rows))
    with Checkpoints(tmp_path, after) as checkpoints:
        like = after.replicate((jnp.ones(1), init(None)))
        found = checkpoints.restore(*like, init=init)
    np.testing.assert_array_equal(found.opt_state.trace, 0)


@pytest.mark.each_commit
@pytest.mark.parametrize("make_key", [jax.random.key, jax.random.PRNGKey])
@pytest.mark.parametrize("old_workers", [1, 2])
def test_keys_differ_between_workers_as_at_the_start(tmp_path, old_workers, make_key):
    """All keys of a single worker are equal, which says nothing about more workers."""

    def state(workers, seed):
        n = workers.num_workers
        seeds = {"own": seed + np.arange(n), "common": np.full(n, seed)}
        return workers.shard(jax.tree.map(jax.vmap(make_key), seeds))

    before, after = dj.Workers(old_workers), dj.Workers(4)
    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(1, state(before, 7))
    with Checkpoints(tmp_path, after) as checkpoints:
        found = checkpoints.restore(state(after, 0), parts=lambda state: [])
    keys = after.gather(found.state)
    assert len(np.unique(keys["own"], axis=0)) == 4
    np.testing.assert_array_equal(keys["common"], [jax.random.PRNGKey(7)] * 4)


class DirectionState(NamedTuple):
    """A state of the user's own, with moments that are relative to its directions."""

    directions: jax.Array
    inner_state: optax.OptState


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "dtype", ["float32", pytest.param("bfloat16", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(
    ("shape", "axis", "differ"),
    [
        ((6, 3), 1, True),
        ((2, 3, 6), 3, True),
        ((6,), 1, True),
        ((6, 3), 1, False),
        ((6, 3), None, True),
    ],
)
def test_unit_vectors_are_never_averaged(shape, axis, differ, dtype, tmp_path):
    """Their moments begin anew with them, and the schedule continues."""
    inner = optax.adam(optax.constant_schedule(0.1))

    def init(params):
        return DirectionState(jnp.zeros(shape, dtype), inner.init(params))

    before, after = (dj.Workers(n, jax.devices()[:1]) for n in (4, 2))
    start = jnp.ones(3), init(jnp.ones(3))
    directions = np.random.default_rng(0).normal(size=(4, *shape))
    if axis is not None:
        directions /= np.linalg.norm(directions, axis=axis, keepdims=True)
    directions = directions if differ else directions[[0] * 4]
    params, state = before.replicate(jax.tree.map(jnp.ones_like, start))
    state = state._replace(directions=before.shard(directions.astype(dtype)))
    with Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(1, params, state)
    found = Checkpoints(tmp_path, after).restore(*after.replicate(start), init=init)
    directions, (adam, schedule) = found.opt_state
    continues = axis is None or not differ
    assert [x.any() for x in (directions, adam.count, adam.mu)] == [continues] * 3
    assert schedule.count.all()
