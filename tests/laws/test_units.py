"""Units do not matter: with rescaled gradients, a call ends as near as an exact mean.

A case multiplies the gradients of some rows, columns, or entries of a noisy quadratic
by up to 10,000, or divides them. The rescaled entries, and the others, must each end
within twice the distance from the optimum at which exact messages leave them.
"""

from typing import NamedTuple

import numpy as np
import optax
import pytest

from tests.support.laws import LARGE_RUN
from tests.support.rounded_calls import CALLS, N, generator, last_model, times_as_far

STEPS = 1000
SHAPE = 16, 16
CASES = 24 if LARGE_RUN else 8  # for each call and optimizer
SCHEDULE = optax.cosine_decay_schedule(0.03, STEPS)
OPTIMIZERS = {
    "adam": optax.adam(SCHEDULE),
    "lion": optax.lion(lambda step: SCHEDULE(step) / 3, weight_decay=0),
    "adafactor": optax.adafactor(
        SCHEDULE, min_dim_size_to_factor=8, multiply_by_parameter_scale=False
    ),
}
RUNS = [
    *((name, "adam") for name in CALLS),
    *(("detag", "adafactor"), ("int4", "lion")),
]
if LARGE_RUN:
    RUNS = [(name, optimizer) for name in CALLS for optimizer in OPTIMIZERS]


class Case(NamedTuple):
    part: str
    count: int  # of rows, of columns, or of entries in a row
    factor: float
    difference: float  # how far the workers' optima are apart


def drawn_case(rng, number, call):
    part = ("rows", "columns", "entries", "one entry")[number % 4]
    factor = 10 ** (rng.choice([-1, 1]) * rng.uniform(1, 4))
    difference = float(rng.random() < 0.5 and call.bears_different_data)
    return Case(part, int(rng.integers(1, 9)), float(factor), difference)


def rescaled_entries(rng, case):
    is_chosen = np.broadcast_to(rng.permutation(SHAPE[0]) < case.count, SHAPE)
    return {
        "rows": is_chosen.T,
        "columns": is_chosen,
        "entries": rng.permuted(is_chosen, axis=1),
        "one entry": rng.permutation(is_chosen.size).reshape(SHAPE) == 0,
    }[case.part]


def gradient(params, fixed, noise):
    units, optimum = fixed
    return units * (params - optimum + noise), {}


def is_beyond_four_bits(entries, case):
    """The reference has this limit: a small entry that is alone in its block."""
    return case.factor < 1 and entries.sum() == 1


@pytest.mark.slow
@pytest.mark.usefixtures("standard_promotion", "optimized")
@pytest.mark.parametrize(("name", "optimizer"), RUNS)
def test_a_call_ends_near_the_exact_mean_in_any_units(name, optimizer):
    call, rng = CALLS[name], generator(name, optimizer)
    exact, rounded = (
        last_model(x(OPTIMIZERS[optimizer]), gradient)
        for x in (call.exact, call.rounded)
    )
    failures = []
    for case in [drawn_case(rng, number, call) for number in range(CASES)]:
        entries = rescaled_entries(rng, case)
        units = np.broadcast_to(np.where(entries, case.factor, 1), (N, *SHAPE))
        optima = case.difference * rng.standard_normal((N, *SHAPE))
        fixed = np.float32(units), np.float32(optima - optima.mean(0))
        noise = 0.5 * rng.standard_normal((N, STEPS, *SHAPE), np.float32)
        ends = [run(np.ones(SHAPE, "f4"), fixed, noise) for run in (rounded, exact)]
        groups = [~entries, entries]
        if name == "int4" and is_beyond_four_bits(entries, case):
            groups = [~entries]
        ratios = [times_as_far(*ends, group) for group in groups]
        if not max(ratios) < 2:
            failures.append((case, np.round(ratios, 1).tolist()))
    assert not failures, f"{len(failures)} cases fail: {failures}"
