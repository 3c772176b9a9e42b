"""Stable: where an all-reduce converges on a noisy quadratic, so do local steps.

The rate of SGD is a drawn share of the all-reduce's largest stable one. Adam has no
such rate, and converges with a decaying one.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.laws import LARGE_RUN
from tests.support.noisy_steps import CALLS, HUBS, N

pytestmark = pytest.mark.usefixtures("optimized", "standard_promotion")

# For each call, the largest shares of the stable rate: without and with the momentum.
SHARES = {
    "send_less": (0.95, 0.5),
    "d2": (0.95, 0.5),
    "mll_sgd": (0.95, 0.5),
    # As published, it delays its updates, and the advice is to use no momentum.
    "def_a": (0.1,),
}
NOISE = 1e-3
CASES = 16 if LARGE_RUN else 8  # for each compiled program


class Program(NamedTuple):
    """What each case of a compiled program has in common."""

    call: str
    optimizer: str
    workers: int = N
    ratio: float = 30
    shapes: tuple = ((8, 16), (13,))


def drawn_program(seed):
    rng = np.random.default_rng(seed)
    workers, ratio = np.exp(rng.uniform(np.log(2), np.log([256, 1000]))).round()
    shapes = [(int(rng.integers(2, 24)), int(rng.integers(4, 24)))]
    shapes += [(int(x),) for x in np.exp(rng.uniform(0, 6, 2))]
    optimizer = ("sgd", "adam", "clipped nesterov", "sgd")[seed % 4]
    return Program("send_less", optimizer, int(workers), ratio, (*shapes, ()))


PROGRAMS = [
    Program("send_less", "sgd", 3),
    Program("send_less", "sgd", 32, 200),
    Program("send_less", "adam", 8, 1000),
    Program("send_less", "clipped nesterov", 8, 45),
]
if LARGE_RUN:
    PROGRAMS += [*map(drawn_program, range(16)), Program("send_less", "sgd", 256)]
    PROGRAMS += [Program(x, y) for x in ("d2", "mll_sgd") for y in ("sgd", "adam")]
    PROGRAMS += [Program("def_a", "sgd")]


def optimizer_of(program, share, momentum, steps):
    """The largest curvature is 1."""
    if program.optimizer == "adam":
        return optax.adam(optax.cosine_decay_schedule(0.2 * share, steps), momentum)
    if program.optimizer == "sgd":
        return optax.sgd(share * 2 * (1 + momentum), momentum)
    rate = share * 2 * (1 + momentum) / (1 + 2 * momentum)
    sgd = optax.sgd(rate, momentum, nesterov=True)
    return optax.chain(optax.clip_by_global_norm(10.0), sgd)


def compiled(program):
    """Returns a function from a case to the share of the first loss that is left."""
    steps = max(400, 25 * math.ceil(program.ratio / 15.06))
    sizes = HUBS if program.call == "mll_sgd" else {"workers": program.workers}

    def run(share, momentum, curvatures, optimum, noise):
        optimizer = optimizer_of(program, share, momentum, steps)
        tx = CALLS[program.call](optimizer)
        if program.call == "send_less":
            tx = dj.send_less(optimizer, ratio=program.ratio)

        def worker(index):
            def step(carry, t):
                params, state = carry
                row = (index * (t + 7) + 13 * t) % len(noise[0])
                grads = jax.tree.map(
                    lambda x, a, b, z: a * (x - b) + z[row],
                    *(params, curvatures, optimum, noise),
                )
                updates, state = tx.update(grads, state, params)
                return (optax.apply_updates(params, updates), state), None

            start = optax.tree.zeros_like(optimum)
            return jax.lax.scan(step, (start, tx.init(start)), jnp.arange(steps))[0][0]

        def loss(params):
            errors = optax.tree.sub(params, optimum)
            return optax.tree.vdot(optax.tree.mul(curvatures, errors), errors)

        for name in reversed(sizes):
            worker = jax.vmap(worker, axis_name=name)
        models = worker(jnp.arange(program.workers).reshape(*sizes.values()))
        mean = jax.tree.map(lambda x: x.mean(range(len(sizes))), models)
        return loss(mean) / loss(optax.tree.zeros_like(optimum))

    return jax.jit(run)


def drawn_case(program, seed):
    rng = np.random.default_rng(seed)
    has_momentum = seed % len(SHARES[program.call])
    # Half of the cases are at the bound.
    share = SHARES[program.call][has_momentum] * (rng.uniform(0.1) if seed & 2 else 1)
    share = max(share, 0.04)  # Below that, the run is too short.
    spread = rng.uniform(0.1, 4)
    curvatures = [np.exp(-spread * rng.random(x)) for x in program.shapes]
    curvatures[0][0, 0] = 1
    optimum = [rng.standard_normal(x) for x in program.shapes]
    noise = [NOISE * rng.standard_normal((997, *x)) for x in program.shapes]
    case = share, 0.9 * has_momentum, curvatures, optimum, noise
    return jax.tree.map(np.float32, case)


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda x: "-".join(map(str, x[:4])))
def test_it_converges(program):
    run, cases = compiled(program), [drawn_case(program, x) for x in range(CASES)]
    left = {(float(x[0]), float(x[1]), i): float(run(*x)) for i, x in enumerate(cases)}
    assert not {case: x for case, x in left.items() if not x < 0.02}


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 3, 5] if LARGE_RUN else [3])
def test_no_tiny_leaf_leaves_the_optimum(workers):
    """Its error comes from its neighbors' levels, and must not raise its scale."""
    shapes = [(), (2,), (9,), (1,), (70,), (600,)]
    rng = np.random.default_rng(workers)
    optima = [np.float32(1 + 0.3 * rng.standard_normal((32, *x))) for x in shapes]
    compressor = dj.compression.bidirectional(dj.compression.block_quantize(2))
    tx = optax.chain(optax.sgd(0.2), dj.error_feedback(compressor))

    def largest_late_error(optimum):
        def step(carry, _):
            params, state = carry
            errors = optax.tree.sub(params, optimum)
            updates, state = tx.update(errors, state, params)
            largest = jnp.array([abs(x).max() for x in errors]).max()
            return (optax.apply_updates(params, updates), state), largest

        def worker(_):
            start = optax.tree.zeros_like(optimum)
            return jax.lax.scan(step, (start, tx.init(start)), length=300)[1]

        return jax.vmap(worker, axis_name="workers")(jnp.arange(workers))[:, 60:].max()

    np.testing.assert_array_less(jax.lax.map(largest_late_error, optima), 0.02)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 3])
def test_one_exchange_leaves_a_tiny_leaf_no_far_larger_residual(workers):
    """Its neighbors have outliers, as residuals do. The mean may hide the error."""
    rng = np.random.default_rng(workers)
    shapes = [(), (1,), (70,), (600,)]
    updates = [np.float32(rng.standard_cauchy((4000, workers, *x))) for x in shapes]
    updates[0] /= 1000
    compressor = dj.compression.bidirectional(dj.compression.block_quantize(2))
    tx = dj.error_feedback(compressor)

    def residual(updates):
        return tx.update(updates, tx.init(updates), updates)[1].residual[0]

    found = jax.lax.map(jax.vmap(residual, axis_name="workers"), updates)
    growth = abs(np.asarray(found)).mean(1) / abs(updates[0]).mean(1)
    # The workers' parts and the mean each come out at most 1.25 times as large.
    assert growth.max() < 1 + 3 * 1.25
