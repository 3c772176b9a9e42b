"""`send_less` runs an optimizer as it is meant, or names the part and a remedy."""

import functools
import inspect

import jax
import jax.ad_checkpoint
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.algorithms._send_less._gradient_scale import scale_response
from decentral_jax.algorithms._send_less._shortened_steps import ShortenedSteps
from tests.support.optax_optimizers import MOVING_AVERAGE, OPTIMIZERS, initial_params

pytestmark = pytest.mark.usefixtures("standard_promotion")

N = 4
DECAY, CLIP = optax.add_decayed_weights(0.5), optax.clip_by_global_norm(1.0)
SGD, ADAM, ADAMW = optax.sgd(0.1, 0.5), optax.adam(0.1), optax.adamw(0.1)
# Optimizers that add a decay to the gradient, and the divisors of their steps.
WITH_DECAY = {
    "sgd": (optax.chain(DECAY, SGD), N),
    "after the momentum": (optax.chain(optax.trace(0.5), DECAY, optax.scale(-0.1)), N),
    "clipped": (optax.chain(optax.clip_by_global_norm(9), DECAY, SGD), N),
    "guarded": (optax.apply_if_finite(optax.chain(optax.clip(9), DECAY, SGD), 3), N),
    "injected": (
        optax.inject_hyperparams(
            lambda decay: optax.chain(optax.add_decayed_weights(decay), SGD)
        )(0.5),
        N,
    ),
    "adam": (optax.chain(DECAY, ADAM), 1),
}


def send_less(optimizer, **options):
    return dj.send_less(optimizer, ratio=200, num_steps=1000, **options)


def first_update(tx, grads, params, **extra_args):
    """Returns a worker's update before any exchange, when the agreement is 1 / N."""

    def step(_):
        return tx.update(grads, tx.init(params), params, **extra_args)[0]

    updates = jax.jit(jax.vmap(step, axis_name="workers"))(jnp.zeros(N))
    return jax.tree.map(lambda x: x[0], updates)


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_DECAY)
def test_a_decay_keeps_its_proportion_to_the_gradient(name, caplog):
    optimizer, divisor = WITH_DECAY[name]
    grads, params = jnp.array([3.0, -0.3]), jnp.array([1.0, 1.0])
    expected = first_update(optimizer, grads, params) / divisor
    found = first_update(send_less(optimizer), grads, params)
    np.testing.assert_allclose(found, expected, rtol=1e-5)
    assert "decay" not in caplog.text


@pytest.mark.slow
def test_each_array_keeps_its_own_kind_of_step():
    optimizer = optax.partition({0: optax.chain(DECAY, SGD), 1: ADAMW}, [0, 1])
    ones = [jnp.ones(2)] * 2
    sgd, adamw = first_update(optimizer, ones, ones)
    found = first_update(send_less(optimizer), ones, ones)
    np.testing.assert_allclose(found, [sgd / N, adamw], rtol=1e-5)


@pytest.mark.slow
def test_sgd_with_weight_decay_reaches_the_optimum():
    """It is at 1 / 1.5. Scaling only the gradient would lead to about 1 / 3."""
    tx = dj.send_less(optax.chain(DECAY, optax.sgd(0.05)), ratio=30, num_steps=400)

    def worker(noise):
        def step(carry, noise):
            params, state = carry
            updates, state = tx.update(params - 1 + noise, state, params)
            return (params + updates, state), None

        params = jnp.zeros(512)
        return jax.lax.scan(step, (params, tx.init(params)), noise)[0][0]

    noise = 2 * np.random.default_rng(0).normal(size=(N, 400, 512)).astype("float32")
    found = jax.jit(jax.vmap(worker, axis_name="workers"))(noise)
    assert found.mean() == pytest.approx(1 / 1.5, abs=0.04)


SCHEDULE_FREE = functools.partial(optax.contrib.schedule_free_sgd, 0.1)
# Words of the warning, the optimizer, and the algorithm that the warning advises.
WARNED = {
    "clipping": (
        "threshold",
        optax.chain(CLIP, ADAM),
        lambda: optax.chain(CLIP, send_less(ADAM)),
    ),
    "clipping of entries": (
        "threshold",
        optax.chain(optax.clip(1), SGD),
        lambda: optax.chain(optax.clip(1), send_less(SGD)),
    ),
}
# Optimizers with a decay that cannot be scaled, and the same without it.
REFUSED = {
    "schedule-free": (SCHEDULE_FREE(weight_decay=0.5), SCHEDULE_FREE()),
    "lars": (optax.lars(0.1, weight_decay=0.5), optax.lars(0.1)),
}


@pytest.mark.quick
@pytest.mark.parametrize("name", REFUSED)
def test_a_decay_that_would_be_too_strong_is_refused(name):
    decaying, plain = REFUSED[name]
    params = {"kernel": jnp.ones((2, 2))}
    tx = send_less(decaying)
    for _ in range(2):
        with pytest.raises(ValueError, match="add the decay first"):
            jax.eval_shape(tx.init, params)
    jax.eval_shape(optax.chain(DECAY, send_less(plain)).init, params)
    jax.eval_shape(send_less(decaying, outer="mean").init, params)


@pytest.mark.quick
@pytest.mark.parametrize("name", WARNED)
def test_init_warns_once_and_the_remedy_is_silent(name, caplog):
    words, optimizer, remedy = WARNED[name]
    params = {"kernel": jnp.ones((2, 2))}
    tx = send_less(optimizer)
    for _ in range(2):
        jax.eval_shape(tx.init, params)
        (message,) = caplog.messages
        assert words in message
    jax.eval_shape(remedy().init, params)
    assert len(caplog.messages) == 1


@pytest.mark.quick
@pytest.mark.parametrize("is_guarded", [False, True])
@pytest.mark.parametrize("ordered", [False, True])
def test_records_of_the_parameters_are_true_and_change_no_step(
    is_guarded, ordered, caplog
):
    calls = []

    def record_norm(updates, state, params):
        jax.debug.callback(lambda: calls.append(1), ordered=ordered)
        return updates, jnp.linalg.norm(params)

    recording = optax.GradientTransformation(lambda _: jnp.zeros([]), record_norm)
    optimizer = optax.chain(DECAY, SGD, recording, MOVING_AVERAGE)
    tx = ShortenedSteps(
        optax.apply_if_finite(optimizer, 3) if is_guarded else optimizer
    )
    params = jnp.array([3.0, 4.0])
    steps, state = jax.jit(tx.by(1 / N).update)(params, tx.init(params), params)
    *_, momentum, norm, average = jax.tree.leaves(state)
    np.testing.assert_allclose([-10 * steps, momentum], [1.5 * params / N] * 2, 1e-6)
    np.testing.assert_allclose([norm, *average], [5, 3, 4], 1e-6)
    jax.effects_barrier()
    assert (len(calls), caplog.messages) == (1, [])


def constrained(x):
    mesh = jax.sharding.Mesh(jax.devices()[:1], "x")
    return jax.lax.with_sharding_constraint(x, jax.NamedSharding(mesh, jax.P()))


# Functions of the gradient `g` and the parameters `p`, whose result SGD receives. Each
# doubles with its arguments, so a decay in it must be scaled with the gradient.
SPELLINGS = {
    "constraint": lambda g, p: constrained(g) + 0.5 * p,
    "constraint on the parameters": lambda g, p: g + 0.5 * constrained(p),
    "barrier": lambda g, p: optax.tree.add_scale(*barrier(g, p)),
    "name": lambda g, p: jax.ad_checkpoint.checkpoint_name(g, "g") + 0.5 * p,
    "device_put": lambda g, p: jax.device_put(g, jax.memory.Space.Device) + 0.5 * p,
    "padding": lambda g, p: jnp.pad(g, 1)[1:-1] + 0.5 * p,
    "reversal": lambda g, p: g[::-1][::-1] + 0.5 * p,
    "indices": lambda g, p: g[jnp.arange(2)] + 0.5 * p,
    "assignment": lambda g, p: g.at[0].set(0) + 0.5 * p,
    "stack": lambda g, p: jnp.stack([g, g]).mean(0) + 0.5 * p,
    "smoothing": lambda g, p: jnp.convolve(g, jnp.ones(2), "same") + 0.5 * p,
    "transform": lambda g, p: jnp.fft.irfft(jnp.fft.rfft(g), 2) + 0.5 * p,
    "running sum": lambda g, p: jnp.cumsum(g) + 0.5 * p,
    "centralization": lambda g, p: g - g.mean() + 0.5 * p,
    "difference": lambda g, p: g - -0.5 * p,
    "nan_to_num": lambda g, p: jnp.nan_to_num(g) + 0.5 * p,
    "loop": lambda g, p: jax.lax.map(lambda x: x[0] + 0.5 * x[1], (g, p)),
    "branch": lambda g, p: jax.lax.cond(p[0] > 0, lambda: g, lambda: -g) + 0.5 * p,
}


def barrier(g, p):
    g, p = jax.lax.optimization_barrier((g, p))
    return g, 0.5, p


@pytest.mark.quick
@pytest.mark.parametrize("name", SPELLINGS)
def test_each_spelling_of_a_decay_is_read(name, caplog):
    optimizer = optax.chain(optax.stateless(SPELLINGS[name]), SGD)
    grads, params = jnp.array([3.0, -0.3]), jnp.array([1.0, 1.0])
    tx = ShortenedSteps(optax.with_extra_args_support(optimizer))
    found, _ = jax.jit(tx.by(1 / N).update)(grads, tx.init(params), params)
    expected, _ = jax.jit(optimizer.update)(grads, optimizer.init(params), params)
    np.testing.assert_allclose(found, expected / N, rtol=1e-5)
    assert tx.linear_leaves(params) == [True]
    assert not caplog.messages


@pytest.mark.slow
def test_an_optimizer_that_needs_arguments_is_examined_in_its_first_step(caplog):
    tx = send_less(optax.chain(CLIP, SGD, optax.contrib.reduce_on_plateau()))
    tx.init(jnp.ones(2))
    assert not caplog.records
    first_update(tx, jnp.ones(2), jnp.ones(2), value=jnp.ones([]))
    assert "threshold" in caplog.text


# They need arguments that no step here passes, or parameters of their own kind.
NOT_TRACED = "lbfgs", "linesearch", "lookahead", "private", "dpsgd", "sam", "sophia"
NOT_TRACED += "hutchinson", "polyak", "momo", "plateau"
WITH_THRESHOLD = (
    "adaptive_grad_clip",
    "clip",
    "clip_by_block_rms",
    "clip_by_global_norm",
)


@pytest.mark.parametrize(
    "name", [x for x in OPTIMIZERS if not any(word in x for word in NOT_TRACED)]
)
def test_optimizers_with_default_arguments_get_their_parameters_as_they_are(name):
    """So their numbers are those of 55e4256. Only clipping gets a warning."""
    tx, params = OPTIMIZERS[name](), initial_params(name)
    response = scale_response(tx.update, params, tx.init(params), params)
    assert not any(response.adds_decay)
    assert response.has_threshold == (name in WITH_THRESHOLD)


WITH_DECAY_ARGUMENT = {
    name: function
    for module in (optax, optax.contrib)
    for name, function in vars(module).items()
    if inspect.isfunction(function) and not any(word in name for word in NOT_TRACED)
    if {"learning_rate", "weight_decay"}
    <= inspect.signature(function).parameters.keys()
}
ADDING = "adadelta", "cocob", "dog", "dowg", "lars", "madgrad", "schedule_free_sgd"


@pytest.mark.parametrize("name", WITH_DECAY_ARGUMENT)
def test_a_decoupled_decay_is_not_scaled(name):
    """It would become too weak."""
    tx = WITH_DECAY_ARGUMENT[name](learning_rate=0.1, weight_decay=0.1)
    params = initial_params(name)
    response = scale_response(tx.update, params, tx.init(params), params)
    assert any(response.adds_decay) == (name in ADDING)
    # Only Adadelta reads the parameters for nothing else.
    assert all(response.reads_params) == (name != "adadelta")


def test_a_penalty_that_is_not_proportional_is_refused():
    """Scaling the parameters would not scale this one."""
    add_l1 = optax.stateless(lambda grads, params: grads + 0.1 * jnp.sign(params))
    with pytest.raises(ValueError, match="add the decay first"):
        send_less(optax.chain(add_l1, SGD)).init(jnp.ones(2))


@pytest.mark.slow
def test_in_a_short_run_of_sgd_the_plain_mean_has_the_all_reduces_loss(optimized):
    """The default rule shortens the steps, and its momentum has no time to build up."""
    curvatures = np.geomspace(0.01, 1, 256, dtype="float32")
    noise = np.random.default_rng(0).standard_normal((8, 100, 256), np.float32)
    sgd = optax.sgd(optax.cosine_decay_schedule(0.05, 100), momentum=0.9)

    def loss(tx):
        def step(carry, noise):
            x, state = carry
            updates, state = tx.update(curvatures * x + noise / 2, state, x)
            return (x + updates, state), None

        def run(noise):
            return dj.scan(step, (jnp.ones(256), tx.init(jnp.ones(256))), noise)[0][0]

        with jax.numpy_dtype_promotion("standard"):
            model = np.mean(jax.jit(jax.vmap(run, axis_name="workers"))(noise), 0)
        return curvatures @ model**2

    together = loss(dj.all_reduce_sgd(sgd))
    options = {"ratio": 16, "num_steps": 100}
    assert loss(dj.send_less(sgd, outer="mean", **options)) < 1.1 * together
    assert loss(dj.send_less(sgd, **options)) > 1.5 * together
