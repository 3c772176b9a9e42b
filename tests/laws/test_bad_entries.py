"""A bad entry stays alone: it harms no other, and is finite if the all-reduce's is.

In a case, one entry or one row of a noisy quadratic is NaN or infinite in every step,
or rests, or has a gradient that fades below the range of float32.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.laws import LARGE_RUN
from tests.support.rounded_calls import CALLS, N, generator, last_model, times_as_far

STEPS = 5000
SHAPE = 16, 8
CASES = 20 if LARGE_RUN else 5  # for each call and guard
ADAM = optax.adam(optax.cosine_decay_schedule(0.01, STEPS), b2=0.99)


def own_guard(grads, params):
    return jax.tree.map(lambda g: jnp.where(jnp.isfinite(g), g, 0), grads)


# Each guard, and the faults that it takes care of.
GUARDS = {
    "zero_nans": (optax.zero_nans(), ["nan", "rests", "fades"]),
    "clip": (optax.clip(10), ["infinite", "rests", "fades"]),
    "own": (optax.stateless(own_guard), ["nan", "infinite", "rests", "fades"]),
}
RUNS = [*((name, "own") for name in CALLS), ("int4", "zero_nans"), ("int4", "clip")]
if LARGE_RUN:
    RUNS = [(name, guard) for name in CALLS for guard in GUARDS]


class Case(NamedTuple):
    fault: str
    width: int  # the number of bad entries, in one row
    workers: int  # how many have the fault
    difference: float  # how far the workers' optima are apart


def drawn_case(rng, fault, call):
    workers = N if fault in ("rests", "fades") else rng.choice([1, N])
    difference = float(rng.random() < 0.5 and call.bears_different_data)
    return Case(fault, int(rng.choice([1, SHAPE[1]])), int(workers), difference)


def factors_over_time(rng, fault):
    steps = np.arange(STEPS)
    return {
        "nan": np.full(STEPS, np.nan),
        "infinite": np.full(STEPS, np.inf),
        "rests": steps < rng.integers(200),
        "fades": 10.0 ** -(steps * 40 / rng.uniform(500, STEPS)),
    }[fault]


def gradient(params, fixed, now):
    (is_bad, signs, optimum), (factor, noise) = fixed, now
    grads = params - optimum + noise
    # An infinity has one sign on all workers, or their sum would be NaN.
    bad = factor * jnp.where(jnp.isinf(factor), signs, grads)
    return jnp.where(is_bad, bad, grads), {}


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion", "optimized")
@pytest.mark.parametrize(("name", "guard"), RUNS)
def test_a_bad_entry_harms_no_other(name, guard):
    call, rng = CALLS[name], generator(name, guard)
    first, faults = GUARDS[guard]
    exact, rounded = (
        last_model(x(optax.chain(first, ADAM)), gradient)
        for x in (call.exact, call.rounded)
    )
    failures = []
    for number in range(CASES):
        case = drawn_case(rng, faults[number % len(faults)], call)
        entries = np.zeros(SHAPE, bool)
        entries[rng.integers(SHAPE[0]), : case.width] = True
        is_bad = entries & (rng.permutation(N) < case.workers)[:, None, None]
        signs = np.broadcast_to(rng.choice([-1, 1], SHAPE), (N, *SHAPE))
        optima = case.difference * rng.standard_normal((N, *SHAPE))
        fixed = is_bad, np.float32(signs), np.float32(optima - optima.mean(0))
        factors = np.float32([factors_over_time(rng, case.fault)] * N)
        noise = 0.5 * rng.standard_normal((N, STEPS, *SHAPE), np.float32)
        start = np.ones(SHAPE, "f4")
        found, expected = (x(start, fixed, (factors, noise)) for x in (rounded, exact))
        assert np.isfinite(expected).all()
        ratio = times_as_far(found, expected, ~entries)
        if not (np.isfinite(found).all() and ratio < 2):
            failures.append((case, round(float(ratio), 1)))
    assert not failures, f"{len(failures)} cases fail: {failures}"


RING = dj.topology.ring(N)
TRACKERS = {
    "dsgt": lambda x: dj.dsgt(x, RING),
    "as published": lambda x: dj.detag(x, RING, as_published=True, rounds=3),
    "local steps": lambda x: dj.detag(x, RING, local_steps=2),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TRACKERS)
def test_a_leaf_of_nan_hides_no_spike_and_stops_no_tracker(name):
    def gradient(params, optimum, step):
        sound = params[1] - optimum + jnp.where(step == 100, 1e12, 0)
        return [jnp.full(4, jnp.nan), sound]

    guard = optax.chain(optax.zero_nans(), optax.clip(10.0), optax.sgd(0.05))
    optima = generator(name).standard_normal((N, 4), np.float32)
    tx = TRACKERS[name](guard)

    def worker(optimum):
        def step(carry, count):
            params, state = carry
            updates, state = tx.update(gradient(params, optimum, count), state, params)
            return (optax.apply_updates(params, updates), state), None

        start = [jnp.ones(4)] * 2
        return jax.lax.scan(step, (start, tx.init(start)), jnp.arange(1500))[0][0][1]

    # Each worker's own model is at the optimum only if the tracker works.
    found = jax.jit(jax.vmap(worker, axis_name="workers"))(optima - optima.mean(0))
    assert abs(found).max() < 1e-3
