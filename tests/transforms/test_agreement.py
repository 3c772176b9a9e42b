"""`measure_agreement`, and the `diagnostics` that report it."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import decentral_jax as dj
from tests.support.compressors import normal
from tests.support.send_less_runs import ACROSS, N, of_one_worker, outputs

C = dj.compression

MEAN = dj.average_gradients()

close = functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [2, 8])
def test_agreement_of_noise_and_of_equal_changes(num_workers):
    changes = normal((num_workers, 2, 20_000))
    changes[:, 1] = changes[0, 1]
    found, states = outputs(dj.measure_agreement(MEAN), changes, changes[0, 0])
    close(found[0], changes.mean(0))
    numbers = dj.diagnostics(states)
    close(numbers["agreement"][:, 0], 1 / num_workers, rtol=0.03)
    close(numbers["agreement"][:, 1], 1)
    np.testing.assert_array_equal(numbers["residual"], 0)


@pytest.mark.slow
def test_agreement_of_complex_changes():
    tx = dj.measure_agreement(MEAN)

    def step(change):
        return dj.diagnostics(tx.update(change, tx.init(change))[1])

    changes = np.complex64([[2j, 1], [2j, -1]])
    close(jax.jit(jax.vmap(step, axis_name="workers"))(changes)["agreement"], 4 / 5)


@pytest.mark.medium
@pytest.mark.parametrize("wrap", [dj.measure_agreement, dj.adaptive_momentum])
def test_the_agreement_of_a_weighted_mean(wrap):
    """A worker of weight 0 does not count, even if its change is NaN."""
    tx = wrap(MEAN)
    changes, weights = normal((4, 8)), np.float32([1, 2, 5, 0])
    changes[3] = np.nan

    def step(change, weight):
        params = jnp.ones(8)
        mean, state = tx.update(change, tx.init(params), params, worker_weight=weight)
        return mean, dj.diagnostics(state)["agreement"]

    run = jax.jit(jax.vmap(step, axis_name="workers"))
    means, found = run(changes, weights)
    of_mean = np.sum(np.average(changes[:3], 0, weights[:3]) ** 2)
    close(found, of_mean / np.average(np.sum(changes[:3] ** 2, 1), 0, weights[:3]))
    assert np.isfinite(means).all()
    for result in run(changes, 0 * weights):
        np.testing.assert_array_equal(result, 0)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_the_residual_is_what_compression_holds_back(dtype):
    """The squares of these changes exceed the range of float16."""
    tx = dj.measure_agreement(dj.error_feedback(C.top_k(k=1)))
    changes = np.tile(np.array([300, 400], dtype), (N, 1, 1))
    numbers = dj.diagnostics(outputs(tx, changes, changes[0, 0])[1])
    close(numbers["residual"], 3 / 5)
    close(numbers["agreement"], (4 / 5) ** 2)


TOP = C.top_k(k=1)
HOLD_BACK = {
    "implied by the parameters": dj.error_feedback(TOP, detach=0.5),
    "stored": dj.error_feedback(TOP, detach=0.05),
    "averaged": dj.error_feedback(TOP, evaluate="averaged"),
    "period": dj.error_feedback(TOP, period=2),
    "error reset": dj.error_reset(TOP),
}


def residual_after_one_step(exchange, changes):
    tx = dj.measure_agreement(exchange)

    def step(changes):
        params = jax.tree.map(jnp.ones_like, changes)
        return dj.diagnostics(tx.update(changes, tx.init(params), params)[1])

    changes = jax.tree.map(lambda x: x[None], changes)
    return jax.jit(jax.vmap(step, axis_name="workers"))(changes)["residual"]


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        ("implied by the parameters", "float16"),
        ("stored", "float16"),
        ("averaged", "float32"),
        ("period", "float32"),
        pytest.param("error reset", "float16", marks=pytest.mark.slow),
    ],
)
def test_the_residual_is_measured_in_every_kind_of_state(name, dtype):
    found = residual_after_one_step(HOLD_BACK[name], np.array([3, 4], dtype))
    close(found, 1 if name == "period" else 3 / 5)


def test_an_implied_residual_of_some_parameters():
    parts = {"a": dj.error_feedback(TOP, detach=0.5), "b": MEAN}
    exchange = optax.partition(parts, {"a": "a", "b": "b"})
    changes = {"a": np.float32([3, 4]), "b": np.float32([12])}
    close(residual_after_one_step(exchange, changes), 3 / 13)


def test_a_residual_that_cannot_be_measured_is_refused():
    exchange = optax.flatten(dj.error_feedback(TOP, detach=0.5))
    with pytest.raises(ValueError, match="put it directly around"):
        residual_after_one_step(exchange, np.float32([[3, 4]]))


@pytest.mark.slow
def test_diagnostics_of_an_nnx_optimizer_inside_and_outside_a_step():
    ones = nnx.initializers.ones
    model = nnx.Linear(2, 4, use_bias=False, kernel_init=ones, rngs=nnx.Rngs(0))
    tx = dj.send_less(0.1, ratio=30, num_steps=10)
    workers = dj.Workers(N, devices=jax.devices()[:2])
    model, optimizer = workers.replicate(
        (model, nnx.Optimizer(model, tx, wrt=nnx.Param))
    )

    @workers.spmd
    def step(model, optimizer, x):
        optimizer.update(model, nnx.grad(lambda model: model(x).sum())(model))
        return dj.diagnostics(optimizer.opt_state)

    # Only one worker moves, and the second step is the first exchange.
    inputs = workers.shard(of_one_worker(ACROSS, 1))
    for agreement in (0, 1 / N):
        inside = step(model, optimizer, inputs)
        outside = dj.diagnostics(optimizer.opt_state)
        assert all(isinstance(x, jax.Array) for x in outside.values())
        jax.tree.map(np.testing.assert_array_equal, inside, outside)
        close(outside["agreement"], np.full(N, agreement))


def test_diagnostics_need_exactly_one_measured_exchange():
    params = jnp.zeros((2, 3))
    with pytest.raises(ValueError, match=r"dj\.send_less.*optimizer\.opt_state"):
        dj.diagnostics(dj.diloco(0.1, period=2).init(params))
    tx = dj.diloco(0.1, period=2, fragments=2, exchange=dj.measure_agreement(MEAN))
    state = tx.init(params)
    with pytest.raises(ValueError, match=r"got 2.*fragments.*part of the state"):
        dj.diagnostics(state)
    assert dj.diagnostics(state[-1].outer[0]) == {"agreement": 0, "residual": 0}


def weighted_residual(changes, weights):
    """Returns the residual after one exchange for each row of weights."""
    exchange = dj.measure_agreement(dj.error_feedback(TOP))
    tx = dj.average_parameters(period=1, exchange=exchange)

    def run(change, weights):
        def step(carry, weight):
            params, state = carry
            update, state = tx.update(change, state, params, worker_weight=weight)
            return (params + update, state), None

        start = jnp.zeros_like(change)
        (_, state), _ = jax.lax.scan(step, (start, tx.init(start)), weights)
        return dj.diagnostics(state)["residual"]

    run = jax.vmap(run, (0, 1), axis_name="workers")
    return run(np.float32(changes), np.float32(weights))


@pytest.mark.slow
@pytest.mark.parametrize("weight", [0, 1e-30, 1e-8, 1e-4, 0.5, 1, 1e4])
def test_the_residual_after_a_weight_has_changed(weight):
    """What a worker holds back stems from its earlier weights."""
    changes, weights = normal((4, 6)), np.array([[1, 1, 1, 1], [1, 2, 3, weight]])
    shares, held = weights / weights.mean(1, keepdims=True), np.zeros((4, 6))
    for share in shares:
        scaled = share[:, None] * changes
        held += scaled
        held[np.arange(4), np.abs(held).argmax(1)] = 0
    squares = [shares[-1] @ np.sum(x**2, 1) for x in (held, scaled)]
    close(weighted_residual(changes, weights), np.sqrt(squares[0] / squares[1]))


@pytest.mark.slow
def test_weights_do_not_change_the_residual_of_equal_workers():
    close(weighted_residual([[3, 4]] * 4, [[0, 1e-4, 1, 9]]), 3 / 5)
