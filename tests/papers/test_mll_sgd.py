"""Multi-Level Local SGD: its default call, its traffic, rates, and uneven hubs."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.reference import integers, local_updates
from tests.support.layouts import LAYOUTS, equations, nested_vmap, primitives
from tests.support.registry import UNEVEN
from tests.support.small_runs import BYTES, HUBS, TARGETS, exchanges, path
from tests.support.tiers import slow_except
from tests.support.trajectories import assert_follows, schedule


def test_the_default_call_follows_the_reference(x64):
    """All workers step in each tick, and have equal shares."""
    hubs, shares = dj.topology.ring(4), np.full((4, 2), 1 / 8)

    def reference(gradient, start, rate, steps):
        return local_updates.multi_level(
            *(gradient, start, hubs.matrix, shares, lambda t, i: True, rate, steps),
            tau=2,
            q=3,
            momentum=0.9,
        )

    tx = dj.mll_sgd(optax.sgd(schedule, momentum=0.9), hubs, tau=2, q=3)
    assert_follows(tx, reference, HUBS)


def test_traffic_of_hubs_and_workers():
    """Over q tau ticks, each level sends exactly the bytes of its formula."""
    tau, q, n = 3, 4, 5
    tx = dj.mll_sgd(0.1, dj.topology.ring(6), tau=tau, q=q)
    found = exchanges(tx, {"hub": 6, "worker": n}, 2 * q * tau)
    inside = 2 * BYTES * (n - 1) / n
    for t, sent in enumerate(found, start=1):
        if t % (q * tau) == 0:
            # A hub has two neighbors, and each worker sends a part of the model.
            assert sent.pop(("ppermute", "hub")) == 2 * BYTES / n
            assert sum(sent.values()) == pytest.approx(inside)
            assert {axis for _, axis in sent} == {"worker"}
        elif t % tau == 0:
            assert sent == {("all-reduce", "worker"): pytest.approx(inside)}
        else:
            assert sent == {}


RATES = np.array([[0.1, 0.7], [1 / 3, 1], [0.25, 0.999], [0.3, 1e-3]])


def even_steps(rates, tau, q, ticks, first_tick=0):
    """Returns whether each worker takes a step, `[workers, ticks]`."""
    tx = dj.mll_sgd(1.0, dj.topology.ring(4), tau=tau, q=q, rates=rates, skips="even")

    def takes_steps(x):
        def tick(state, _):
            return tx.update(x, state, x)[1], dj.uses_gradient(tx, state)

        first, *others = tx.init(x)
        start = first._replace(count=jnp.int32(first_tick)), *others
        return jax.lax.scan(tick, start, length=ticks)[1]

    found = jax.jit(nested_vmap(takes_steps, HUBS))(np.ones((4, 2), "float32"))
    return np.reshape(np.asarray(found), (8, ticks))


@pytest.mark.parametrize(("tau", "q"), slow_except([(4, 1), (1, 1), (5, 3)], (4, 1)))
def test_even_steps_are_even_and_follow_no_cycle_of_the_data(tau, q):
    steps, rates = even_steps(RATES, tau, q, 25200), RATES.reshape(8, 1)
    for period in tau, q * tau:
        work = steps.reshape(8, -1, period).sum(-1)
        assert (np.abs(work - period * rates) < 1).all()
    for cycle in range(1, 11):
        frequencies = steps.reshape(8, -1, cycle).mean(1)
        np.testing.assert_allclose(frequencies - rates, 0, atol=0.01)
    with pytest.raises(ValueError, match=r"skips.*'random'.*'even'"):
        dj.mll_sgd(1.0, dj.topology.ring(4), tau=2, q=1, skips="evenly")


@pytest.mark.medium
def test_workers_of_one_rate_skip_different_ticks():
    working = even_steps(0.5, 4, 1, 400).sum(0)
    assert 3 <= working.min() <= working.max() <= 5


@pytest.mark.medium
def test_a_stored_run_with_one_fixed_phase_keeps_it():
    """Its field `shares_time` has the initial value, but its count has not."""
    expected = [
        [integers.takes_even_step(p, t) for t in range(1, 2000)] for p in RATES.flat
    ]
    np.testing.assert_array_equal(even_steps(RATES, 2, 1, 1999, first_tick=1), expected)


def rising(count):
    return 1 + count.astype("float32")


SCHEDULED = {
    "SGD": optax.sgd(rising),
    "Adam": optax.adam(rising, b1=0.5, b2=0.5),
    "injected": optax.inject_hyperparams(optax.sgd)(rising),
    "for_workers": dj.for_workers(optax.sgd(rising)),
    "guarded": optax.apply_if_finite(optax.masked(optax.sgd(rising), True), 1),
}


@pytest.mark.each_commit
@pytest.mark.parametrize("skips", slow_except(["even", "random"], "even"))
@pytest.mark.parametrize("name", slow_except(SCHEDULED, "Adam"))
def test_schedules_count_ticks(name, skips, standard_promotion):
    """Adam's own count must still be that of its moments."""
    ring, ticks = dj.topology.ring(4), 30
    tx = dj.mll_sgd(SCHEDULED[name], ring, tau=99, q=1, rates=RATES, skips=skips)

    def worker(x):
        def tick(state, _):
            updates, new = tx.update(-x, state, x)
            return new, (updates, dj.uses_gradient(tx, state))

        return jax.lax.scan(tick, tx.init(x), length=ticks)[1]

    updates, steps = jax.jit(nested_vmap(worker, HUBS))(np.ones((4, 2), "float32"))
    expected = np.asarray(steps) * np.arange(1, ticks + 1)
    np.testing.assert_allclose(updates, expected, rtol=1e-5)


def test_workers_operate_at_their_rates():
    """Workers step with the frequency of their rate; skipped steps keep the state."""
    rates = np.array([[0.1, 0.9], [0.5, 1.0]])
    tx = dj.operating_rates(
        optax.sgd(1.0, momentum=0.5), rates=rates, axis_name=("hub", "worker")
    )

    def worker(g):
        def tick(carry, _):
            params, state = carry
            updates, new = tx.update(g, state, params)
            kept = jnp.array_equal(new.inner[0].trace, state.inner[0].trace)
            return (params + updates, new), (updates == 0, kept)

        start = jnp.float32(0), tx.init(jnp.float32(0))
        return jax.lax.scan(tick, start, length=4000)[1]

    run = jax.jit(nested_vmap(worker, {"hub": 2, "worker": 2}))
    rested, kept = jax.device_get(run(np.ones((2, 2))))
    deviation = np.sqrt(rates * (1 - rates) / 4000)
    assert (np.abs(np.mean(~rested, -1) - rates) <= 4 * deviation).all()
    # With a constant gradient, momentum changes in every step until it converges.
    np.testing.assert_array_equal(rested[..., :20], kept[..., :20])
    # Draws are independent of each other.
    moves = ~rested.reshape(4, -1)[:3]
    assert np.abs(np.corrcoef(moves) - np.eye(3)).max() < 4 / np.sqrt(4000)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_operating_workers_are_equal_in_all_layouts(layout):
    shape = {"hub": 2, "worker": 4}
    tx = dj.operating_rates(optax.sgd(1.0), rates=0.5, axis_name=tuple(shape))

    def worker(g):
        return path(tx, lambda _: g, jnp.zeros_like(g), 20, shape)

    ones = jnp.ones(8)
    here = np.asarray(LAYOUTS[layout](worker, shape)(ones))
    np.testing.assert_array_equal(here, LAYOUTS["vmap"](worker, shape)(ones))
    assert 0.3 < -here[:, -1].mean() / 20 < 0.7


@pytest.mark.slow
def test_padding_workers_have_no_influence():
    """Sub-networks of two workers and of one, which a fourth worker pads."""
    shares = [[0.2, 0.3], [0.5]]
    tx = dj.mll_sgd(
        0.1,
        dj.topology.path(2),
        tau=1,
        q=1,
        rates=[[1.0, 1.0], [1.0]],
        shares=shares,
    )

    def worker(x):
        updates, _ = tx.update(jnp.zeros(()), tx.init(x), x)
        return x + updates

    mapped = nested_vmap(worker, {"hub": 2, "worker": 2})
    found = mapped(jnp.array([[1.0, 2.0], [4.0, jnp.nan]]))
    assert np.isnan(found[1, 1])  # because the update is added to its own NaN
    inside = np.array([(0.2 * 1 + 0.3 * 2) / 0.5, 4.0])
    np.testing.assert_allclose(found[:, 0], [inside.mean()] * 2, rtol=1e-6)


@pytest.mark.slow
def test_the_weighted_mean_is_kept(x64):
    """Gossip between hubs preserves the mean that is weighted with shares."""
    shares = np.random.default_rng(0).dirichlet(np.ones(8)).reshape(4, 2)
    tx = dj.multi_level(dj.topology.path(4), tau=1, q=1, shares=shares)

    def worker(x):
        return path(tx, jnp.zeros_like, x, 60, HUBS)[-1]

    found = np.asarray(jax.jit(nested_vmap(worker, HUBS))(TARGETS.reshape(4, 2, 3)))
    mean = np.einsum("hw,hwd->d", shares, TARGETS.reshape(4, 2, 3))
    np.testing.assert_allclose(np.einsum("hw,hwd->d", shares, found), mean, atol=1e-14)
    hubs = dj.topology.reweighted(dj.topology.path(4), shares.sum(1)).matrix
    inside = np.einsum("hw,hwd->hd", shares, TARGETS.reshape(4, 2, 3))
    inside /= shares.sum(1, keepdims=True)
    expected = np.linalg.matrix_power(hubs, 60) @ inside
    np.testing.assert_allclose(found[:, 0], expected, atol=1e-14)
    np.testing.assert_allclose(found[:, 1], expected, atol=1e-14)


@pytest.mark.parametrize("shares", [None, UNEVEN])
def test_hubs_follow_a_schedule(shares, x64):
    """The k-th exchange between hubs is the schedule's k-th round."""
    pairs = dj.topology.random_matching(4)[0]  # not connected alone
    graphs = dj.topology.ring(4), dj.topology.path(4), pairs
    tau, q = 2, 2
    tx = dj.multi_level(dj.topology.schedule(graphs), tau=tau, q=q, shares=shares)

    def worker(x):
        return path(tx, jnp.zeros_like, x, 4 * q * tau, HUBS)

    x = TARGETS.reshape(4, 2, 3)
    found = np.asarray(jax.jit(nested_vmap(worker, HUBS))(x))
    share = np.full((4, 2), 1 / 8) if shares is None else shares
    z = np.einsum("hw,hwd->hd", share / share.sum(1, keepdims=True), x)
    for tick in range(tau, 4 * q * tau + 1):
        if tick % (q * tau) == 0:
            graph = graphs[(tick // (q * tau) - 1) % 3]
            z = dj.topology.reweighted(graph, share.sum(1)).matrix @ z
        for i in range(2):
            np.testing.assert_allclose(found[:, i, tick - 1], z, atol=1e-14)


def test_traffic_of_complete_hub_graphs():
    """On a complete hub graph, each worker all-reduces its part of the model."""
    found = exchanges(dj.hl_sgd(0.1, 6, tau=1, q=2), {"hub": 6, "worker": 5}, 2)
    assert found[1].pop(("all-reduce", "hub")) == pytest.approx(2 * BYTES / 5 * 5 / 6)
    assert {axis for _, axis in found[1]} == {"worker"}


def test_hubs_pack_small_leaves():
    """Also with one device per hub, each neighbor receives one message."""
    tx = dj.multi_level(dj.topology.ring(4), tau=1, q=1)

    def worker(x):
        return tx.update(x, tx.init(x), x)[0]

    x = {"a": jnp.zeros((8, 2)), "b": jnp.zeros((8, 3))}
    assert primitives(LAYOUTS["folded_4"](worker, HUBS), x)["ppermute"] == 2


@pytest.mark.slow
def test_another_seed_activates_other_workers():
    def operating(seed):
        tx = dj.mll_sgd(0.1, dj.topology.ring(4), tau=2, q=1, rates=0.5, seed=seed)

        def worker(g):
            return tx.update(g, tx.init(g), g)[0]

        return nested_vmap(worker, {"hub": 4, "worker": 16})(jnp.ones((4, 16)))

    np.testing.assert_array_equal(operating(3), operating(3))
    assert not np.array_equal(operating(3), operating(4))


@pytest.mark.slow
def test_extra_arguments_reach_the_optimizer():
    def update(updates, state, params=None, *, value, **extra_args):
        del params, extra_args
        return value * updates, state

    inner = optax.GradientTransformationExtraArgs(lambda _: optax.EmptyState(), update)
    tx = dj.operating_rates(inner, rates=1.0)

    def worker(g):
        return tx.update(g, tx.init(g), value=jnp.float32(3.0))[0]

    found = jax.jit(jax.vmap(worker, axis_name="workers"))(jnp.ones(2))
    np.testing.assert_array_equal(found, [3.0, 3.0])


def test_operating_workers_are_drawn_once():
    """Under vmap, one draw serves all workers, even with a batched counter."""
    tx = dj.operating_rates(optax.sgd(1.0), rates=0.5)
    state = jax.tree.map(lambda x: jnp.broadcast_to(x, (8, *x.shape)), tx.init(0.0))
    step = jax.vmap(tx.update, axis_name="workers")
    traced = jax.make_jaxpr(step)(jnp.ones(8), state)
    bits = [e for e in equations(traced.jaxpr) if e.primitive.name == "random_bits"]
    assert [e.outvars[0].aval.shape for e in bits] == [(8,)]


@pytest.mark.slow
def test_half_precision_of_many_workers_is_added_in_float32():
    tx = dj.multi_level(dj.topology.complete(1), tau=1, q=1)

    def worker(x):
        return x + tx.update(jnp.zeros_like(x), tx.init(x), x)[0]

    ones = np.ones((1, 1000), jnp.bfloat16)
    found = nested_vmap(worker, {"hub": 1, "worker": 1000})(ones)
    np.testing.assert_allclose(np.float32(found), 1, atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("topology", [dj.topology.complete(1), dj.topology.ring(4)])
@pytest.mark.parametrize("shared", [False, True])
def test_equal_models_in_half_precision_stay_equal(topology, shared):
    """Each product of a model and a share would be rounded otherwise."""
    hubs = topology.num_workers
    shares = np.full((hubs, 7), 1 / (7 * hubs)) if shared else None
    tx = dj.multi_level(topology, tau=1, q=2, shares=shares)

    def worker(x):
        return path(tx, jnp.zeros_like, x, 2, {"hub": hubs, "worker": 7})[-1]

    x = np.linspace(1, 2, 128).astype(jnp.bfloat16)
    models = np.broadcast_to(x, (hubs, 7, 128))
    found = nested_vmap(worker, {"hub": hubs, "worker": 7})(models)
    np.testing.assert_array_equal(found, models)


@pytest.mark.parametrize("layout", ["vmap", "folded_4"])
def test_the_evaluated_model_is_the_weighted_mean(layout):
    """Also between averages, and whatever a padding worker holds."""
    shares = [[0.3, 0.15], [0.25, 0.05], [0.2], [0.05]]
    tx = dj.mll_sgd(0.0, dj.topology.ring(4), tau=2, q=2, shares=shares)

    def worker(x):
        _, state = tx.update(jnp.zeros_like(x), tx.init(x), x)
        return dj.eval_params(state, x, ("hub", "worker"))

    x = jnp.asarray([1.0, 2.0, 3.0, 4.0, 5.0, 1e3, 6.0, -1e3])
    expected = 0.3 + 0.15 * 2 + 0.25 * 3 + 0.05 * 4 + 0.2 * 5 + 0.05 * 6
    found = LAYOUTS[layout](worker, HUBS)(x)
    np.testing.assert_allclose(found, np.full(8, expected), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", [1, 4, 8])
def test_all_reduce_in_machines_is_diloco_with_larger_batches(
    num_devices, standard_promotion
):
    """Several GPUs per machine, as `docs/cluster.md` shows."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal((40, 4, 2, 8, 3)).astype(np.float32)
    y = x @ np.arange(3, dtype=np.float32)
    adamw = optax.adamw(1e-2)

    def trained(workers, tx, examples):
        def step(params, state, x, y):
            grads = jax.grad(lambda w: jnp.mean((x @ w - y) ** 2))(params)
            updates, state = tx.update(grads, state, params)
            params = optax.apply_updates(params, updates)
            return params, state, dj.eval_params(state, params, workers.axis_name)

        step, params = workers.spmd(step), jnp.zeros(3)
        params, state = workers.replicate((params, tx.init(params)))
        model = None
        for t in range(len(x)):
            shape = *workers.shape, examples
            batch = x[t].reshape(*shape, 3), y[t].reshape(shape)
            params, state, model = step(params, state, *workers.shard(batch))
        return workers.gather((params, model))

    hubs = dj.Workers({"hub": 4, "worker": 2}, devices=jax.devices()[:num_devices])
    machine = dj.all_reduce_sgd(adamw, axis_name="worker")
    tx = dj.diloco(machine, period=16, axis_name="hub")
    params, model = trained(hubs, tx, 8)
    expected = trained(dj.Workers(4), dj.diloco(adamw, period=16), 16)
    # 40 steps end between two exchanges, where machines differ and their GPUs do not.
    assert np.ptp(params, axis=0).max() > 1e-3
    np.testing.assert_array_equal(params[:, 0], params[:, 1])
    np.testing.assert_allclose(params[:, 0], expected[0], atol=1e-6)
    np.testing.assert_allclose(model[:, 0], expected[1], atol=1e-6)
