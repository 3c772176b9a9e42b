"""Whatever calls an optimizer tells it how much noise its gradients have.

That is their variance in units of that of the workers' mean. If `dj.worker_adamw` or
`dj.for_workers` allows for noise that is gone, its steps are silently too long.
"""

import inspect
import itertools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.transforms._base._checked import states_in
from tests.reference import default_detag, tracking
from tests.support.registry import ALGORITHMS

pytestmark = pytest.mark.usefixtures("standard_promotion")
RING = dj.topology.ring(8)
HUBS = {"hub": 4, "worker": 2}


class Seen(NamedTuple):
    """State of `probe`."""

    gradient: Any  # the last one
    adam: Any  # after one step with the gradient 1


def probe(**options):
    """An optimizer that takes no step, and stores what it gets and what it is told."""
    adam, one = dj.scale_by_worker_adam(**options), jnp.ones([])

    def update(gradient, state, params=None):
        seen = Seen(gradient, adam.update(one, adam.init(one))[1])
        return optax.tree.zeros_like(gradient), seen

    def init(params):
        return Seen(optax.tree.zeros_like(params), adam.init(one))

    return optax.GradientTransformation(init, update)


def told(state):
    """Returns n, from the weight 2 / (n + 1) of a gradient in the moving average."""
    (seen,) = states_in(state, Seen)
    return 2 / np.max(seen.adam.smoothed) - 1


def after_steps(tx, shape=8, steps=24, size=4):
    """Returns the state after gradients that are independent noise."""
    workers = dj.Workers(shape, jax.devices()[:1])
    rng, params = np.random.default_rng(0), jnp.zeros((size, size))
    noise = rng.standard_normal((*workers.shape, steps, size, size), np.float32)

    def train(state, noise):
        return dj.scan(lambda x, g: (tx.update(g, x, params)[1], None), state, noise)[0]

    return workers.spmd(train)(workers.replicate(tx.init(params)), noise)


# With a trace, all workers hold one master, whose gradients come one at a time.
WITH_OPTIMIZER = [
    name
    for name, algorithm in ALGORITHMS.items()
    if not algorithm.variant
    and hasattr(dj, algorithm.build.__name__)
    and "optimizer" in inspect.signature(algorithm.build).parameters
    and "trace" not in algorithm.arguments
]


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_OPTIMIZER)
def test_every_algorithm_tells_the_noise_that_its_optimizer_gets(name):
    algorithm = ALGORITHMS[name]
    tx = algorithm.build(probe(), **algorithm.arguments)
    state = after_steps(tx, algorithm.shape, size=64)
    gradients = np.reshape(states_in(state, Seen)[0].gradient, (8, -1))
    # A tracker may have more noise than own gradients, but part of it cancels in time.
    measured = min(gradients.var() / gradients.mean(0).var(), 8)
    if algorithm.arguments.get("streaming") or "flat" in name:
        measured = 1  # The flat rule makes up for the noise itself.
    assert 0.8 < told(state) / measured < 1.25


def variance(rounds, eta):
    return default_detag.tracker_variance(RING.matrix, rounds, eta)


def in_hubs(optimizer):
    return dj.all_reduce_sgd(optimizer, axis_name="worker")


BETWEEN_HUBS = {"period": 2, "axis_name": "hub"}
TRACE = dj.traces.round_robin(8, 24)
# optimizer -> transformation, the shape of the workers, and the noise
CALLERS = {
    "detag": (
        lambda x: dj.detag(x, RING),
        8,
        variance(*default_detag.settings(RING.matrix)),
    ),
    "detag, one round": (lambda x: dj.detag(x, RING, rounds=1), 8, variance(1, 0.0)),
    "detag, given momentum": (
        lambda x: dj.detag(x, RING, rounds=2, gossip_momentum=0.3),
        8,
        variance(2, 0.3),
    ),
    "accelerated_tracking": (
        lambda x: dj.accelerated_tracking(x, RING, rounds=2),
        8,
        variance(2, tracking.momentum_of_gossip(RING.matrix)),
    ),
    "exact_phases": (lambda x: dj.exact_phases(x, RING), 8, 1),
    "dsgt on a large ring": (
        lambda x: dj.dsgt(x, dj.topology.ring(300), order="adapt_then_combine"),
        300,
        300 / 3,
    ),
    "outer": (lambda x: dj.diloco(0.1, period=2, outer=x), 8, 1),
    "outer after gossip in pairs": (
        lambda x: dj.average_parameters(
            period=2, outer=x, topology=dj.topology.one_peer_exponential(8)
        ),
        8,
        4,
    ),
    "master": (lambda x: dj.asynchronous(x, TRACE, axis_name="data"), {"data": 8}, 8),
    "ringleader": (lambda x: dj.asynchronous(dj.ringleader(x, 8), TRACE), 8, 1),
    "for_workers": (lambda x: dj.d_psgd(dj.for_workers(x), RING), 8, 1),
    "all-reduce in hubs": (lambda x: dj.local_sgd(in_hubs(x), **BETWEEN_HUBS), HUBS, 4),
    "all-reduce in the hubs of mll_sgd": (
        lambda x: dj.mll_sgd(in_hubs(x), dj.topology.ring(4), tau=2, q=2),
        HUBS,
        4,
    ),
    "mean in hubs, in a chain": (
        lambda x: optax.chain(
            dj.average_gradients(axis_name="worker"), dj.local_sgd(x, **BETWEEN_HUBS)
        ),
        HUBS,
        4,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLERS)
def test_the_noise_that_a_caller_tells(name):
    make, shape, noise = CALLERS[name]
    assert told(after_steps(make(probe()), shape)) == pytest.approx(noise, 1e-4)


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("options", "noise"),
    [
        ({"axis_name": "hub"}, 4),
        ({"axis_name": "hub", "num_workers": 3}, 3),
        ({"axis_name": ("hub", "worker")}, 8),
    ],
)
def test_a_chain_takes_the_axis_that_it_is_given(options, noise):
    assert told(after_steps(probe(**options), HUBS)) == pytest.approx(noise, 1e-4)


@pytest.mark.parametrize("optimizer", [probe(), dj.for_workers(optax.adam(0.1))])
def test_a_chain_does_not_guess_what_precedes_the_optimizer(optimizer):
    with pytest.raises(ValueError, match=r"pass axis_name.*take the plain optimizer"):
        after_steps(optax.chain(dj.average_gradients(), optimizer))


@pytest.mark.medium
@pytest.mark.parametrize("rounds", [None, 1])
def test_for_workers_gets_the_noise_of_detags_tracker(rounds):
    tx = dj.detag(dj.for_workers(optax.adam(0.1)), RING, rounds=rounds)
    step = jax.vmap(lambda x: tx.update(x, tx.init(x), x)[1], axis_name="workers")
    smoothed = optax.tree.get(jax.jit(step)(jnp.ones(8)), "smoothed")
    noise = variance(*default_detag.settings(RING.matrix, rounds))
    np.testing.assert_allclose(smoothed, 2 / (noise + 1), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("synchronous", "noise"), [(False, 3), (True, 1)])
def test_the_engine_tells_what_a_replay_does(synchronous, noise):
    def batches(worker):
        return itertools.repeat(jnp.ones(2))

    setting = jnp.subtract, jnp.zeros(2), batches, probe(), 6
    run = dj.engine.run(*setting, num_workers=3, synchronous=synchronous)
    assert told(run.opt_state) == pytest.approx(noise, 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("exchange", [None, dj.average_gradients()])
def test_a_check_of_an_optimizer_needs_no_number_of_workers(exchange):
    adamw = dj.worker_adamw(0.01)
    assert dj.testing.check_optimizer(adamw, jnp.ones(3), exchange=exchange) is None
