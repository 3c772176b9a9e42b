"""A worker that `active` leaves out affects nobody."""

import itertools

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.given_gradients import (
    STEPS,
    WEIGHTS,
    WORKERS,
    noise,
    registered,
    runner,
)
from tests.support.registry import ALGORITHMS, CENTRAL
from tests.support.tiers import slow_except

ABSENT = 3
OTHERS = np.arange(WORKERS) != ABSENT
# Gradients that take a worker so far that the model is lost in its rounding errors.
SPIKES = {"float32": 1e9, "bfloat16": 1e3}
REFUSING = [name for name, x in ALGORITHMS.items() if not x.takes_active]
ACCEPTING = [name for name in CENTRAL if name not in REFUSING]
ACCEPTING += "dsgt_schedule", "beer", "diloco_streaming"
ACCEPTING += "all_reduce_sgd", "all_reduce_int4"
FORGETTING = [name for name, x in ALGORITHMS.items() if x.forgets]


def absent(steps):
    """Returns `active` for a worker that misses the first steps."""
    return OTHERS[:, None] | (np.arange(STEPS) >= steps)


def with_spike(gradients, spike):
    gradients[ABSENT, 0] = spike
    return gradients


@pytest.mark.parametrize(
    "name",
    [
        *slow_except(ACCEPTING, "detag_default", "diloco_streaming"),
        *REFUSING,
    ],
)
def test_the_others_do_not_depend_on_it(name):
    """An algorithm that cannot leave a worker out raises an error."""
    run, active = registered(name), absent(STEPS)
    if name in REFUSING:
        with pytest.raises(ValueError, match=r"leave workers out|symmetric|negative"):
            run(noise(), active=active)
        return
    expected = run(noise(), active=active).path[OTHERS]
    assert np.abs(expected - WEIGHTS).max() > 1e-3
    for spike in (1e9, np.inf, np.nan):
        found = run(with_spike(noise(), spike), active=active).path[OTHERS]
        np.testing.assert_array_equal(found, expected)


def assert_returns_without_harm(run, dtype, steps, tolerance=1e-6):
    found = run(with_spike(0 * noise(), SPIKES[dtype]), active=absent(steps))
    assert np.abs(found.path[ABSENT] - WEIGHTS).max() > 10
    assert np.abs(found.path[OTHERS] - WEIGHTS).max() < tolerance
    assert np.abs(found.last - WEIGHTS).max() < tolerance


@pytest.mark.slow
@pytest.mark.parametrize(("name", "dtype"), [*zip(FORGETTING, itertools.cycle(SPIKES))])
def test_it_returns_without_harm_after_one_period(name, dtype):
    period = ALGORITHMS[name].arguments["period"]
    assert_returns_without_harm(registered(name, dtype), dtype, period)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "dtype"),
    [
        ({"outer": optax.sgd(1.0)}, "bfloat16"),
        ({"wire_dtype": "bfloat16"}, "float32"),
        ({"delay": 3}, "bfloat16"),
        ({"fragments": 4, "outer": optax.sgd(1.0)}, "float32"),
    ],
    ids=["outer", "wire_dtype", "delay", "fragments"],
)
def test_so_it_does_with_any_common_model(options, dtype):
    tx = optax.chain(optax.sgd(0.1), dj.average_parameters(period=4, **options))
    assert_returns_without_harm(runner(tx, dtype=dtype), dtype, 4)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", SPIKES)
def test_plain_averaging_needs_one_more_exchange(dtype):
    """It has no common model, from which a worker could learn its rounding error."""
    # It averages whole models, which are rounded.
    tolerance = float(jnp.finfo(dtype).eps) * 2
    assert_returns_without_harm(registered("local_sgd", dtype), dtype, 8, tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", SPIKES)
def test_a_blend_of_0_may_be_an_array(dtype):
    """`optax.inject_hyperparams` turns even the default into one."""
    averaging = dj.average_parameters(period=4, blend=jnp.zeros(()))
    tx = optax.chain(optax.sgd(0.1), averaging)
    assert_returns_without_harm(runner(tx, dtype=dtype), dtype, 4)


@pytest.mark.slow
def test_any_other_blend_is_the_same_as_an_array_and_as_a_number():
    def path(blend):
        tx = optax.chain(optax.sgd(0.1), dj.average_parameters(period=4, blend=blend))
        return runner(tx)(noise(), active=absent(4)).path

    np.testing.assert_allclose(path(jnp.float32(0.5)), path(0.5), atol=1e-6)
