"""Programs in which workers would run different collectives fail before they run."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from tests.support.tiers import slow_except

N = 8
RING = dj.topology.ring(N)
ONE_PEER = dj.topology.one_peer_exponential(N)
BLOCK = dj.compression.random_block(4)
LAYOUTS = (8, 2, 1)


def workers_on(num_devices):
    return dj.Workers(N, devices=jax.devices()[:num_devices])


def keep_state_where_not_finite(tx, agree=False):
    """Keeps old parameters and state, as in Flax's recipe for loss scaling."""

    def step(params, state, target):
        grads = params - target
        updates, new_state = tx.update(grads, state, params)
        is_finite = jnp.isfinite(grads).all()
        if agree:
            is_finite = dj.average(is_finite.astype(jnp.float32)) == 1

        def keep(new, old):
            return jnp.where(is_finite, new, old)

        new = optax.apply_updates(params, updates)
        kept = jax.tree.map(keep, new_state, state)
        return jax.tree.map(keep, new, params), kept

    return step


def run(workers, step, tx):
    params, state = workers.replicate((jnp.zeros(12), tx.init(jnp.zeros(12))))
    return workers.spmd(step)(params, state, jnp.zeros((N, 12)))


COUNTING = {
    "one_peer": dj.d_psgd(0.1, ONE_PEER),
    "local_sgd": dj.local_sgd(0.1, period=4),
    "random_block": dj.detached_sgd(
        optax.sgd(0.1, momentum=0.9), BLOCK, variant="DEF-A"
    ),
    "detag": dj.detag(0.1, RING, as_published=True, rounds=3),
    "hidden in a chain": optax.chain(optax.clip(1.0), dj.d_psgd(0.1, ONE_PEER)),
}


@pytest.mark.parametrize("num_devices", LAYOUTS)
@pytest.mark.parametrize("name", COUNTING)
def test_a_counter_that_one_worker_does_not_advance_is_refused(name, num_devices):
    tx = COUNTING[name]
    with pytest.raises(ValueError, match=r"step counter .*count must be equal"):
        run(workers_on(num_devices), keep_state_where_not_finite(tx), tx)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "num_devices"),
    [
        ("one_peer", 8),
        ("local_sgd", 2),
        ("random_block", 1),
        ("detag", 2),
        ("hidden in a chain", 1),
    ],
)
def test_a_counter_that_all_workers_do_not_advance_is_accepted(name, num_devices):
    tx = COUNTING[name]
    step = keep_state_where_not_finite(tx, agree=True)
    params, _ = run(workers_on(num_devices), step, tx)
    assert np.isfinite(params).all()


@pytest.mark.slow
def test_an_unused_counter_may_lag():
    """On a ring, every step sends the same messages, regardless of the counter."""
    tx = dj.d_psgd(0.1, RING)
    params, _ = run(workers_on(8), keep_state_where_not_finite(tx), tx)
    assert np.isfinite(params).all()


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", LAYOUTS)
def test_multi_steps_that_skip_one_worker_are_refused(num_devices):
    inner = dj.d_psgd(0.1, RING)
    tx = optax.MultiSteps(inner, 2, should_skip_update_fn=optax.skip_not_finite)

    def step(params, state, target):
        with jax.numpy_dtype_promotion("standard"):
            updates, state = tx.update(params - target, state, params)
        return optax.apply_updates(params, updates), state

    with pytest.raises(ValueError, match="condition of a branch must be equal"):
        run(workers_on(num_devices), step, tx)


def branch(x):
    return lax.cond(x.sum() > 0, lambda x: dj.average(x), lambda x: x, x)


def branch_in_scan(x):
    def body(carry, _):
        return branch(carry), None

    return lax.scan(body, x, length=2)[0]


def branch_of_carried_data(x):
    """The condition differs between workers only in the second iteration."""

    def body(carry, _):
        y, condition = carry
        y = lax.cond(condition > 0, lambda y: dj.mix(y, RING), lambda y: y, y)
        return (y, x.sum()), None

    return lax.scan(body, (x, jnp.ones([])), length=2)[0][0]


def branch_by_number(x):
    return lax.cond(dj.worker_index() > 3, lambda x: dj.average(x), lambda x: x, x)


def loop(x):
    return lax.while_loop(lambda x: x.sum() < 1, lambda x: dj.average(x) + 1, x)


def round_by_data(x):
    return dj.mix(x, ONE_PEER, step=x[0].astype(jnp.int32))


def in_nested_jit(x):
    return jax.jit(jax.checkpoint(branch))(x)


@pytest.mark.parametrize("dtype", [bool, jnp.int32])
@pytest.mark.parametrize("shape", [(), (1,)])
def test_a_flag_that_one_worker_does_not_turn_is_refused(dtype, shape):
    def step(due, x):
        y = lax.cond(due.any(), lambda: dj.average(x), lambda: x)
        return jnp.where(jnp.isfinite(x), jnp.logical_not(due).astype(dtype), due), y

    with pytest.raises(ValueError, match="step counter that the function returns"):
        workers_on(8).spmd(step).lower(jnp.zeros((N, *shape), dtype), jnp.ones(N))


@pytest.mark.parametrize("num_devices", LAYOUTS)
@pytest.mark.parametrize(
    "fn",
    [
        *(branch, branch_in_scan, branch_of_carried_data, branch_by_number),
        *(loop, round_by_data, in_nested_jit),
    ],
)
def test_collectives_that_depend_on_local_data_are_refused(fn, num_devices):
    with pytest.raises(ValueError, match="must be equal on all workers"):
        workers_on(num_devices).spmd(fn).lower(jnp.ones((N, 3)))


def test_a_loss_that_would_separate_equal_models(standard_promotion):
    """Iterate averaging never brings them together again."""
    plateau = optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau())
    tx = dj.sgd_ia(plateau, ratio=2)

    def step(x):
        return tx.update(x, tx.init(x), x, value=x.sum())[0]

    with pytest.raises(ValueError, match="value must be equal on all workers"):
        workers_on(1).spmd(step).lower(jnp.ones((N, 3)))


PLATEAU = optax.contrib.reduce_on_plateau()
READERS = {
    "plateau": optax.chain(optax.adam(0.1), PLATEAU),
    "polyak": optax.polyak_sgd(),
    "momo": optax.contrib.momo(),
}
MEANS = {
    "exact": dj.average_gradients(),
    "int4": dj.average_gradients(wire_dtype="int4"),
    "algorithm": dj.all_reduce_sgd(optax.adam(0.1)),
}


def trace_with_loss(tx, value_of, num_devices=1):
    """Traces steps in a loop, which also report on the loss and the updates."""

    def step(carry, target):
        x, state = carry
        loss = jnp.sum((x - target) ** 2)
        updates, state = tx.update(x - target, state, x, value=value_of(loss))
        report = jnp.stack([loss, loss * jnp.linalg.norm(updates)])
        return (x + updates, state), report

    def train(targets):
        return dj.scan(step, (targets[0], tx.init(targets[0])), targets)

    jax.eval_shape(workers_on(num_devices).spmd(train), jnp.ones((N, 2, 3)))


@pytest.mark.parametrize("num_devices", slow_except([1, 8], 1))
@pytest.mark.parametrize("reader", slow_except(READERS, "plateau"))
@pytest.mark.parametrize("mean", slow_except(MEANS, "exact"))
def test_so_would_one_that_is_read_later_in_a_chain(
    mean, reader, num_devices, standard_promotion
):
    tx = optax.chain(MEANS[mean], READERS[reader])
    with pytest.raises(ValueError, match=r"pass value=dj\.average\(loss\)"):
        trace_with_loss(tx, lambda loss: loss, num_devices)
    trace_with_loss(tx, dj.average, num_devices)


@pytest.mark.medium
@pytest.mark.parametrize(
    "tx",
    [
        *MEANS.values(),
        dj.d_psgd(READERS["plateau"], RING),
        dj.local_sgd(READERS["plateau"], period=1, wire_dtype="int4"),
        optax.chain(READERS["plateau"], dj.average_gradients()),
    ],
)
def test_a_loss_that_separates_no_models_is_allowed(tx, standard_promotion):
    trace_with_loss(tx, lambda loss: loss)


def test_tokens_are_data_too():
    def step(x, tokens):
        return lax.cond((tokens == 0).any(), lambda: dj.average(x), lambda: x)

    tokens = jnp.arange(2 * N, dtype=jnp.int32).reshape(N, 2)
    with pytest.raises(ValueError, match="must be equal on all workers"):
        workers_on(1).spmd(step).lower(jnp.ones(N), tokens)


def branch_on_common_data(x):
    return lax.cond(dj.average(x).sum() > 0, lambda x: dj.average(x), lambda x: x, x)


def branch_without_collectives(x):
    return dj.average(lax.cond(x.sum() > 0, lambda x: x, lambda x: -x, x))


def branch_on_a_counter(x):
    def body(count, _):
        y = lax.cond(count % 2 == 0, lambda x: dj.average(x), lambda x: x, x)
        return count + 1, y

    return lax.scan(body, 0, length=3)[1].sum(0)


def a_fixed_loop(x):
    return lax.fori_loop(0, 3, lambda _, x: dj.mix(x, RING), x)


def converged(x):
    return lax.while_loop(
        lambda x: dj.consensus_distance(x) > 1e-3, lambda x: dj.mix(x, RING), x
    )


def missing_workers(x):
    active = dj.sample_active(3, missing=2)
    return dj.mix(x, RING, active=active)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fn",
    [
        *(branch_on_common_data, branch_without_collectives, branch_on_a_counter),
        *(a_fixed_loop, converged, missing_workers),
    ],
)
def test_equal_conditions_run_alike_in_all_layouts(fn):
    x = np.random.default_rng(0).normal(size=(N, 3)).astype(np.float32)
    expected = jax.vmap(fn, axis_name="workers")(x)
    for num_devices in LAYOUTS:
        found = workers_on(num_devices).spmd(fn)(x)
        np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.slow
def test_a_mean_over_one_axis_after_the_other_is_equal_on_all_workers():
    hubs = dj.Workers({"hub": 4, "worker": 2})

    def step(x, axes):
        mean = x
        for axis in axes:
            mean = dj.average(mean, axis)
        return lax.cond(mean > 0, lambda: dj.average(x, ("hub", "worker")), lambda: x)

    step = hubs.spmd(step, static_argnames="axes")
    x = jnp.arange(8.0).reshape(4, 2)
    np.testing.assert_array_equal(step(x, ("worker", "hub")), np.full((4, 2), 3.5))
    with pytest.raises(ValueError, match="must be equal on all workers"):
        step(x, ("worker",))


def several(tx, params, axes_of):
    """A step of several models per worker, and the state of their optimizers."""

    def one(params, state, target):
        updates, state = tx.update(params - target, state, params)
        return optax.apply_updates(params, updates), state

    def step(params, state, target):
        axes = 0, axes_of(state)
        return jax.vmap(one, in_axes=(*axes, None), out_axes=axes)(
            params, state, target
        )

    axes = axes_of(jax.eval_shape(tx.init, params[0]))
    return step, jax.vmap(tx.init, out_axes=axes)(params)


@pytest.mark.slow
def test_several_models_per_worker():
    """They share the step counter, and so exchange together."""
    workers, tx = workers_on(2), COUNTING["local_sgd"]
    starts = jnp.arange(36.0).reshape(3, 12)
    targets = jnp.arange(96.0).reshape(N, 12)

    def run(params, axes_of):
        step, state = several(tx, params, axes_of)
        step, carry = workers.spmd(step), workers.replicate((params, state))
        for _ in range(4):
            carry = step(*carry, targets)
        return workers.gather(carry[0])

    def floating(state):
        return jax.tree.map(lambda x: 0 if x.dtype == jnp.float32 else None, state)

    together = run(starts, floating)
    alone = [run(start[None], floating)[:, 0] for start in starts]
    np.testing.assert_allclose(together, np.stack(alone, 1), rtol=1e-6)
    with pytest.raises(ValueError, match=r"single number, got shape \(3,\)"):
        run(starts, lambda state: jax.tree.map(lambda _: 0, state))


@pytest.mark.slow
def test_unrelated_counters_may_differ():
    """Communication does not depend on counters such as that of refused gradients."""
    tx = optax.chain(dj.zero_nonfinite_updates(), dj.d_psgd(0.1, ONE_PEER))

    def step(params, state, target):
        updates, state = tx.update(params - target, state, params)
        return optax.apply_updates(params, updates), state

    params, state = workers_on(8).replicate((jnp.zeros(3), tx.init(jnp.zeros(3))))
    targets = jnp.zeros((N, 3)).at[2].set(jnp.nan)
    params, state = workers_on(8).spmd(step)(params, state, targets)
    np.testing.assert_array_equal(state[0].refused, np.arange(N) == 2)
    assert np.isfinite(params).all()


def test_errors_of_the_function_are_passed_on():
    with pytest.raises(ZeroDivisionError):
        workers_on(8).spmd(lambda x: x / (1 // 0))(jnp.ones(N))


def _in_a_branch(reference, value):
    lax.cond(value > 0, lambda: reference.__setitem__(..., 1.0), lambda: None)


# Ways in which a value reaches a mutable array.
WRITES = {
    "set": lambda reference, value: reference.__setitem__(..., value),
    "add": lambda reference, value: jax.ref.addupdate(reference, ..., value),
    "in a jit": jax.jit(lambda reference, value: reference.__setitem__(..., value)),
    "in a branch": _in_a_branch,
    "in a loop": lambda reference, value: lax.fori_loop(
        0, 2, lambda *_: reference.__setitem__(..., value), None
    ),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_a_mutable_array_carries_what_was_written(write, standard_promotion):
    def traced(prepare, afterward=lambda reference: None):
        def step(x):
            reference = jax.new_ref(jnp.float32(0))
            write(reference, prepare(x.max()))
            afterward(reference)
            return lax.cond(reference[...] > 3, dj.average, lambda x: x, x)

        return workers_on(N).spmd(step).trace(np.zeros((N, 2), "float32"))

    with pytest.raises(ValueError, match="the condition of a branch must be equal"):
        traced(lambda value: value)
    traced(dj.average)
    traced(lambda value: value, lambda reference: reference.__setitem__(..., 4.0))
