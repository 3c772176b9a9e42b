"""What nnx objects share stays shared on workers, as under `nnx.jit`."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from decentral_jax._core.ties import objects_of
from tests.support.layers import linear_layer

pytestmark = pytest.mark.usefixtures("standard_promotion")

N = 4
X = np.sin(np.arange(24, dtype=np.float32)).reshape(8, 3)


def linear():
    return linear_layer(3, 3)


def shared_layer():
    torso = linear()
    return nnx.Sequential(linear(), torso), nnx.Sequential(torso, jnp.tanh, linear())


def tied_weights():
    model = nnx.Sequential(linear(), jnp.tanh, linear())
    model.layers[2].kernel = model.layers[0].kernel
    return linear(), model


def layer_twice():
    layer = linear()
    return layer, nnx.Sequential(layer, jnp.tanh, layer)


def view():
    model = linear()
    return nnx.view(model), model


# Each returns a model that the step reads, and one that it trains.
MODELS = [shared_layer, tied_weights, layer_twice, view]


def start(models, tx):
    other, trained = models()
    return other, trained, nnx.Optimizer(trained, tx, wrt=nnx.Param)


def train_step(other, model, optimizer, x):
    optimizer.update(model, nnx.grad(lambda model: jnp.mean(model(x) ** 2))(model))
    return other(x).mean()


def assert_trained(workers, state, loss, models):
    """Compares with the result of three steps under `nnx.jit`."""
    expected, step = start(models, optax.sgd(0.5, 0.9)), nnx.jit(train_step)
    losses = [step(*expected, X) for _ in range(3)]
    np.testing.assert_allclose(np.mean(loss), losses[-1], atol=1e-5)
    found = workers.gather(state[:2])
    assert len(objects_of(found)) == len(objects_of(expected[:2]))
    for x, y in zip(*map(jax.tree.leaves, (found, expected[:2])), strict=True):
        np.testing.assert_allclose(x, np.stack([y] * N), atol=1e-5)
    one = workers.model(state[2], state[1])
    chex.assert_trees_all_close(nnx.state(one), nnx.state(expected[1]), atol=1e-5)


def replicated(workers, models):
    return workers.replicate(start(models, dj.all_reduce_sgd(optax.sgd(0.5, 0.9))))


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("models", "layout", "options"),
    [
        (shared_layer, {"devices": jax.devices()[:1]}, {"donate_argnums": (0, 1, 2)}),
        pytest.param(
            tied_weights,
            {"inner": {"fsdp": 2}},
            {"donate_argnames": "model"},
            marks=pytest.mark.slow,
        ),
        pytest.param(
            layer_twice,
            {"devices": jax.devices()[:2]},
            {"specialize": True},
            marks=pytest.mark.slow,
        ),
        pytest.param(view, {}, {"donate_argnames": "other"}, marks=pytest.mark.slow),
    ],
)
def test_training_equals_that_under_nnx_jit(models, layout, options):
    workers = dj.Workers(N, **layout)
    state = replicated(workers, models)
    step = workers.spmd(train_step, batch_argnames="x", **options)
    for _ in range(3):
        loss = step(*state, X)
    assert step._cache_size() == 1
    assert_trained(workers, state, loss, models)


@pytest.fixture(scope="module")
def workers():
    return dj.Workers(N, jax.devices()[:1])


@pytest.mark.medium
def test_returned_copies_share_what_their_originals_do(workers):
    def step(state, x):
        return state, train_step(*state, x)

    step = workers.spmd(step, donate_argnums=0, in_place=False, batch_argnames="x")
    state = replicated(workers, layer_twice)
    for _ in range(3):
        state, loss = step(state, X)
    assert_trained(workers, state, loss, layer_twice)


@pytest.mark.medium
def test_ahead_of_time_and_in_the_count_of_bytes(workers):
    def step(state, name, x):
        return train_step(*state, x)

    step = workers.spmd(step, 0, static_argnames="name", batch_argnames="x")
    state = replicated(workers, layer_twice)
    assert dj.communication_cost(step, state, "a", X).bytes_sent == 2 * 3 / 4 * 48
    compiled = step.lower(state, "a", X).compile()
    for _ in range(3):
        loss = compiled(state, X)
    assert_trained(workers, state, loss, layer_twice)


def test_a_tie_is_seen_in_whichever_call_it_first_appears(workers):
    def step(first, second):
        for layer in first:
            layer.bias[...] += 1
        return sum(layer.bias[0] for layer in second)

    step = workers.spmd(step)
    step([], [])
    first, second = workers.replicate((linear(), linear()))
    np.testing.assert_array_equal(step([first], [first]), 1)
    first, second = nnx.List([first]), nnx.List([second])
    for _ in range(3):
        np.testing.assert_array_equal(step(first, second), 0)
    second[0].bias = first[0].bias
    np.testing.assert_array_equal(step(first, second), 5)


@pytest.mark.parametrize("in_place", [False, True])
def test_modules_that_a_function_creates_keep_their_ties(workers, in_place):
    layer, model = workers.spmd(layer_twice, in_place=in_place)()
    assert layer is model.layers[0] is model.layers[2]


def test_a_step_may_tie_weights(workers):
    def tie(first, second):
        first.kernel = second.kernel
        first.scale = second.scale = nnx.Param(jnp.ones(()))

    first, second = workers.replicate((linear(), linear()))
    workers.spmd(tie)(first, second)
    assert first.kernel is second.kernel
    assert first.scale is second.scale


def test_a_module_without_variables_is_shared_too(workers):
    def step(actor, critic):
        critic.eval()
        return actor(jnp.ones(3))

    dropout = nnx.Dropout(0.5)
    models = workers.replicate((nnx.Sequential(dropout), nnx.Sequential(dropout)))
    np.testing.assert_array_equal(workers.spmd(step)(*models), 1)


def test_an_optimizer_that_holds_its_model_trains_the_callers(workers):
    def step(model, optimizer):
        optimizer.update(nnx.grad(lambda model: model.bias[...].sum())(model))

    model = linear()
    optimizer = nnx.ModelAndOptimizer(model, dj.all_reduce_sgd(1.0))
    model, optimizer = workers.replicate((model, optimizer))
    workers.spmd(step)(model, optimizer)
    np.testing.assert_array_equal(model.bias[...], -1)


def test_states_outside_of_modules_are_values(workers):
    """Such as the start of a moving average."""
    model = linear()
    params = nnx.state(model)
    for copies in (
        workers.replicate((model, params, params)),
        workers.spmd(lambda: (new := linear(), nnx.state(new), nnx.state(new)))(),
    ):
        assert len({id(x.bias) for x in copies}) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("models", "saved_workers"), [(shared_layer, 2), (layer_twice, N)]
)
def test_a_run_resumes_with_its_ties(workers, models, saved_workers, tmp_path):
    before = dj.Workers(saved_workers, jax.devices()[:1])
    state = replicated(before, models)
    before.spmd(train_step, batch_argnames="x")(*state, X)
    with dj.checkpoints.Checkpoints(tmp_path, before) as checkpoints:
        checkpoints.save(1, *state)
    with dj.checkpoints.Checkpoints(tmp_path, workers) as checkpoints:
        like = replicated(workers, models)
        state = checkpoints.restore(*like, parts=lambda state: state[1:]).state
    step = workers.spmd(train_step, batch_argnames="x")
    losses = [step(*state, X) for _ in range(2)]
    assert_trained(workers, state, losses[-1], models)


def test_shard_keeps_ties(workers):
    layer, model = workers.shard(workers.gather(workers.replicate(layer_twice())))
    assert layer is model.layers[0] is model.layers[2]


def test_a_function_that_changes_nothing_returns_copies_of_variables(workers):
    """Some optimizers keep the parameters that `init` receives."""
    model = workers.replicate(linear())
    state = workers.spmd(optax.contrib.prodigy().init)(nnx.state(model))
    model.bias[...] += 1
    np.testing.assert_array_equal(state.params0["bias"][...], 0)


@pytest.mark.slow
def test_compare_trains_a_shared_layer(workers):
    def init(tx, seed):
        _, model, optimizer = start(layer_twice, tx)
        return model, optimizer

    def step(model, optimizer, x):
        train_step(model, model, optimizer, x)

    def evaluate(model):
        return jnp.mean(model(X) ** 2)

    expected = init(optax.sgd(0.5), 0)
    for _ in range(4):
        nnx.jit(step)(*expected, X)
    methods = {"local": lambda rate: dj.local_sgd(rate, period=1)}
    settings = {"optimizer": optax.sgd, "methods": methods, "rates": [0.5], "seeds": 1}
    result = dj.compare(init, step, [X] * 4, evaluate, workers=workers, **settings)
    for run in result.runs[1:]:
        assert run.loss == pytest.approx(float(evaluate(expected[0])), rel=1e-4)
        assert sum(run.bytes_by_axis.values()) == 2 * 3 / 4 * 48


def shift(other, model):
    for _, variable in nnx.to_flat_state(nnx.state(model, graph=True)):
        variable[...] += 1


@pytest.mark.slow
@pytest.mark.parametrize("models", [shared_layer, layer_twice, view])
def test_a_layer_that_two_calls_have_made_two_is_refused(workers, models):
    with pytest.raises(ValueError, match="model and other shared a variable"):
        workers.spmd(shift)(*map(workers.replicate, models()))


@pytest.mark.slow
def test_so_is_one_that_another_function_has_trained(workers):
    actor, critic = map(workers.replicate, shared_layer())
    workers.spmd(shift)(None, critic)
    with pytest.raises(ValueError, match="shared a variable"):
        workers.spmd(lambda *models: None)(actor, critic)


@pytest.mark.slow
def test_separate_calls_may_copy_one_model_or_a_frozen_layer(workers):
    actor, critic = shared_layer()
    target, both = workers.replicate(critic), workers.replicate((actor, critic))
    workers.spmd(shift)(target, both)
    clones = [workers.replicate(nnx.clone(x)) for x in (actor, critic)]
    workers.spmd(shift)(*clones)

    step = workers.spmd(lambda actor, critic: shift(None, critic.layers[2]), (0, 1))
    models = [*map(workers.replicate, (actor, critic))]
    for _ in range(2):
        step(*models)
