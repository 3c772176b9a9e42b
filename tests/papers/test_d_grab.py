"""D-GraB and its relatives give the orders of a plain order server in every layout."""

import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import strategies as st
from jax import lax

import decentral_jax as dj
from decentral_jax._collectives.axis import WorkerAxis
from decentral_jax.transforms._ordering import _balancing as balancing
from decentral_jax.transforms._ordering._joint_balancing import sketched
from tests.reference import ordering
from tests.support.example_orders import (
    METHODS,
    SIZE,
    expected,
    gradients,
    orders,
    unflatten,
)
from tests.support.layouts import LAYOUTS, batched
from tests.support.pages import code_in, marked

DIMENSION = {"bias": (3,), "kernel": (2, 4)}


def test_the_default_call_follows_the_reference(x64):
    """The gradients have two leaves, which the reference sees as one vector."""
    assert_orders_equal("d_grab", "shard_map", workers=8, batch=2, examples=11)


@pytest.mark.parametrize(
    ("name", "layout", "workers", "batch", "examples"),
    [
        ("d_grab", "vmap", 4, 4, 11),
        ("d_grab", "folded_4", 8, 4, 10),
        pytest.param("d_grab", "vmap", 1, 2, 9, marks=pytest.mark.slow),
        pytest.param("d_grab", "vmap", 2, 18, 18, marks=pytest.mark.slow),
        pytest.param("d_grab, gathered", "folded_2", 4, 2, 7, marks=pytest.mark.slow),
        ("d_grab, odd", "vmap", 4, 3, 10),
        pytest.param("d_grab, odd", "vmap", 4, 1, 7, marks=pytest.mark.slow),
        ("pair_balance", "folded_2", 4, 2, 7),
        pytest.param("pair_balance, odd", "vmap", 3, 4, 9, marks=pytest.mark.slow),
        ("grab", "vmap", 4, 3, 10),
        pytest.param("grab", "shard_map", 8, 2, 11, marks=pytest.mark.slow),
    ],
)
def test_orders_equal_the_server(name, layout, workers, batch, examples, x64):
    assert_orders_equal(name, layout, workers, batch, examples)


def test_a_pair_counts_only_with_its_second_example(x64):
    assert_orders_equal("d_grab, odd", "shard_map", workers=8, batch=1, examples=6)


def assert_orders_equal(name, layout, workers, batch, examples):
    make, method = METHODS[name]
    epochs = 4
    run = orders(make(examples, workers), batch, examples)
    vectors = np.moveaxis(gradients(epochs, workers, examples), 1, 0)
    found = LAYOUTS[layout](run, workers)(jnp.asarray(vectors))
    reference = np.moveaxis(expected(method, epochs, workers, examples), 1, 0)
    np.testing.assert_array_equal(found, reference)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "workers", "batch", "examples"),
    [("vmap", 4, 4, 11), ("shard_map", 8, 6, 10)],
)
def test_kernel_halving_equals_the_reference(layout, workers, batch, examples, x64):
    epochs, seed = 4, 3
    tx = dj.kernel_halving(examples, workers, epochs=epochs, seed=seed)
    vectors = gradients(epochs, workers, examples)
    run = orders(tx, batch, examples)
    found = LAYOUTS[layout](run, workers)(jnp.asarray(np.moveaxis(vectors, 1, 0)))
    found = np.moveaxis(np.asarray(found), 1, 0)
    of_workers = np.arange(workers)[:, None]
    for e in range(epochs):
        key = jax.random.fold_in(jax.random.key(seed), e)
        uniform = [
            jax.random.uniform(jax.random.fold_in(key, i + 1), minval=-1.0)
            for i in range(workers * (examples // 2))
        ]
        in_order = vectors[e][of_workers, found[e]]
        expected = ordering.kernel_halving(
            found[e], in_order, e + 1, epochs, np.array(uniform)
        )
        np.testing.assert_array_equal(found[e + 1], expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "small", "on_cpus"),
    [
        ("grab", 9, 5),
        ("pair_balance", 0, 0),
        ("d_grab", 5, 5),
        ("d_grab, gathered", 0, 0),
    ],
)
def test_large_leaves_are_read_in_place(name, small, on_cpus, monkeypatch, x64):
    """With none or one of the two leaves below the limits for small leaves."""
    monkeypatch.setattr(balancing, "SMALL", small)
    monkeypatch.setattr(balancing, "SMALL_ON_CPUS", on_cpus)
    assert_orders_equal(name, "vmap", 3, 4, 9)
    if name == "d_grab":
        assert_orders_equal(name, "folded_4", 8, 2, 6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["pair_balance", "d_grab"])
def test_groups_of_other_devices(name, monkeypatch, x64):
    """GPUs and TPUs balance more vectors at a time, in the same order."""
    monkeypatch.setattr(
        balancing.lax, "platform_dependent", lambda *, cpu, default: default()
    )
    # 6 and 20 vectors per step, and fewer that count at the end of an epoch.
    assert_orders_equal(name, "vmap", 3, 4, 9)
    assert_orders_equal(name, "vmap", 5, 8, 12)


@pytest.mark.slow
@hypothesis.settings(max_examples=6, deadline=None)
@hypothesis.given(
    examples=st.integers(2, 9),
    workers=st.integers(1, 4),
    batch=st.integers(1, 10),
    name=st.sampled_from([*METHODS, "random", "sketch"]),
)
def test_orders_are_always_permutations(examples, workers, batch, name):
    """For sizes that do not divide each other, and with non-finite gradients."""
    odd = {
        "random": lambda: dj.random_reshuffling(examples),
        "sketch": lambda: dj.d_grab(examples, workers, odd_batches=True, sketch=3),
        "d_grab, gathered": lambda: dj.d_grab(
            examples, workers, odd_batches=True, gathered=True
        ),
        "pair_balance": lambda: dj.pair_balance(examples, odd_batches=True),
        "d_grab": lambda: dj.d_grab(examples, workers, odd_batches=True),
    }
    tx = odd[name]() if name in odd else METHODS[name][0](examples, workers)
    vectors = np.moveaxis(gradients(3, workers, examples), 1, 0).astype(np.float32)
    vectors[0, 1] = np.nan
    found = LAYOUTS["vmap"](orders(tx, batch, examples), workers)(jnp.asarray(vectors))
    all_examples = np.broadcast_to(np.arange(examples), found.shape)
    np.testing.assert_array_equal(np.sort(found, axis=-1), all_examples)


@pytest.mark.slow
def test_the_stored_sum_begins_with_large_leaves(monkeypatch):
    """What is joined on CPUs does not change the order of its entries."""
    monkeypatch.setattr(balancing, "SMALL", 3)
    monkeypatch.setattr(balancing, "SMALL_ON_CPUS", 2)
    sizes = {"a": 1, "b": 4, "c": 2, "d": 1, "e": 1, "f": 3}
    ends = np.cumsum([0, *sizes.values()])
    grads = {
        name: np.float32([np.arange(end, end + size), np.zeros(size)])
        for (name, size), end in zip(sizes.items(), ends, strict=False)
    }
    tx = dj.pair_balance(4)
    state = tx.init({name: x[0] for name, x in grads.items()})
    update = jax.jit(jax.vmap(tx.update, axis_name="workers"))
    state = update(*jax.tree.map(lambda x: np.asarray(x)[None], (grads, state)))[1]
    expected = [1, 2, 3, 4, 9, 10, 11, 0, 5, 6, 7, 8]
    assert state.balance.running.tolist() == [expected]


@pytest.mark.slow
def test_random_orders_differ_between_workers_and_epochs():
    tx = dj.random_reshuffling(20)
    vectors = np.zeros((4, 3, 20, SIZE), np.float32)
    found = LAYOUTS["vmap"](orders(tx, 5, 20), 4)(vectors)
    later = np.asarray(found)[:, 1:].reshape(-1, 20)
    assert len({tuple(order) for order in later}) == len(later)


@pytest.mark.parametrize(
    ("name", "layout"),
    [
        ("d_grab", "vmap"),
        pytest.param("d_grab", "folded_4", marks=pytest.mark.slow),
        pytest.param("d_grab, odd", "shard_map", marks=pytest.mark.slow),
    ],
)
def test_d_grab_passes_on_the_mean_over_workers(name, layout):
    tx = METHODS[name][0](6, 8)
    vectors = np.random.default_rng(1).normal(size=(8, 4, SIZE)).astype(np.float32)

    def worker(grads):
        grads = unflatten(grads)
        return tx.update(grads, tx.init(jax.tree.map(lambda g: g[0], grads)))[0]

    found = LAYOUTS[layout](worker)(jnp.asarray(vectors))
    mean = unflatten(vectors.mean((0, 1)))
    for key in DIMENSION:
        expected = np.broadcast_to(mean[key], found[key].shape)
        np.testing.assert_allclose(found[key], expected, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["grab", "pair_balance", "random"])
def test_other_orders_pass_on_each_workers_mean(name):
    tx = dj.random_reshuffling(6) if name == "random" else METHODS[name][0](6, 8)
    grads = np.float32(np.outer(np.arange(8), [1, 3]))

    def worker(grads):
        return tx.update(grads, tx.init(grads[0]))[0]

    found = jax.jit(jax.vmap(worker, axis_name="workers"))(grads)
    np.testing.assert_allclose(found, 2.0 * np.arange(8))


@pytest.mark.each_commit
def test_d_grab_sends_slices():
    """Sends (P + 2) b (n - 1) / n bytes plus the products; keeps b / n bytes."""
    n, batch = 8, 4
    params = {"kernel": jnp.zeros((30, 20)), "bias": jnp.zeros(40)}
    tx = dj.d_grab(12, n)
    grads = {k: jnp.zeros((batch, *x.shape)) for k, x in params.items()}
    state = tx.init(params)
    cost = dj.communication_cost(tx.update, grads, state, axis_sizes={"workers": n})
    sent = {c.kind: (c.count, c.bytes_sent) for c in cost.collectives}
    share = 4 * 640 * (n - 1) / n
    pairs = batch // 2
    products = (pairs * n) * (pairs * n + 1)
    assert sent["all-to-all"] == (1, pairs * share)
    # Bytes for the mean gradient and for the products.
    both = 2 * share + 2 * 4 * products * (n - 1) / n
    assert sent["all-reduce"] == (2, pytest.approx(both))
    assert len(sent) == 2
    assert state.balance.running.size == 640 / n
    assert not state.balance.pending


@pytest.mark.slow
@pytest.mark.parametrize("name", ["pair_balance", "d_grab"])
@pytest.mark.cpu_only
def test_gradients_of_dense_layers_are_rearranged_once(name):
    """A step needs memory for the gradients and one copy, and little more."""
    tx, kernel = METHODS[name][0](8, 4), jnp.ones((256, 128))

    def loss_fn(kernel, x, y):
        return ((jnp.tanh(x @ kernel) - y) ** 2).sum()

    def worker(x, y):
        grads = jax.vmap(jax.grad(loss_fn), (None, 0, 0))(kernel, x, y)
        return tx.update(lax.optimization_barrier(grads), tx.init(kernel))

    step = jax.jit(jax.vmap(worker, axis_name="workers"))
    compiled = step.lower(np.ones((4, 4, 256)), np.ones((4, 4, 128))).compile()
    gradients = 4 * 4 * kernel.nbytes
    assert compiled.memory_analysis().temp_size_in_bytes < 2.2 * gradients


@pytest.mark.parametrize(
    ("options", "kept"), [({"sketch": 16}, 16), ({"gathered": True}, 640)]
)
def test_all_workers_receive_sketches_or_differences(options, kept):
    n, pairs = 8, 2
    params = {"kernel": jnp.zeros((30, 20)), "bias": jnp.zeros(40)}
    tx = dj.d_grab(12, n, **options)
    grads = {k: jnp.zeros((2 * pairs, *x.shape)) for k, x in params.items()}
    state = tx.init(params)
    cost = dj.communication_cost(tx.update, grads, state, axis_sizes={"workers": n})
    sent = {c.kind: (c.count, c.bytes_sent) for c in cost.collectives}
    assert sent["all-gather"] == (1, 4 * kept * pairs * (n - 1))
    assert sent["all-reduce"] == (1, pytest.approx(2 * 4 * 640 * (n - 1) / n))
    assert len(sent) == 2
    assert state.balance.running.shape == (kept,)


@pytest.mark.slow
@pytest.mark.cpu_only
def test_one_device_balances_gathered_vectors_once():
    """Not once per worker, although each worker's state holds the whole sum."""
    n, vectors = 16, np.ones((16, 2, 1000), np.float32)

    def operations(tx):
        state = jax.eval_shape(jax.vmap(tx.init), vectors[:, 0])
        step = jax.jit(jax.vmap(tx.update, axis_name="workers"))
        return step.lower(vectors, state).compile().cost_analysis()["flops"]

    assert operations(dj.d_grab(8, n, gathered=True)) < 2 * operations(dj.d_grab(8, n))


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["shard_map", "folded_4"])
def test_sketched_orders_are_the_same_in_every_layout(layout, x64):
    vectors = jnp.asarray(np.moveaxis(gradients(3, 8, 10), 1, 0))
    run = orders(dj.d_grab(10, 8, sketch=4), 2, 10)
    found, expected = (LAYOUTS[name](run, 8)(vectors) for name in (layout, "vmap"))
    np.testing.assert_array_equal(found, expected)
    whole = LAYOUTS["vmap"](orders(dj.d_grab(10, 8), 2, 10), 8)(vectors)
    assert not np.array_equal(expected, whole)


@pytest.mark.slow
def test_a_sketch_keeps_inner_products_on_average():
    """The error decreases with the square root of k and has no bias."""
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(2, 400, 1, 1000)).astype(np.float32)
    y += x
    exact = (x * y).sum((1, 2))

    def error(k):
        leaves = [
            [jnp.asarray(z[:, 0, :400]), jnp.asarray(z[:, 0, 400:])] for z in (x, y)
        ]
        sketch = [sketched(z, k) for z in leaves]
        return np.asarray((sketch[0] * sketch[1]).sum(-1)) - exact

    for k in (10, 100, 250):
        found = error(k)
        assert abs(found.mean()) < 4 * found.std() / np.sqrt(len(found)), k
        # The standard deviation for 1,000 pairs of normal entries, folded to k.
        assert 0.7 < found.std() / (1000 * np.sqrt(3 / k)) < 1.4, k


def test_similar_leaves_do_not_cancel_in_a_sketch():
    x = np.random.default_rng(0).normal(size=(1, 1024)).astype(np.float32)
    sketch = jax.jit(lambda x: sketched([x, -x], 256))(x)
    assert np.sum(np.square(sketch)) == pytest.approx(2 * np.sum(x**2), rel=0.3)


@pytest.mark.slow
def test_sketches_of_a_dense_layers_gradients():
    """All pieces of such a gradient are similar, so their errors must not add up."""
    rng, k = np.random.default_rng(0), 64
    inputs = np.abs(rng.normal(size=(2, 2000, 64, 1)))  # after a ReLU
    x, y = (inputs * rng.normal(size=(2, 2000, 1, 32))).reshape(2, 2000, -1)
    sketch = jax.jit(lambda z: sketched([z], k))
    found = [np.asarray(sketch(z)) for z in (x, y)]
    norms = np.linalg.norm(x, axis=1) * np.linalg.norm(y, axis=1)
    error = ((found[0] * found[1]).sum(1) - (x * y).sum(1)) / norms
    assert np.sqrt(np.mean(error**2)) < 1.5 / np.sqrt(k)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "layout"),
    [("grab", "vmap"), ("pair_balance", "vmap"), ("d_grab", "shard_map")],
)
def test_inf_and_nan_do_not_remain_in_the_sums(name, layout):
    tx = {
        "grab": dj.grab(8),
        "pair_balance": dj.pair_balance(8),
        "d_grab": dj.d_grab(8, 4),
    }[name]
    vectors = np.random.default_rng(0).normal(size=(4, 8, 6)).astype(np.float32)
    vectors[1, 3, 2], vectors[2, 4, 0] = np.nan, np.inf

    def run(vectors):
        def step(state, _):
            state = tx.update(vectors[dj.next_examples(state, 2)], state)[1]
            return state, state.balance

        state = WorkerAxis.bind("workers").varying(tx.init(vectors[0]))
        return lax.scan(step, batched(state, vectors), length=7)[1]

    sums = jax.device_get(LAYOUTS[layout](run, 4)(vectors))
    assert all(np.isfinite(x).all() for x in jax.tree.leaves(sums))
    # They go on after such an example.
    assert np.abs(np.diff(sums.running[:, 2:4], axis=1)).sum() > 0


@pytest.mark.medium
def test_next_examples_through_a_chain():
    """The first examples of an epoch fill up its last batch."""
    tx = optax.chain(optax.chain(dj.grab(5)), optax.sgd(0.1))
    state, seen = tx.init(jnp.zeros(2)), []

    def step(state):
        grads = jnp.ones((2, 2))
        return dj.next_examples(state, 2), tx.update(grads, state, jnp.zeros(2))[1]

    step = jax.jit(jax.vmap(step, axis_name="workers"))
    state = jax.tree.map(lambda x: np.asarray(x)[None], state)
    for _ in range(4):
        chosen, state = step(state)
        seen.append(chosen.tolist()[0])
    assert seen[:3] == [[0, 1], [2, 3], [4, 0]]
    assert state[0][0].epoch.tolist() == [1]
    assert state[0][0].position.tolist() == [2]
    # A host's data loader reads the same order.
    assert seen[3] == np.asarray(state[0][0].order)[0, :2].tolist()


@pytest.mark.slow
def test_microbatches_are_composed_with_multi_steps():
    """Four micro-batches of two examples equal one batch, with less memory."""
    small = optax.chain(dj.pair_balance(8), optax.MultiSteps(optax.sgd(0.5), 4))
    whole = optax.chain(dj.pair_balance(8), optax.sgd(0.5))
    vectors = jnp.asarray(np.random.default_rng(2).normal(size=(8, 3)), jnp.float32)

    def worker(vectors):
        state, params = small.init(vectors[0]), jnp.zeros(3)

        def chunk(carry, _):
            params, state = carry
            grads = vectors[dj.next_examples(state, 2)] + params
            updates, state = small.update(grads, state, params)
            return (optax.apply_updates(params, updates), state), None

        (params, state), _ = lax.scan(chunk, (params, state), length=4)
        at_once = whole.init(vectors[0])
        grads = vectors[dj.next_examples(at_once, 8)]
        updates, at_once = whole.update(grads, at_once, jnp.zeros(3))
        return params, updates, state[0].order, at_once[0].order

    with jax.numpy_dtype_promotion("standard"):
        params, updates, order, expected = jax.vmap(worker, axis_name="workers")(
            vectors[None]
        )
    np.testing.assert_allclose(params, updates, atol=1e-6)
    np.testing.assert_array_equal(order, expected)
    assert order.tolist() != [list(range(8))]


@pytest.mark.slow
def test_cd_grab_with_one_example_per_worker():
    n = 8
    row = marked("cd-grab-batch-size")
    option = code_in(row, "odd_batches")
    tx = eval(f"dj.d_grab(6, {n}, {option})", {"dj": dj})

    def step(gradients, state):
        chosen = dj.next_examples(state, batch_size=1)
        return tx.update(gradients[chosen], state)[1], chosen

    def two_epochs(gradients):
        state = tx.init(gradients[0])
        return jax.lax.scan(lambda x, _: step(gradients, x), state, length=12)[1]

    gradients = np.random.default_rng(0).normal(size=(n, 6, 5)).astype(np.float32)
    workers = dj.Workers(n, devices=jax.devices()[:1])
    orders = np.reshape(workers.spmd(two_epochs)(gradients), (n, 2, 6))
    assert (np.sort(orders) == np.arange(6)).all()
    assert (orders[:, 0] != orders[:, 1]).any()
