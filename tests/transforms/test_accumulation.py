"""Gradient accumulation: one step of the algorithm, one exchange, per K gradients."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from tests.support.layouts import LAYOUTS, batched, named, nested_vmap
from tests.support.pages import marked
from tests.support.registry import ALGORITHMS
from tests.support.tiers import slow_except

K, STEPS, RATE = 3, 4, 0.1
RNG = np.random.default_rng(0)


def start(shape):
    """Parameters that differ between workers, and each worker's gradient offsets."""
    sizes = tuple(named(shape).values())
    x = RNG.normal(size=(*sizes, 5)).astype(np.float32)
    noise = RNG.normal(size=(*sizes, STEPS, K, 5)).astype(np.float32)
    return x, noise


def micro_steps(tx, x, noise):
    """Runs every micro-step; each gradient depends on the parameters."""

    def step(carry, noise):
        x, state = carry
        updates, state = tx.update(x + noise, state, x)
        return (x + updates, state), x + updates

    carry = batched((x, tx.init(x)), noise)
    (x, state), path = lax.scan(step, carry, noise.reshape(-1, 5))
    return path, dj.eval_params(state, x)


def whole_steps(tx, x, noise):
    """Runs one step per K gradients, with their mean."""

    def step(carry, noise):
        x, state = carry
        updates, state = tx.update(x + noise.mean(0), state, x)
        return (x + updates, state), x + updates

    (x, state), path = lax.scan(step, batched((x, tx.init(x)), noise), noise)
    return path, dj.eval_params(state, x)


def axis_of(algorithm):
    names = tuple(named(algorithm.shape))
    return names if len(names) > 1 else names[0]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["detag_default", "def_a_block", "apam", "send_less"])
def test_an_algorithm_takes_the_steps_of_the_mean_gradients(name):
    algorithm = ALGORITHMS[name]
    tx = algorithm.make(RATE)
    run = LAYOUTS["vmap"]
    x, noise = start(algorithm.shape)
    path, model = run(functools.partial(micro_steps, dj.accumulate(tx, K)))(x, noise)
    expected, evaluated = run(functools.partial(whole_steps, tx))(x, noise)
    path = np.asarray(path)
    # Only the last of K micro-steps moves the parameters.
    np.testing.assert_allclose(path[:, K - 1 :: K], expected, atol=1e-5)
    before = np.concatenate([x[:, None], path[:, K - 1 : -1 : K]], 1)
    for micro_step in range(K - 1):
        np.testing.assert_array_equal(path[:, micro_step::K], before)
    np.testing.assert_allclose(model, evaluated, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "layout"),
    [
        ("d_psgd_one_peer", "one_device"),
        ("def_a_block", "shard_map"),
        ("hl_sgd", "shard_map"),
    ],
)
def test_layouts_agree(name, layout):
    algorithm = ALGORITHMS[name]
    axis_name = axis_of(algorithm)
    tx = dj.accumulate(algorithm.make(RATE), K, axis_name=axis_name)
    x, noise = start(algorithm.shape)

    def run(x, noise):
        update = jax.jit(tx.update)  # traced again only if the types change
        state = tx.init(x)
        # A loop in Python: under varying-axis checks, a scan's state must vary at once.
        for each in noise.reshape(-1, 5):
            updates, state = update(x + each, state, x)
            x = x + updates
        return x

    expected = jax.jit(nested_vmap(run, algorithm.shape))(x, noise)
    flat = jax.tree.map(lambda a: a.reshape(8, *a.shape[-1:]), expected)
    result = LAYOUTS[layout](run, algorithm.shape)(
        x.reshape(8, 5), noise.reshape(8, STEPS, K, 5)
    )
    np.testing.assert_allclose(result, flat, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("num_devices", [1, 2, 8])
def test_only_steps_that_move_send(num_devices, standard_promotion):
    """Four micro-steps send 64,000 bytes; inside of MultiSteps, they send 256,000."""
    params, axes = jnp.zeros(8000), {"workers": 8}
    tx = dj.d_psgd(0.1, dj.topology.ring(8))

    def sent(tx):
        return dj.communication_costs(tx, params, axis_sizes=axes).bytes_sent

    np.testing.assert_array_equal(sent(tx), [64_000])
    np.testing.assert_array_equal(sent(dj.accumulate(tx, 4)), [0, 0, 0, 64_000])
    multi = optax.MultiSteps(tx, 4).gradient_transformation()
    assert 4 * sent(multi)[0] == 256_000

    # The compiled program has the messages in a conditional, in every layout.
    workers = dj.Workers(8, devices=jax.devices()[:num_devices])
    accumulated = dj.accumulate(tx, 4)

    def step(params, state):
        return accumulated.update(params, state, params)

    args = workers.replicate((params, accumulated.init(params)))
    jaxpr = jax.make_jaxpr(workers.spmd(step))(*args)
    outside, inside = collectives(jaxpr.jaxpr)
    assert not outside
    assert inside or num_devices == 1


def collectives(jaxpr, in_cond=False):
    """Messages outside and inside of conditionals."""
    found = ([], [])
    for eqn in jaxpr.eqns:
        if eqn.primitive.name in ("ppermute", "all_gather", "psum_invariant"):
            found[in_cond].append(eqn.primitive.name)
        for value in eqn.params.values():
            for item in value if isinstance(value, (tuple, list)) else (value,):
                inner = getattr(item, "jaxpr", item)
                if hasattr(inner, "eqns"):
                    now = in_cond or eqn.primitive.name == "cond"
                    for mine, theirs in zip(
                        found, collectives(inner, now), strict=True
                    ):
                        mine.extend(theirs)
    return found


@pytest.mark.slow
def test_half_precision_gradients_are_summed_in_float32():
    steps = 1024
    tx = dj.accumulate(optax.sgd(1.0), steps)
    grads = np.ones([1], jnp.bfloat16)

    def run(x):
        def step(state, _):
            updates, state = tx.update(grads, state)
            return state, updates

        return lax.scan(step, tx.init(x), length=steps)[1][-1]

    updates = jax.jit(jax.vmap(run, axis_name="workers"))(
        np.zeros([2, 1], jnp.bfloat16)
    )
    assert updates.dtype == jnp.bfloat16
    # A sum in bfloat16 would stop at 256.
    np.testing.assert_array_equal(np.float32(updates), -np.ones((2, 1)))


@pytest.mark.slow
def test_an_order_outside_sees_every_micro_step():
    """The orders do not depend on the accumulation if the gradients do not."""
    n, examples, batch = 4, 12, 2
    data = RNG.normal(size=(n, examples, 5)).astype(np.float32)

    def orders(tx):
        def run(data):
            def step(carry, _):
                x, state = carry
                grads = data[dj.next_examples(state, batch)]
                updates, state = tx.update(grads, state, x)
                return (x + updates, state), (state[0].order, x)

            x = jnp.zeros(5)
            return lax.scan(step, (x, tx.init(x)), length=3 * examples // batch)[1]

        return jax.vmap(run, axis_name="workers")(data)

    order = dj.d_grab(examples, n)
    expected, _ = orders(optax.chain(order, optax.sgd(0.1)))
    tx = optax.chain(order, dj.accumulate(optax.sgd(0.1), 3))
    found, path = orders(tx)
    np.testing.assert_array_equal(found, expected)
    assert (np.diff(found[:, ::6], axis=1) != 0).any()
    # The parameters move once in three steps, by the mean of six examples per worker.
    moved = (np.diff(path, axis=1) != 0).any(-1)
    np.testing.assert_array_equal(moved[0], np.arange(1, 18) % 3 == 0)
    np.testing.assert_allclose(path[0, 3], -0.1 * data[:, :6].mean((0, 1)), atol=1e-6)


@pytest.mark.slow
def test_hyperparameters_may_be_wider_than_the_parameters(standard_promotion):
    """For parameters in half precision, whose learning rates need more digits."""
    make = optax.inject_hyperparams(optax.sgd, hyperparam_dtype=jnp.float32)
    tx = dj.accumulate(dj.all_reduce_sgd(make(0.1, momentum=0.9)), 2)

    def worker(x):
        updates, state = tx.update(x, tx.init(x), x)
        return updates, tx.update(x, state, x)[0]

    ones = np.ones((4, 3), jnp.bfloat16)
    first, second = jax.device_get(LAYOUTS["vmap"](worker, 4)(ones))
    assert not first.any()
    np.testing.assert_allclose(second.astype(float), -0.1, rtol=1e-2)


@pytest.mark.medium
def test_without_workers():
    """Such as at the master of `engine.run`."""
    tx = dj.accumulate(optax.sgd(1.0), 2)
    state = tx.init(jnp.zeros(()))
    first, state = tx.update(jnp.float32(1), state)
    second, _ = tx.update(jnp.float32(3), state)
    assert (first, second) == (0, -2)


def test_an_order_inside_is_refused():
    tx = dj.accumulate(optax.chain(dj.pair_balance(8), optax.sgd(0.1)), 2)
    with pytest.raises(ValueError, match=r"chain it first, .* dj\.accumulate"):
        tx.init(jnp.zeros(2))


@pytest.mark.parametrize("steps", [0, 1.5, None])
def test_steps_must_be_a_positive_integer(steps):
    with pytest.raises((TypeError, ValueError), match="steps"):
        dj.accumulate(optax.sgd(0.1), steps)


def test_gradients_of_other_shapes_are_refused():
    """Per-example gradients would broadcast into the sum without a word."""
    tx = dj.accumulate(optax.sgd(0.1), 2)

    def run(x):
        return tx.update(jnp.ones([4, 3]), tx.init(x), x)

    with pytest.raises(ValueError, match="shapes that init saw"):
        jax.vmap(run, axis_name="workers")(jnp.zeros([2, 3]))


@pytest.mark.slow
def test_schedules_and_extra_arguments():
    """A schedule counts steps; `value` is that of the micro-step that moves."""
    seen = []

    def update_fn(updates, state, params=None, *, value):
        seen.append(value)
        return jax.tree.map(lambda u: u * value, updates), state

    reads_value = optax.GradientTransformationExtraArgs(
        lambda params: optax.EmptyState(), update_fn
    )

    def rate(count):
        return jnp.where(count == 1, 0.5, 1.0)

    tx = dj.accumulate(
        optax.chain(reads_value, optax.scale_by_schedule(rate)), 2, axis_name="w"
    )

    def run(x):
        state, path = tx.init(x), []
        for value in (5.0, 1.0, 7.0, 2.0):
            updates, state = tx.update(x, state, x, value=jnp.float32(value))
            path.append(updates)
        return jnp.stack(path)

    path = jax.jit(jax.vmap(run, axis_name="w"))(jnp.ones(2))
    np.testing.assert_allclose(path[0], [0.0, 1.0, 0.0, 1.0])
    assert seen


@pytest.mark.slow
@pytest.mark.parametrize("weights", [(30, 10), (7, 0), (0, 0)])
def test_gradients_count_by_their_weights(weights):
    """Two steps of two micro-batches; the mean over an empty one is NaN."""
    tx = dj.accumulate(dj.all_reduce_sgd(1.0), 2)
    grads = np.where(np.array(weights) > 0, np.array([1.0, 5.0]), np.nan)

    def steps():
        params = jnp.zeros(())
        state = tx.init(params)
        for grad, weight in [*zip(grads, weights, strict=True)] * 2:
            update, state = tx.update(jnp.float32(grad), state, params, weight=weight)
            params += update
        return params

    found = jax.vmap(steps, axis_name="workers", axis_size=2)()
    expected = np.nansum(grads * weights) / max(sum(weights), 1)
    np.testing.assert_allclose(found, [-2 * expected] * 2, rtol=1e-6)


def test_a_weight_per_example_is_refused():
    tx = dj.accumulate(optax.sgd(1.0), 2)
    params = jnp.zeros(3)
    with pytest.raises(ValueError, match="weight must be one number"):
        tx.update(params, tx.init(params), params, weight=jnp.ones(4))


def first_step(tx, gradients, **keywords):
    """Returns each worker's update after all micro-steps, `[workers, 5]`."""

    def run(gradients, keywords):
        def step(state, inputs):
            updates, state = tx.update(inputs[0], state, jnp.zeros(5), **inputs[1])
            return state, updates

        return lax.scan(step, tx.init(jnp.zeros(5)), (gradients, keywords))[1][-1]

    return jax.jit(jax.vmap(run, axis_name="workers"))(gradients, keywords)


def drawn_absences():
    """Returns the gradients, weights, and flags of eight workers in six micro-steps."""
    rng = np.random.default_rng(1)
    active = rng.random((8, 6)) < 0.6
    active[0] = False
    weights = rng.uniform(1, 3, (8, 6)).astype("float32")
    return rng.normal(size=(8, 6, 5)).astype("float32"), weights, active


MEANS = {
    "all-reduce": dj.accumulate(dj.all_reduce_sgd(1.0), 6),
    "int8": dj.accumulate(dj.all_reduce_sgd(1.0, wire_dtype="int8"), 6),
    "chain": dj.accumulate(optax.chain(dj.average_gradients(), optax.sgd(1.0)), 6),
    "nested": dj.accumulate(dj.accumulate(dj.all_reduce_sgd(1.0), 2), 3),
}


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "keyword", slow_except([None, "worker_weight", "weight"], None)
)
@pytest.mark.parametrize("name", slow_except(MEANS, "all-reduce"))
def test_an_all_reduce_gets_the_mean_of_the_active_gradients(name, keyword):
    gradients, weights, active = drawn_absences()
    given = np.where(active[..., None], gradients, np.float32("nan"))
    keywords = {keyword: weights} if keyword else {}
    found = first_step(MEANS[name], given, active=active, **keywords)
    shares = active * (weights if keyword else 1.0)
    if keyword == "weight":  # which weighs only within a worker
        shares /= np.maximum(shares.sum(1, keepdims=True), 1)
    expected = -np.tensordot(shares, gradients, 2) / shares.sum()
    np.testing.assert_allclose(found - expected, 0, atol=0.03 * (name == "int8") + 1e-6)


OWN_STEPS = {
    "gossip": dj.d_psgd(1.0, dj.topology.ring(8), order="adapt_then_combine"),
    "local steps": dj.local_sgd(1.0, period=2),
    "no algorithm": optax.sgd(1.0),
}


@pytest.mark.medium
@pytest.mark.parametrize("name", OWN_STEPS)
def test_an_inactive_worker_that_takes_its_own_step_keeps_its_gradients(name):
    gradients, _, active = drawn_absences()
    tx = optax.with_extra_args_support(OWN_STEPS[name])
    found = first_step(dj.accumulate(tx, 6), gradients, active=active)
    mean = gradients.mean(1, keepdims=True)
    expected = first_step(tx, mean, active=active[:, -1:])
    np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.medium
def test_the_manual_finds_the_fields_of_multi_steps(standard_promotion):
    assert "`total / max(micro_step, 1)`" in marked("fields-of-multi-steps")
    adam, x = optax.adam(0.1), jnp.zeros(5)
    theirs, ours = optax.MultiSteps(adam, K), dj.accumulate(adam, K)
    expected, state = theirs.init(x), ours.init(x)
    updates = jax.jit(theirs.update), jax.jit(ours.update)
    for calls, gradient in enumerate(drawn_absences()[0][:, 0], start=1):
        _, expected = updates[0](gradient, expected, x)
        _, state = updates[1](gradient, state, x)
        assert state.micro_step == expected.mini_step
        assert (state.micro_step == 0) == theirs.has_updated(expected)
        assert calls // K == expected.gradient_step
        mean = state.total / max(int(state.micro_step), 1)
        close = functools.partial(np.testing.assert_allclose, atol=1e-6)
        jax.tree.map(
            close, (mean, state.inner), (expected.acc_grads, expected.inner_opt_state)
        )
