"""`dj.sites.Site` on a folder: its mathematics, its inputs, and its command."""

import concurrent.futures
import functools
import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import safetensors.flax
from flax import nnx
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from decentral_jax.sites import __main__ as command
from decentral_jax.sites import _site, _store

Site = functools.partial(dj.sites.Site, poll=0.005)
RANDOM = np.random.default_rng(0)
START = {
    "kernel": RANDOM.normal(size=(40, 30)).astype("float32"),
    "bias": RANDOM.normal(size=5).astype("float32"),
}
N, PERIOD, STEPS = 3, 3, 24
NOISE = {k: RANDOM.normal(size=(N, STEPS, *x.shape)) for k, x in START.items()}


def local_update(params, worker, step):
    noise = {k: jnp.asarray(x, "float32")[worker, step] for k, x in NOISE.items()}
    return jax.tree.map(lambda x, e: -0.05 * (x - 1 + 3 * e), params, noise)


def in_threads(function, count):
    with concurrent.futures.ThreadPoolExecutor(count) as pool:
        return list(pool.map(function, range(count)))


@pytest.mark.parametrize("outer", ["adaptive", "average"])
def test_sites_equal_the_algorithm_in_lock_step(outer, tmp_path, monkeypatch):
    monkeypatch.setattr(_site, "SNAPSHOT_ROUNDS", 3)
    update = jax.jit(local_update)

    def train(worker):
        options = {"period": PERIOD, "num_steps": STEPS, "outer": outer, "quorum": N}
        with Site(START, tmp_path, **options) as site:
            params = site.params
            while site.step < STEPS:
                change = update(params, worker, site.step)
                params = site.sync(optax.apply_updates(params, change))
            return site.finish(params)

    exchange = dj.error_feedback(dj.compression.block_quantize(2))
    if outer == "adaptive":
        momentum, rounds = 1 - PERIOD / 120, STEPS // PERIOD
        exchange = dj.adaptive_momentum(
            exchange, momentum=momentum, num_exchanges=rounds
        )
    tx = dj.average_parameters(period=PERIOD, exchange=exchange)

    def in_lock_step(worker):
        def step(t, carry):
            updates, state = tx.update(local_update(carry[0], worker, t), *carry[::-1])
            return optax.apply_updates(carry[0], updates), state

        return jax.lax.fori_loop(0, STEPS, step, (START, tx.init(START)))[0]

    expected = jax.jit(jax.vmap(in_lock_step, axis_name="workers"))(jnp.arange(N))
    models = in_threads(train, N)
    for name in START:
        assert len({np.asarray(model[name]).tobytes() for model in models}) == 1
        np.testing.assert_allclose(models[0][name], expected[name][0], atol=1e-5)
    snapshots = sorted(int(path.name) for path in (tmp_path / "snapshots").iterdir())
    assert snapshots == [3, 6, 8]


def test_weights_set_the_shares_and_a_diverged_site_is_told(tmp_path, caplog):
    def train(i):
        with Site(jnp.zeros(2), tmp_path, period=1, quorum=3, outer="average") as site:
            change, weight = [(1.0, 1), (5.0, jnp.array(3)), (np.nan, 9)][i]
            return site.sync(site.params + change, weight=weight)

    np.testing.assert_array_equal(in_threads(train, 3), np.full((3, 2), 4.0))
    assert caplog.text.count("leaves out this site's change, which is not finite") == 1


def test_a_run_continues_whatever_the_new_sites_weights(tmp_path):
    with Site(jnp.ones(3), tmp_path, period=2) as first:
        params = first.params
        for _ in range(5):
            params = first.sync(params + 1)
    with Site(jnp.zeros(3), tmp_path, period=2) as second:
        assert (second.step, second.round) == (4, 2)
        assert second.seed != first.seed
        np.testing.assert_array_equal(second.params, [5, 5, 5])
        # The last, partial period counts.
        final = second.finish(second.sync(second.params + 1))
        np.testing.assert_array_equal(final, [6, 6, 6])
        assert second.step == 5
    with pytest.raises(RuntimeError, match="has left the run"):
        second.sync(final)


def test_a_late_site_is_told_and_still_finishes_at_its_step(tmp_path, caplog):
    options = {"period": 4, "grace": 0.0, "outer": "average", "poll": 60.0}
    with Site(jnp.zeros(1), tmp_path, **options) as late:
        params = late.sync(late.sync(late.params - 9))
        with Site(jnp.zeros(1), tmp_path, **options) as other:
            other.finish(other.sync(other.params + 1))
        np.testing.assert_array_equal(late.finish(params), [1.0])
        assert late.step == 2
    assert "round 0 has ended without this site" in caplog.text


@pytest.mark.quick
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit], ids=str)
def test_results_keep_sharding_and_dtype(kind, tmp_path):
    mesh = jax.make_mesh((4,), ("x",), axis_types=(kind,))
    sharding = NamedSharding(mesh, P("x"))
    with jax.set_mesh(mesh):
        params = jax.device_put(np.ones((8, 3), jnp.bfloat16), sharding)
        with Site(params, tmp_path, period=1) as site:
            step = jax.jit(lambda x: x * 2, donate_argnums=0)
            found = site.sync(step(site.params))
    assert found.sharding.is_equivalent_to(sharding, 2)
    assert found.dtype == jnp.bfloat16
    np.testing.assert_array_equal(np.asarray(found, "float32"), np.full((8, 3), 2))


def test_adapters_of_an_nnx_model_and_the_command(tmp_path, capsys):
    model = nnx.LoRALinear(3, 2, lora_rank=1, rngs=nnx.Rngs(0))
    run, file = tmp_path / "run", tmp_path / "model.safetensors"
    with Site(nnx.state(model, nnx.LoRAParam), run, period=1, name="lab") as site:
        moved = jax.tree.map(lambda x: x + 1, site.params)
        nnx.update(model, site.sync(moved, metrics={"loss": jnp.array(2.5)}))
    np.testing.assert_allclose(model.lora.lora_b[...], [[1, 1]])
    assert command.main([str(run)]) == 0
    printed = capsys.readouterr().out
    assert f"round 0, to step 1\n  {site.name}: 1 steps, loss 2.5\n" in printed
    assert command.main([str(run), "--export", str(file)]) == 0
    exported = safetensors.flax.load_file(file)
    np.testing.assert_array_equal(exported["lora/lora_a/value"], model.lora.lora_a[...])
    assert command.main([str(run), "--export", str(file)]) == 1
    assert command.main([str(tmp_path)]) == 1
    assert "holds no run" in capsys.readouterr().err


@pytest.mark.quick
@pytest.mark.parametrize(
    ("params", "options", "message"),
    [
        ({"w": np.zeros(3, "f")}, {}, r"leaves w shape = \[2\], and this site \[3\]"),
        ({"v": np.zeros(2, "f")}, {}, "the run has leaves w = .*, and this site None"),
        (None, {"period": 3}, "the run has period = 2, and this site 3"),
        (None, {"outer": "average"}, "the run has outer = 'adaptive'"),
        ({"w": np.zeros(2, "i")}, {}, "got int32 at 'w': pass only the trained"),
        ({}, {}, "at least one array"),
        (None, {"name": "a/b"}, "name must have 1 to 40 letters"),
        (None, {"quorum": 0}, "quorum must be at least 1"),
    ],
)
def test_bad_arguments(params, options, message, tmp_path):
    usual = {"w": np.zeros(2, "f")}
    Site(usual, tmp_path, period=2).close()
    with pytest.raises((TypeError, ValueError), match=message):
        Site(usual if params is None else params, tmp_path, **{"period": 2} | options)


def test_a_url_keeps_the_environments_permission_for_http(monkeypatch):
    """Opening a store sends nothing."""
    for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.setenv(name, "test")
    monkeypatch.setenv("AWS_ENDPOINT", "http://127.0.0.1:1")
    for allowed in "true", "false":
        monkeypatch.setenv("AWS_ALLOW_HTTP", allowed)
        store = _store.open_store("s3://bucket/run", create=True)
        assert str(store.client_options["allow_http"]).lower() == allowed
    with pytest.raises(ValueError, match="cannot be opened"):
        _store.open_store("tape://run", create=True)


def test_bad_calls_lose_no_steps(tmp_path):
    with Site(jnp.zeros(2), tmp_path, period=2) as site:
        params = site.sync(site.params + 1)
        with pytest.raises(TypeError, match=r"outside of jax\.jit"):
            jax.jit(site.sync)(params)
        with pytest.raises(ValueError, match="weight must be one number"):
            site.sync(params, weight=jnp.ones(2))
        with pytest.raises(ValueError, match="metrics must be single numbers"):
            site.sync(params, metrics={"loss": jnp.ones(2)})
        assert site.step == 1
        np.testing.assert_array_equal(site.sync(params + 1), [2, 2])


def test_a_store_that_fails_costs_only_time(tmp_path, monkeypatch, caplog):
    answer, failures = _store._answer, iter([True, True, False, True])

    def failing(request, store):
        found = answer(request, store)  # a write may arrive, and its answer get lost
        if next(failures, False):
            raise OSError("No space left on device")
        return found

    with Site(jnp.zeros(2), tmp_path, period=1) as site:
        monkeypatch.setattr(_store, "_answer", failing)
        np.testing.assert_array_equal(site.sync(site.params + 1), [1, 1])
    assert "is asked again: No space left on device" in caplog.text


@pytest.mark.slow
def test_the_recipe_trains_one_model(tmp_path, monkeypatch):
    monkeypatch.setenv("JAX_NUMPY_DTYPE_PROMOTION", "standard")  # for the schedule
    recipe = Path(__file__).parents[2] / "docs/recipes/train_site.py"

    def train(_):
        words = [sys.executable, recipe, tmp_path]
        return subprocess.run(
            words, capture_output=True, check=True, timeout=280
        ).stdout

    (printed,) = set(in_threads(train, 2))
    assert float(printed.split()[-1]) < 0.5  # from 2.3


PROGRAM = """
import sys, time
import decentral_jax as dj, numpy as np
first = np.random.default_rng().normal(size=1000).astype("float32")
with dj.sites.Site(first, sys.argv[1], period=5, grace=1.0, poll=0.02) as site:
    params = site.params
    while site.step < 150:
        time.sleep(0.02)
        params = site.sync(params - 0.1 * (params - 1))
    print(np.asarray(site.finish(params)).tolist())
"""


@pytest.mark.slow
def test_processes_end_with_one_model_after_kills_and_stops(tmp_path):
    def start():
        words = [sys.executable, "-c", PROGRAM, str(tmp_path)]
        return subprocess.Popen(words, stdout=subprocess.PIPE)

    def await_round(number):
        for _ in range(2000):
            if (tmp_path / f"rounds/{number:010}.json").exists():
                return
            time.sleep(0.05)
        raise AssertionError(f"round {number} has not ended")

    first, second = [start(), start()], []
    try:
        await_round(3)
        for process in first:
            process.kill()
        second += [start(), start()]
        await_round(14)
        second[0].send_signal(signal.SIGSTOP)
        await_round(22)
        second[0].send_signal(signal.SIGCONT)
        models = [json.loads(x.communicate(timeout=100)[0]) for x in second]
    finally:
        for process in (*first, *second):
            process.kill()
            process.communicate()
    assert models[0] == models[1]
    assert np.abs(np.array(models[0]) - 1).mean() < 0.01  # it began about 1 away
