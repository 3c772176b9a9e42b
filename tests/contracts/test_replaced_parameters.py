"""Programs replace parameters: before the first step, and in the middle of a run."""

import functools
import importlib
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.given_gradients import (
    INITIAL,
    STEPS,
    WEIGHTS,
    noise,
    registered,
    runner,
)
from tests.support.registry import ALGORITHMS, CENTRAL
from tests.support.tiers import slow_except

BLOCK = dj.compression.random_block(2)
ONE_BIT = dj.compression.bidirectional(dj.compression.sign())
# Options that the registry lacks, with which a state copies the parameters.
OTHERS = {
    "period 1": dj.diloco(0.1, period=1),
    "a fragment in each step": dj.diloco(0.1, period=2, fragments=2),
    "sent in the first step": dj.diloco(0.1, period=3, delay=2),
    "one bit": dj.diloco(0.1, period=3, exchange=dj.error_feedback(ONE_BIT)),
    "narrow scaffold": dj.scaffold(0.1, period=3, wire_dtype="bfloat16"),
    "small detach": dj.detached_sgd(0.1, BLOCK, detach=0.01, variant="DEF-A"),
    "no average": dj.sgd_ia(0.1, ratio=1),
    "accumulated": dj.accumulate(dj.diloco(0.1, period=2), 3),
}
# A step at which no message of the registry's algorithms is under way.
MIDDLE = 16
# Several tests share these cases, because they share the compiled runs.
CASES = [
    ("diloco", "float32"),
    pytest.param("sgd_ia", "bfloat16", marks=pytest.mark.slow),
    *(pytest.param(name, "float32", marks=pytest.mark.slow) for name in CENTRAL),
    pytest.param("def_a_block", "bfloat16", marks=pytest.mark.slow),
    pytest.param("choco_sgd_quantize", "float32", marks=pytest.mark.slow),
]


def assert_init_takes_only_shapes(run):
    loaded_after = run(noise(), initial=INITIAL)
    jax.tree.map(np.testing.assert_array_equal, loaded_after, run(noise()))
    np.testing.assert_array_equal(loaded_after.first[0], WEIGHTS)


@pytest.mark.medium
@pytest.mark.parametrize(("name", "dtype"), CASES)
def test_weights_loaded_after_init(name, dtype):
    assert_init_takes_only_shapes(registered(name, dtype))


def test_weights_loaded_after_init_imply_no_residual():
    """DEF stores no residual, and evaluates the one that the parameters imply."""
    assert_init_takes_only_shapes(registered("def_averaged"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        ("period 1", "bfloat16"),
        ("a fragment in each step", "float32"),
        ("sent in the first step", "bfloat16"),
        ("one bit", "float32"),
        ("narrow scaffold", "float32"),
        ("small detach", "bfloat16"),
        ("accumulated", "float32"),
    ],
)
def test_weights_loaded_after_init_with_other_options(name, dtype):
    assert_init_takes_only_shapes(runner(OTHERS[name], dtype=dtype))


@pytest.mark.each_commit
@pytest.mark.parametrize(("name", "dtype"), CASES)
def test_zero_gradients_move_nothing(name, dtype):
    run = registered(name, dtype)(0 * noise(), initial=INITIAL)
    tolerance = 1e-5 if dtype == "float32" else 2e-2
    path = run.path if ALGORITHMS[name].rests else run.path.mean(0)
    assert np.abs(path - WEIGHTS).max() < tolerance
    assert np.abs(run.last - WEIGHTS).max() < tolerance


def outcome(run):
    """Returns what becomes of a change of all parameters by 1."""
    change = (run(noise(), shifted=MIDDLE).last - run(noise()).last).mean()
    if change > 1.2:
        return "amplified"
    names = {0.0: "undone", 0.9: "mostly kept", 1.0: "kept"}
    return names.get(round(change, 1), f"times {change}")


@pytest.fixture
def documented(monkeypatch):
    """The outcomes that the page of the algorithms lists, by call."""
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "docs")
    return importlib.import_module("generate").REPLACED


@pytest.mark.parametrize(("name", "dtype"), CASES)
def test_parameters_replaced_during_a_run(name, dtype, documented):
    """The registry says what happens, and the page lists all but "kept", too."""
    algorithm, found = ALGORITHMS[name], outcome(registered(name, dtype))
    if dtype == "float32":
        assert found == algorithm.replaced
    call = f"dj.{algorithm.build.__name__}("
    if found != "kept" and algorithm.build.__name__ in dj.__all__:
        rows = [row for text, row in documented.items() if text.startswith(call)]
        assert found in [row[dtype == "bfloat16"] for row in rows]


@pytest.mark.long
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_page_says_what_its_calls_do(dtype, documented):
    trace = dj.traces.round_robin(8, 200)
    names = {"dj": dj, "optax": optax, "compressor": BLOCK, "trace": trace}
    found = {
        call: outcome(runner(eval(call, names), dtype=dtype)) for call in documented
    }
    assert found == {call: row[dtype == "bfloat16"] for call, row in documented.items()}


@pytest.mark.parametrize(("name", "dtype"), CASES)
def test_a_new_state_keeps_replaced_parameters(name, dtype):
    """This is the remedy that the page names."""
    run = registered(name, dtype)(0 * noise(), shifted=MIDDLE, restarted=MIDDLE)
    assert np.abs(run.last - WEIGHTS - 1).max() < (1e-5 if dtype == "float32" else 5e-2)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["period 1", "small detach", "no average"])
def test_a_state_keeps_digits_that_the_parameters_lack(name):
    """A program may call `init` in float32, and train a rounded copy."""
    exact = jnp.full((2, 4), 0.3)
    params, tx = exact.astype("bfloat16"), OTHERS[name]

    def worker(exact, params):
        state = tx.update(jnp.zeros_like(params), tx.init(exact), params)[1]
        return jax.tree.leaves(state)

    leaves = jax.vmap(worker, axis_name="workers")(exact, params)
    assert any(np.array_equal(leaf, exact) for leaf in leaves)


@pytest.mark.slow
def test_small_steps_add_up_without_an_average():
    """With `ratio=1`, rounded parameters must never look like replaced ones."""
    run = runner(dj.sgd_ia(1.0, ratio=1), dtype="bfloat16")
    for gradient in np.arange(129, 256) / 2**20:
        last = run(np.full_like(noise(), gradient)).last[0]
        expected = (WEIGHTS - STEPS * gradient).astype(jnp.bfloat16)
        np.testing.assert_array_equal(last, np.float64(expected))


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "name", slow_except(["diloco", "ef_sgd", "scaffold"], "diloco")
)
def test_specialized_loops_take_the_copy_in_a_branch(name):
    """Many periods in one loop need no conditional, and few steps read the copy."""
    tx = {
        "diloco": dj.diloco(0.1, period=4),
        "ef_sgd": dj.ef_sgd(0.1, BLOCK, period=4),
        "scaffold": dj.scaffold(0.1, period=4, wire_dtype="bfloat16"),
    }[name]

    def step(carry, _=None):
        params, state = carry
        updates, state = tx.update(jnp.zeros_like(params), state, params)
        return (optax.apply_updates(params, updates), state), None

    def loop(carry):
        return jax.lax.scan(step, carry, length=100)[0]

    workers = dj.Workers(2, devices=jax.devices()[:1])
    loaded = jnp.ones(4, jnp.bfloat16)
    carry = workers.replicate((loaded, tx.init(0 * loaded)))
    specialized = workers.spmd(loop, specialize=True)
    assert "stablehlo.case" not in specialized.lower(carry).as_text()
    np.testing.assert_array_equal(np.float32(specialized(carry)[0]), 1)
    # Of the local steps, only the first of a period compares parameters.
    one = workers.spmd(step, specialize=True)
    compares = []
    for _ in range(3):
        lines = one.lower(carry).as_text().splitlines()
        compares.append(any("compare" in x and "xbf16>" in x for x in lines))
        carry, _ = one(carry)
    assert compares == [True, False, False]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "shared", "averaged"),
    [
        (dj.ef_sgd, {}, {"evaluate": "averaged"}),
        (dj.detached_sgd, {"variant": "DEF-A"}, {"variant": "DEF"}),
    ],
)
def test_the_averaged_model_includes_a_partial_period(build, shared, averaged):
    def run(**options):
        tx = build(0.1, dj.compression.identity(), period=50, **options)
        return runner(tx)(np.ones_like(noise()))

    shared, averaged = run(**shared), run(**averaged)
    np.testing.assert_array_equal(averaged.path, shared.path)
    np.testing.assert_allclose(shared.last[0], WEIGHTS - 10, atol=1e-4)
    np.testing.assert_allclose(averaged.last[0], WEIGHTS - 12, atol=1e-4)


@pytest.mark.slow
def test_diloco_undoes_a_change_around_an_exchange():
    assert outcome(runner(dj.diloco(0.1, period=MIDDLE + 1, delay=2))) == "undone"
    run, everyone = runner(dj.diloco(0.1, period=MIDDLE)), np.ones((8, STEPS), bool)
    assert outcome(functools.partial(run, active=everyone)) == "undone"
