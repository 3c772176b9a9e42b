"""Forgets: after a bad gradient, a run ends where that of the all-reduce does.

A case is a call, a guard in its optimizer, and one worker's bad gradient in one step:
a spike, NaN, or infinity, in one entry or in all. The guard clips or skips it.
"""

import functools
import zlib
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.laws import LARGE_RUN

N = 8
STEPS = 1200
CASES = 10  # for each call and guard
SHAPES = {"kernel": (8, 16), "bias": (16,)}
RING = dj.topology.ring(N)
FLAT = {"workers": N}
HUBS = {"hub": 4, "worker": 2}
# Ordinary entries are at most about 4, and ordinary norms about 20.
LARGEST_ENTRY = 10
LARGEST_NORM = 50


def adam(momentum, scale):
    schedule = optax.cosine_decay_schedule(0.02, STEPS)
    return optax.adam(schedule, b1=momentum, b2=0.99, eps=1e-8 * scale)


def sgd(momentum, scale):
    rate = 0.03 * (1 - momentum) / scale
    return optax.sgd(optax.cosine_decay_schedule(rate, STEPS), momentum or None)


def if_finite(momentum, scale):
    clip = optax.clip_by_global_norm(LARGEST_NORM * scale)
    return optax.apply_if_finite(optax.chain(clip, adam(momentum, scale)), STEPS)


def by_entries(momentum, scale):
    clip = optax.clip(LARGEST_ENTRY * scale)
    return optax.chain(optax.zero_nans(), clip, adam(momentum, scale))


def multi_steps(momentum, scale):
    limit = (LARGEST_NORM * scale) ** 2
    skips = functools.partial(optax.skip_large_updates, max_squared_norm=limit)
    steps = optax.MultiSteps(adam(momentum, scale), 1, should_skip_update_fn=skips)
    return steps.gradient_transformation()


def zero_nonfinite(momentum, scale):
    clip = optax.clip_by_global_norm(LARGEST_NORM * scale)
    return optax.chain(dj.zero_nonfinite_updates(), clip, sgd(momentum, scale))


def own_without_state(momentum, scale):
    def zeroed(grads, params):
        is_good = optax.tree.norm(grads) < LARGEST_NORM * scale
        return jax.tree.map(lambda g: jnp.where(is_good, g, 0), grads)

    return optax.chain(optax.stateless(zeroed), sgd(momentum, scale))


def own_conditional(momentum, scale):
    inner = adam(momentum, scale)

    def update(grads, state, params=None):
        return jax.lax.cond(
            optax.tree.norm(grads) < LARGEST_NORM * scale,
            lambda: inner.update(grads, state, params),
            lambda: (optax.tree.zeros_like(grads), state),
        )

    return optax.GradientTransformation(inner.init, update)


GUARDS = [
    if_finite,
    own_without_state,
    multi_steps,
    by_entries,
    own_conditional,
    zero_nonfinite,
]


class Call(NamedTuple):
    build: Callable
    # How far the workers' optima are apart.
    difference: float = 0.0
    # Of the gradients. Published trackers tell a spike in the first step by its size.
    scale: float = 1e-3
    momentum: float = 0.9
    axes: dict[str, int] = FLAT


def tracking(algorithm, *args, **options):
    return Call(lambda x: algorithm(x, *args, **options), difference=0.5, scale=1.0)


def send_less(ratio, **options):
    return lambda x: dj.send_less(x, ratio=ratio, **options)


def racks(optimizer):
    between = dj.send_less(optimizer, ratio=60, axis_name="hub")
    return optax.chain(dj.average_gradients(axis_name="worker"), between)


def def_a(optimizer):
    block = dj.compression.random_block(16)
    return dj.detached_sgd(dj.for_workers(optimizer), block, variant="DEF-A")


def mll_sgd(optimizer):
    return dj.mll_sgd(dj.for_workers(optimizer), dj.topology.ring(4), tau=2, q=2)


def drift_correction(optimizer):
    correction = dj.drift_correction(dj.compression.identity(), period=4)
    return optax.chain(correction, dj.local_sgd(optimizer, period=4))


EIGHT_BITS = dj.compression.quantize(8, stochastic=False)
CALLS = {
    "detag": Call(lambda x: dj.detag(x, RING), difference=0.5),
    "detag, one round": Call(
        lambda x: dj.detag(dj.for_workers(x), RING, rounds=1), difference=0.5
    ),
    "detag, exact": Call(
        lambda x: dj.detag(x, RING, wire_dtype="float32"), difference=0.5
    ),
    "all-reduce, int4": Call(
        lambda x: dj.all_reduce_sgd(x, wire_dtype="int4"), difference=0.5
    ),
    "all-reduce, int8": Call(
        lambda x: dj.all_reduce_sgd(x, wire_dtype="int8"), difference=0.5
    ),
    "detag, float16": tracking(dj.detag, RING, wire_dtype="float16"),
    # The schedule counts phases, so only with one round does it end with the run.
    "detag, as published": tracking(
        dj.detag, RING.lazy(0.75), as_published=True, rounds=1, gossip_momentum=0.0
    ),
    "detag, local steps": tracking(dj.detag, RING, local_steps=2),
    "dsgt": tracking(dj.dsgt, RING),
    "ef21": tracking(dj.ef21, EIGHT_BITS),
    "ef21, top_k": tracking(dj.ef21, dj.compression.top_k(ratio=4)),
    "beer": tracking(dj.beer, RING, EIGHT_BITS, consensus_rate=0.5),
    "powersgd": tracking(dj.powersgd, rank=2),
    "drift_correction": tracking(drift_correction),
    "send_less(2)": Call(send_less(2)),
    "send_less(30)": Call(send_less(30)),
    "send_less(200)": Call(send_less(200)),
    "send_less(1000)": Call(send_less(1000)),
    "send_less, different data": Call(send_less(30, different_data=True), scale=1.0),
    "d2": Call(lambda x: dj.d2(dj.for_workers(x), RING.lazy(0.75))),
    "DEF-A": Call(def_a, momentum=0.0),
    "racks": Call(racks, axes=HUBS),
    "mll_sgd": Call(mll_sgd, axes=HUBS),
}
RUNS = [
    ("detag", own_without_state),
    ("detag", multi_steps),
    ("detag, exact", if_finite),
    ("all-reduce, int4", by_entries),
    ("all-reduce, int8", multi_steps),
    ("dsgt", own_conditional),
    ("ef21", if_finite),
    ("beer", zero_nonfinite),
    ("powersgd", by_entries),
]
if LARGE_RUN:
    # All guards for the default DeTAG, and every second one for the other calls.
    RUNS = [("detag", guard) for guard in GUARDS]
    for number, name in enumerate([*CALLS][1:]):
        RUNS += [(name, guard) for guard in GUARDS[number % 2 :: 2]]


class Fault(NamedTuple):
    worker: int
    step: int
    entry: float  # what one entry of the kernel gets, in units of ordinary ones
    others: float  # the factor on the noise of all entries


def drawn_fault(rng, number):
    step = (0, 1, int(rng.integers(2, STEPS // 3)))[number % 3]
    spike = 10 ** rng.uniform(3, rng.choice([9, 30]))
    entry, others = [
        (0, spike),
        (spike, 1),
        (np.nan, 1),
        (rng.choice([np.inf, -np.inf]), spike),
        (0, np.nan),
    ][number % 5]
    return Fault(int(rng.integers(N)), step, float(entry), float(others))


def last_models(tx, call, faults, axes):
    """Returns for each fault the mean model at the end, as one vector."""
    rng = np.random.default_rng(0)

    def drawn(*leading):
        return {k: rng.standard_normal((*leading, *x), "f4") for k, x in SHAPES.items()}

    optimum = drawn()
    offsets = jax.tree.map(lambda x: call.difference * (x - x.mean(0)), drawn(N))

    def worker(fault, index, offset, noises):
        def step(carry, inputs):
            params, state = carry
            count, noise = inputs
            is_bad = (index == fault.worker) & (count == fault.step)
            factor = jnp.where(is_bad, fault.others, 0.1)
            grads = {k: x - optimum[k] - offset[k] for k, x in params.items()}
            grads = optax.tree.add_scale(grads, factor, noise)
            entry = jnp.where(is_bad, fault.entry, 0)
            grads["kernel"] = grads["kernel"].at[2, 5].add(entry)
            grads = optax.tree.scale(call.scale, grads)
            updates, state = tx.update(grads, state, params)
            return (optax.apply_updates(params, updates), state), None

        start = optax.tree.zeros_like(optimum)
        inputs = jnp.arange(STEPS), noises
        (params, _), _ = jax.lax.scan(step, (start, tx.init(start)), inputs)
        return jnp.concatenate([x.ravel() for x in params.values()])

    for name in reversed(axes):
        worker = jax.vmap(worker, (None, 0, 0, 0), axis_name=name)
    inputs = np.arange(N), offsets, drawn(N, STEPS)
    inputs = jax.tree.map(lambda x: x.reshape(*axes.values(), *x.shape[1:]), inputs)
    run = jax.jit(worker)
    return np.array([np.reshape(run(x, *inputs), (N, -1)).mean(0) for x in faults])


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion")
@pytest.mark.parametrize(("name", "guard"), RUNS)
def test_a_run_forgets_what_its_optimizer_clips_or_skips(name, guard):
    call = CALLS[name]
    rng = np.random.default_rng(zlib.crc32(f"{name} {guard.__name__}".encode()))
    faults = [drawn_fault(rng, number) for number in rng.permutation(15)[:CASES]]
    optimizer = guard(call.momentum, call.scale)
    expected = last_models(dj.all_reduce_sgd(optimizer), call, faults, FLAT)
    assert np.isfinite(expected).all()
    found = last_models(call.build(optimizer), call, faults, call.axes)
    # The noise alone leaves about 0.01 in the worst entry.
    errors = abs(found - expected).max(1)
    failures = [(x, y) for x, y in zip(faults, errors, strict=True) if not y < 0.05]
    assert not failures, f"{len(failures)} cases fail: {failures}"
