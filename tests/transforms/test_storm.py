"""Gradient estimates from two gradients per batch."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec

import decentral_jax as dj
from tests.reference import tracking
from tests.support.registry import RING

STEPS, D = 12, 3
RNG = np.random.default_rng(0)
# The gradient of a batch is A x - b.
A = np.eye(D) + 0.3 * RNG.normal(size=(8, STEPS, D, D))
B = RNG.normal(size=(8, STEPS, D))


def trajectory(tx, a=A, b=B):
    """Returns the parameters of all workers before and after each step."""

    def worker(a, b):
        def step(carry, batch):
            params, state = carry

            def grad_fn(x):
                return batch[0] @ x - batch[1]

            updates, state = tx.update(grad_fn(params), state, params, grad_fn=grad_fn)
            params = optax.apply_updates(params, updates)
            return (params, state), (params, updates)

        start = jnp.zeros(D, a.dtype)
        _, (path, updates) = lax.scan(step, (start, tx.init(start)), (a, b))
        return jnp.concatenate([start[None], path]), updates

    return jax.jit(jax.vmap(worker, axis_name="workers"))(a, b)


@pytest.mark.slow
@pytest.mark.parametrize(
    "weight",
    [lambda t: 0.25, lambda t: t % 4 == 0],
    ids=["GT-HSGD", "GT-SARAH"],
)
def test_with_gradient_tracking_it_is_a_published_method(weight):
    tx = optax.chain(dj.storm(weight), dj.dsgt(0.1, RING, order="adapt_then_combine"))
    with jax.enable_x64(True):
        found, _ = trajectory(tx)
    expected = tracking.gt_hsgd(
        lambda t, i, x: A[i, t] @ x - B[i, t],
        np.zeros(D),
        RING.matrix,
        0.1,
        STEPS,
        weight,
    )
    np.testing.assert_allclose(found.transpose(1, 0, 2), expected, atol=1e-13)


@pytest.mark.slow
def test_noise_is_averaged_while_the_parameters_move():
    """An average of the gradients themselves would lag behind."""
    a = np.broadcast_to(np.eye(D), A.shape).astype(np.float32)
    noise = B.astype(np.float32)
    path, updates = trajectory(optax.chain(dj.storm(0.25), optax.scale(-0.5)), a, noise)
    error = updates / -0.5 - path[:, :-1]
    average = -noise[:, 0]
    for t in range(STEPS):
        if t:
            average = 0.75 * average - 0.25 * noise[:, t]
        np.testing.assert_allclose(error[:, t], average, atol=1e-5)


def test_one_bad_gradient_is_forgotten():
    """A full gradient, with weight 1, does not depend on earlier ones."""
    x, tx = jnp.ones(3), dj.storm(1.0)
    state = tx.init(x)
    for gradient in (x, jnp.full(3, np.nan), 2 * x):
        found, state = tx.update(gradient, state, x, grad_fn=lambda _, g=gradient: g)
        np.testing.assert_array_equal(found, gradient)


def test_it_must_see_all_parameters():
    params = {"a": jnp.zeros(2), "b": jnp.zeros(3)}
    tx = optax.masked(dj.storm(0.1), {"a": True, "b": False})
    with pytest.raises(ValueError, match=r"outside of optax\.masked"):
        tx.update(params, tx.init(params), params, grad_fn=lambda params: params)
    with pytest.raises(ValueError, match=r"optimizer must not contain dj\.storm"):
        dj.accumulate(tx, 2).init(params)


def test_it_may_precede_sharded_optimizers():
    """These cannot use its function of whole parameters, and do not get it."""
    pair = dj.topology.complete(2)
    workers, specs = dj.Workers(2, inner={"fsdp": 2}), PartitionSpec("fsdp")
    tx = optax.chain(dj.storm(0.1), dj.sharded(dj.d_psgd(0.1, pair), specs))

    def step(x):
        grad_fn = jax.grad(lambda x: jnp.sum(x**2))
        updates, _ = tx.update(grad_fn(x), tx.init(x), x, grad_fn=grad_fn)
        return x + updates

    x = workers.replicate(jnp.ones(4), specs=specs)
    np.testing.assert_allclose(workers.gather(workers.spmd(step)(x)), 0.8)


def test_its_traffic_is_that_of_the_next_transformation():
    sizes, x = {"workers": 8}, jnp.zeros(10)
    tx = dj.dsgt(0.1, dj.topology.ring(8))
    costs = dj.communication_costs(
        optax.chain(dj.storm(0.1), tx), x, axis_sizes=sizes, grad_fn=lambda x: x
    )
    assert costs == dj.communication_costs(tx, x, axis_sizes=sizes)


def test_it_needs_the_gradient_function():
    x, tx = jnp.zeros(3), dj.storm(0.1)
    with pytest.raises(TypeError, match="storm needs grad_fn"):
        tx.update(x, tx.init(x), x)
