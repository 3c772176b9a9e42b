"""The calls that a plan gives are those of its table, and reach the optimum."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax import planning
from tests.support.layouts import batched

# The schedules of optax mix integers and floats.
pytestmark = pytest.mark.usefixtures("standard_promotion")

SHAPE, STEPS = (8, 16), 16_000
PARAMS = jax.ShapeDtypeStruct(SHAPE, "float32")
ADAM = optax.adam(optax.cosine_decay_schedule(0.004, STEPS))
# The largest error of an entry that counts as the optimum, which is about 1 away.
REACHED = 0.02


def plan_for(n=8, params=PARAMS, compute=1e-6, **options):
    """Returns a plan, by default for a network that is far too slow."""
    network = planning.Network(1e6, 0.0, n)
    return planning.plan(params, network, compute=compute, **options)


def construct(call, optimizer):
    scope = {"dj": dj, "optax": optax, "optimizer": optimizer}
    exec(f"tx = {call}", scope)
    return scope["tx"]


def final_error(call, optimizer, n, different_data):
    """Trains on noisy quadratics, and returns the largest error of an entry.

    With different data, each worker has its own curvature and optimum, and the optimum
    of one worker is far away. Adam gives that worker no more weight than the others, so
    its local steps end near the median of the optima, and not near their mean.
    """
    random = np.random.default_rng(0)
    shape = (n if different_data else 1, *SHAPE)
    curvatures = random.uniform(0.5, 1.5, shape).astype(np.float32)
    targets = random.uniform(-0.3, 0.3, shape).astype(np.float32)
    targets[0] += len(targets)
    optimum = (curvatures * targets).sum(0) / curvatures.sum(0)
    noise = random.normal(0, 0.02, (n, 997, *SHAPE)).astype(np.float32)
    tx = construct(call, optimizer)

    def train(curvature, target, noise):
        def step(count, carry):
            params, state = carry
            grads = curvature * (params - target) + noise[count % len(noise)]
            updates, state = tx.update(grads, state, params)
            return optax.apply_updates(params, updates), state

        params = jnp.zeros(SHAPE)
        start = batched((params, tx.init(params)), target)
        params, state = jax.lax.fori_loop(0, STEPS, step, start)
        return dj.eval_params(state, params)

    problems = (np.broadcast_to(x, (n, *SHAPE)) for x in (curvatures, targets))
    models = jax.jit(jax.vmap(train, axis_name="workers"))(*problems, noise)
    return float(np.abs(np.asarray(models) - optimum).max())


@pytest.mark.slow
@pytest.mark.parametrize(("n", "different_data"), [(8, False), (3, True)])
def test_calls_reach_the_optimum(n, different_data):
    plan = plan_for(n, different_data=different_data, optimizer=ADAM)
    calls = [step.call for step in plan if step.call]
    assert len(calls) == (4 if different_data else 5)
    for call in calls:
        assert final_error(call, ADAM, n, different_data) < REACHED, call


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("shape", "different_data"),
    [
        pytest.param((), False, marks=pytest.mark.slow),
        ((3,), True),
        pytest.param((1000, 250), False, marks=pytest.mark.slow),
        pytest.param((1000, 250), True, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_copied_call_costs_what_its_row_says(shape, different_data):
    params = jax.ShapeDtypeStruct(shape, "float32")
    plan = plan_for(3, params, different_data=different_data, optimizer=ADAM)
    assert not plan.left_out
    for step in plan:
        tx = sender = construct(step.call or "optimizer", ADAM)
        if step.name.startswith("data_parallel"):
            sender = dj.average_gradients(wire_dtype="int8")
        costs = dj.communication_costs(sender, params, axis_sizes={"workers": 3})
        assert costs.bytes_per_step == step.bytes_sent
        state = jax.tree.leaves(jax.eval_shape(tx.init, params))
        assert sum(x.size * x.dtype.itemsize for x in state) == step.state


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [1, 7, 199, 200])
def test_short_runs_exchange_often(num_steps):
    """On the slowest link, too: seven times, or in every step."""
    for different_data in False, True:
        plan = plan_for(num_steps=num_steps, different_data=different_data)
        for call in filter(None, (step.call for step in plan)):
            costs = dj.communication_costs(
                construct(call, 0.1), PARAMS, num_steps, axis_sizes={"workers": 8}
            )
            assert np.count_nonzero(costs.bytes_sent) >= min(num_steps, 7)


SCANNED_7B = jax.ShapeDtypeStruct((32, 4096, 22016), "bfloat16")
SCANNED_70B = jax.ShapeDtypeStruct((80, 8192, 28672), "float32")
PLATEAU = optax.chain(optax.adam(0.1), optax.contrib.reduce_on_plateau())
SAM = optax.contrib.sam(optax.sgd(0.1), optax.sgd(0.1), opaque_mode=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "optimizer",
    [PLATEAU, optax.polyak_sgd(), optax.contrib.sophia(0.1), SAM],
    ids=["plateau", "polyak", "sophia", "sam"],
)
def test_optimizers_with_further_arguments_get_all_rows(optimizer):
    plan = plan_for(optimizer=optimizer, compute=1e3)
    assert plan.left_out == ()


def test_an_own_algorithm_is_left_out_with_its_reason():
    ring = dj.d_psgd(0.1, dj.topology.ring(4))
    plan = plan_for(algorithms={"ring": ring, "all": dj.all_reduce_sgd(0.1)})
    assert [step.name for step in plan] == ["all"]
    assert "topology must have as many workers" in dict(plan.left_out)["ring"]
    with pytest.raises(ValueError, match="topology must have as many workers"):
        plan_for(algorithms={"ring": ring})


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"params": np.zeros(3, np.int32)}, "floating-point"),
        ({"optimizer": -1.0, "different_data": True}, "learning rate"),
        ({"optimizer": optax.lbfgs(), "different_data": True}, "linesearch"),
    ],
    ids=["integers", "negative rate", "line search"],
)
def test_input_that_nothing_trains_is_an_error(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        plan_for(**options)


@pytest.mark.slow
@pytest.mark.parametrize("params", [SCANNED_7B, SCANNED_70B], ids=["7B", "70B"])
def test_stacked_layers_keep_all_rows(params):
    all_reduce, _, int4, _, of_30, of_200, _ = plan_for(params=params, optimizer=ADAM)
    share = 4.375 / (8 * params.dtype.itemsize)
    assert int4.bytes_sent == pytest.approx(share * all_reduce.bytes_sent, rel=0.01)
    assert of_30.bytes_sent == pytest.approx(all_reduce.bytes_sent / 30, rel=0.1)
    assert of_200.bytes_sent == pytest.approx(all_reduce.bytes_sent / 200, rel=0.1)
