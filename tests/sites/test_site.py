"""`dj.sites.Site` on a folder: its mathematics, its inputs, and its command."""

import concurrent.futures
import contextlib
import csv
import functools
import json
import os
import threading
import time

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
from decentral_jax.sites import _files, _listing, _plan
from decentral_jax.sites._arrays import _scratch
from decentral_jax.sites._periodic import _background as _periodic_background
from decentral_jax.sites._periodic import _layout, _pacing
from decentral_jax.sites._protocol._requests import Create, Exists, Get
from decentral_jax.sites._runtime import _store
from tests.support.sites.threads import in_threads

Site = functools.partial(dj.sites.Site, poll=0.005, overlap=False, outer="adaptive")
RANDOM = np.random.default_rng(0)
# Sites compile for each size of a piece, so the tests share few: 1, 5, 176, and 512.
START = {
    "kernel": RANDOM.normal(size=(40, 30)).astype("float32"),
    "bias": RANDOM.normal(size=5).astype("float32"),
}
N, PERIOD, STEPS = 3, 3, 24
NOISE = {k: RANDOM.normal(size=(N, STEPS, *x.shape)) for k, x in START.items()}


def local_update(params, worker, step):
    noise = {k: jnp.asarray(x, "float32")[worker, step] for k, x in NOISE.items()}
    return jax.tree.map(lambda x, e: -0.05 * (x - 1 + 3 * e), params, noise)


@pytest.fixture
def small_files(monkeypatch):
    """Divides `START` into four pieces, three parts, and two sections."""
    for name, value in {"PIECE": 512, "SMALLEST_PART": 400, "SECTION": 1000}.items():
        monkeypatch.setattr(_layout, name, value)
    monkeypatch.setattr(_pacing, "SNAPSHOT_ROUNDS", 3)
    assert len(_layout.Layout([5, 1200]).parts) == 3


def trained_by_sites(folder, **options):
    """Returns the model, of which all sites must have the same bits."""
    update, all_joined = jax.jit(local_update), threading.Barrier(N, timeout=60)

    def train(worker):
        settings = {"period": PERIOD, "num_steps": STEPS, "quorum": N} | options
        with Site(START, folder, poll=0.02, **settings) as site:
            # Sites that know of fewer others download parts that they will not need.
            all_joined.wait()
            params = site.params
            while site.step < STEPS:
                change = update(params, worker, site.step)
                params = site.sync(optax.apply_updates(params, change))
            return site.finish(params)

    models = in_threads(train, N)
    for name in START:
        assert len({np.asarray(model[name]).tobytes() for model in models}) == 1
    return models[0]


def exchange_of(outer):
    exchange = dj.error_feedback(dj.compression.block_quantize(2, keep_zeros=True))
    if outer == "average":
        return exchange
    momentum, rounds = 1 - PERIOD / 120, STEPS // PERIOD
    return dj.adaptive_momentum(
        exchange, momentum=momentum, num_exchanges=rounds, keep_zeros=False
    )


def assert_equals_workers(model, train):
    expected = jax.jit(jax.vmap(train, axis_name="workers"))(jnp.arange(N))
    for name in START:
        np.testing.assert_allclose(model[name], expected[name][0], atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["adaptive", "average"])
def test_sites_equal_the_algorithm_in_lock_step(outer, tmp_path, small_files):
    tx = dj.average_parameters(period=PERIOD, exchange=exchange_of(outer))

    def train(worker):
        def step(t, carry):
            updates, state = tx.update(local_update(carry[0], worker, t), *carry[::-1])
            return optax.apply_updates(carry[0], updates), state

        return jax.lax.fori_loop(0, STEPS, step, (START, tx.init(START)))[0]

    assert_equals_workers(trained_by_sites(tmp_path, outer=outer), train)
    snapshots = {int(path.name) for path in (tmp_path / "snapshots").iterdir()}
    assert {3, 8} <= snapshots <= {3, 6, 8}  # a busy site leaves one out


@pytest.mark.slow
def test_half_of_the_steps_during_an_exchange_is_kept(
    tmp_path, small_files, monkeypatch
):
    """Here, each result arrives as late as it can: after the next period."""
    is_done = _periodic_background.PeriodicBackground.is_done
    monkeypatch.setattr(
        _periodic_background.PeriodicBackground,
        "is_done",
        lambda self, seconds=0: bool(seconds) and is_done(self, seconds),
    )
    tx = exchange_of("adaptive")

    def train(worker):
        def one_round(number, carry):
            params, sent, common, state = carry
            for t in range(PERIOD):
                change = local_update(params, worker, number * PERIOD + t)
                params = optax.apply_updates(params, change)
            kept = jnp.where(number == 0, 1.0, 0.5)  # the first period has no exchange
            params = optax.tree.add_scale(common, kept, optax.tree.sub(params, sent))
            step, state = tx.update(optax.tree.sub(common, params), state, common)
            return params, params, optax.tree.sub(common, step), state

        carry = START, START, START, tx.init(START)
        return jax.lax.fori_loop(0, STEPS // PERIOD, one_round, carry)[2]

    assert_equals_workers(trained_by_sites(tmp_path, overlap=True), train)


@pytest.mark.slow
def test_a_merged_mean_is_rounded_to_bfloat16(tmp_path, small_files, monkeypatch):
    exact = trained_by_sites(tmp_path / "exact", period=STEPS)["kernel"]
    monkeypatch.setattr(_files, "MOST_UNMERGED", N - 1)
    merged = trained_by_sites(tmp_path / "merged", period=STEPS)["kernel"]
    change = np.asarray(START["kernel"] - exact).astype(jnp.bfloat16)
    np.testing.assert_allclose(merged, START["kernel"] - change.astype("f"), atol=1e-6)
    assert len(list(tmp_path.glob("merged/merged/*/*"))) == 3


@pytest.mark.slow
def test_training_goes_on_while_the_store_is_silent(tmp_path, monkeypatch):
    answer, is_up = _store._answer, threading.Event()

    def silent(request, store):
        assert is_up.wait(60)
        return answer(request, store)

    with Site(jnp.zeros(1), tmp_path, period=4, overlap=True) as site:
        params = site.params
        monkeypatch.setattr(_store, "_answer", silent)
        for _ in range(7):
            params = site.sync(params + 1)
        assert (site.step, site.round) == (7, 0)
        is_up.set()
        np.testing.assert_array_equal(site.params, [4])
        np.testing.assert_array_equal(site.finish(params), [4 + 3 / 2])


@pytest.mark.medium
def test_an_error_leaves_at_once_although_a_round_waits(tmp_path):
    sites = []

    def fail():
        options = {"period": 1, "quorum": 2, "overlap": True, "grace": 3600}
        with Site(jnp.zeros(1), tmp_path, **options) as site:
            sites.append(site)
            site.sync(site.params + 1)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fail()
    assert "site" not in [thread.name for thread in threading.enumerate()]
    assert len(list(tmp_path.glob("changes/*/*.leaves"))) == 2
    with pytest.raises(RuntimeError, match="left the run during an exchange"):
        _ = sites[0].params


def delay_writes(monkeypatch, folder):
    answer = _store._answer

    def slowly(request, store):
        if isinstance(request, Create) and request.key.startswith(folder):
            time.sleep(0.3)
        return answer(request, store)

    monkeypatch.setattr(_store, "_answer", slowly)


@pytest.mark.slow
def test_close_waits_for_the_exchange(tmp_path, monkeypatch):
    delay_writes(monkeypatch, "parts")
    with Site(jnp.zeros(1), tmp_path, period=1, overlap=True) as site:
        site.sync(site.params + 1)
    with Site(jnp.zeros(1), tmp_path, period=1) as site:
        np.testing.assert_array_equal(site.params, [1])


@pytest.mark.slow
def test_close_waits_for_a_snapshot_even_beyond_the_grace(tmp_path, monkeypatch):
    delay_writes(monkeypatch, "snapshots")
    monkeypatch.setattr(_pacing, "SNAPSHOT_ROUNDS", 1)
    with Site(jnp.zeros(1), tmp_path, period=1, grace=0.0) as site:
        site.sync(site.params + 1)
    assert (tmp_path / _files.snapshot_key(1)).exists()


def await_file(folder, pattern):
    for _ in range(6000):
        if any(folder.glob(pattern)):
            return
        time.sleep(0.01)
    raise AssertionError(f"{pattern} does not appear")


@pytest.mark.slow
def test_a_site_that_jumps_to_the_last_step_ends_with_the_others(tmp_path):
    """It has a whole period of further steps, which no other site would read."""
    options = {"period": 1, "overlap": True, "grace": 0.0}
    with Site(jnp.zeros(1), tmp_path, **options) as slow:
        params = slow.params
        with Site(jnp.zeros(1), tmp_path, **options) as fast:
            other = fast.params
            while fast.step < 4:
                other = fast.sync(other + 1)
            other = fast.finish(other)
        params = slow.sync(slow.sync(params + 1) + 1)
        assert slow.step == 4
        np.testing.assert_array_equal(slow.finish(params), other)


@pytest.mark.slow
@pytest.mark.parametrize("has_finished", [False, True])
def test_a_site_slower_than_a_period_is_in_each_round(has_finished, tmp_path):
    options = {"period": 4, "overlap": True, "grace": 90.0, "outer": "average"}
    with (
        Site(jnp.zeros(1), tmp_path, **options) as fast,
        Site(jnp.zeros(1), tmp_path, **options) as slow,
    ):
        params, other = slow.params, fast.params
        if has_finished:
            params = slow.finish(params)
        for number in range(3):
            for _ in range(4):
                other = fast.sync(other + 1)
            for _ in range(6000):
                if all(slow._background.news()):
                    break
                time.sleep(0.01)
            params = slow.sync(params + 1)
            await_file(tmp_path, f"changes/{number:010}/{slow.name}.change")
            await_file(tmp_path, f"rounds/{number:010}.json")
            record = json.loads((tmp_path / f"rounds/{number:010}.json").read_text())
            assert sorted(x["steps"] for x in record["changes"].values()) == [1, 4]


@pytest.mark.slow
def test_a_diverged_site_drops_its_steps_during_the_exchange(tmp_path):
    with Site(jnp.ones(1), tmp_path, period=2, overlap=True) as site:
        params = site.sync(site.sync(site.params * np.nan))
        np.testing.assert_array_equal(site.params, [1])
        np.testing.assert_array_equal(site.sync(params), [1])


@pytest.mark.slow
@pytest.mark.parametrize("change", [np.nan, np.inf, 1e30, 5.0])
def test_a_late_site_drops_its_steps_only_if_it_has_diverged(change, tmp_path, caplog):
    """No other site checks a late change. The norm of 1e30 is not finite in float32."""
    options = {"period": 2, "grace": 0.0, "outer": "average"}
    with Site(jnp.zeros(1), tmp_path, overlap=True, poll=60.0, **options) as late:
        with Site(jnp.zeros(1), tmp_path, **options) as other:
            other.sync(other.sync(other.params + 1) + 1)
        params = late.sync(late.sync(late.params) + change)
        np.testing.assert_array_equal(late.params, [2])
        has_diverged = change != 5
        np.testing.assert_array_equal(
            late.sync(params + 1), [2 if has_diverged else 2.5]
        )
    assert ("change, which is not finite" in caplog.text) == has_diverged


@pytest.mark.slow
def test_a_site_whose_change_is_too_large_drops_its_steps(tmp_path, caplog):
    def train(i):
        options = {"period": 2, "quorum": 3, "outer": "average", "overlap": True}
        with Site(jnp.zeros(1), tmp_path, **options) as site:
            params = site.sync(site.sync(site.params) + [1, 1, 1000][i])
            np.testing.assert_array_equal(site.params, [1])
            return site.sync(params + 4)

    np.testing.assert_array_equal(in_threads(train, 3), [[3], [3], [1]])
    assert caplog.text.count("this site's change, which is too large") == 1


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["late", "not finite", "without weight"])
def test_a_change_that_does_not_count_leaves_the_residual_as_it_was(fate, tmp_path):
    """The last round delivers what compression has held back of the first change."""
    first, lost = np.random.default_rng(1).normal(size=(2, 512)).astype("float32")
    options = {"period": 1, "outer": "average", "grace": 0.0}
    with Site(np.zeros(512, "f"), tmp_path / "undisturbed", **options) as site:
        expected = site.sync(site.sync(site.params + first))
    with Site(np.zeros(512, "f"), tmp_path / "run", **options) as site:
        params = site.sync(site.params + first)
        assert np.abs(params - expected).max() > 0.1
        if fate == "late":
            with Site(params, tmp_path / "run", **options) as other:
                other.sync(other.params)
        change = lost * np.nan if fate == "not finite" else lost
        params = site.sync(params + change, weight=float(fate != "without weight"))
        np.testing.assert_array_equal(site.sync(params), expected)


def after_rounds(folder, start, moves, weights, **options):
    """Returns the common model after each site has made one move per round."""

    def train(i):
        with Site(start, folder, period=1, quorum=len(moves), **options) as site:
            params = site.params
            for move in moves[i]:
                params = site.sync(params + move, weight=weights[i])
            return np.asarray(params, "float32")

    return in_threads(train, len(moves))[0]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_rounding_the_common_model_is_not_a_change(dtype, tmp_path):
    """Each round adds half of the dtype's resolution, which the sites cannot hold."""
    unit = float(jnp.finfo(dtype).eps)
    moves = [[unit, unit], [0.0, 0.0]]
    found = after_rounds(tmp_path, jnp.ones(1, dtype), moves, [1, 1], outer="average")
    np.testing.assert_array_equal(found, [1 + unit])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moves", "weights", "mean", "agreement"),
    [
        ([[1.0], [4.0]], [3, 1], 7 / 4, (7 / 4) ** 2 / (3 / 4 * 1**2 + 1 / 4 * 4**2)),
        # The agreement is 1/5, but at least that of two independent sites, not three.
        ([[3.0], [-1.0], [7.0]], [1, 1, 0], 1, 1 / 2),
    ],
    ids=["unequal", "zero"],
)
def test_weights_count_in_the_agreement(moves, weights, mean, agreement, tmp_path):
    momentum = mean * (1 / agreement - 1) / 120
    found = after_rounds(tmp_path, jnp.zeros(1), moves, weights)
    np.testing.assert_allclose(found, [mean + momentum], rtol=1e-5)


@pytest.mark.slow
def test_weights_set_the_shares_and_a_diverged_site_is_told(tmp_path, caplog):
    def train(i):
        with Site(jnp.zeros(5), tmp_path, period=1, quorum=3, outer="average") as site:
            change, weight = [(1.0, 1), (5.0, jnp.array(3)), (np.nan, 9)][i]
            return site.sync(site.params + change, weight=weight)

    np.testing.assert_array_equal(in_threads(train, 3), np.full((3, 5), 4.0))
    assert caplog.text.count("leaves out this site's change, which is not finite") == 1


@pytest.mark.slow
def test_a_run_continues_whatever_the_new_sites_weights(tmp_path):
    with Site(jnp.ones(5), tmp_path, period=2) as first:
        params = first.params
        for _ in range(5):
            params = first.sync(params + 1)
    with Site(jnp.zeros(5), tmp_path, period=2) as second:
        assert (second.step, second.round) == (4, 2)
        assert second.seed != first.seed
        np.testing.assert_array_equal(second.params, [5] * 5)
        # The last, partial period counts.
        final = second.finish(second.sync(second.params + 1))
        np.testing.assert_array_equal(final, [6] * 5)
        assert second.step == 5
    with pytest.raises(RuntimeError, match="has left the run"):
        second.sync(final)


@pytest.mark.slow
def test_a_late_site_is_told_and_still_finishes_at_its_step(tmp_path, caplog):
    options = {"period": 4, "grace": 0.0, "outer": "average", "poll": 60.0}
    with Site(jnp.zeros(1), tmp_path, **options) as late:
        params = late.sync(late.sync(late.params - 9))
        with Site(jnp.zeros(1), tmp_path, **options) as other:
            other.finish(other.sync(other.params + 1))
        np.testing.assert_array_equal(late.finish(params), [1.0])
        assert late.step == 2
    assert "round 0 has ended without this site" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit], ids=str)
def test_results_keep_sharding_and_dtype(kind, overlap, tmp_path):
    mesh = jax.make_mesh((4,), ("x",), axis_types=(kind,))
    sharding = NamedSharding(mesh, P("x"))
    with jax.set_mesh(mesh):
        params = jax.device_put(np.ones((8, 22), jnp.bfloat16), sharding)
        with Site(params, tmp_path, period=1, overlap=overlap) as site:
            step = jax.jit(lambda x: x * 2, donate_argnums=0)
            found = site.sync(step(site.sync(step(site.params))))
    assert found.sharding.is_equivalent_to(sharding, 2)
    assert found.dtype == jnp.bfloat16
    np.testing.assert_array_equal(
        np.asarray(found, "float32"), np.full((8, 22), 3 if overlap else 4)
    )


@pytest.mark.slow
def test_adapters_of_an_nnx_model_and_the_command(tmp_path, capsys):
    model = nnx.LoRALinear(5, 1, lora_rank=1, rngs=nnx.Rngs(0))
    run, file = tmp_path / "run", tmp_path / "model.safetensors"
    with Site(nnx.state(model, nnx.LoRAParam), run, period=1, name="lab") as site:
        moved = jax.tree.map(lambda x: x + 1, site.params)
        nnx.update(model, site.sync(moved, metrics={"loss": jnp.array(2.5)}))
    np.testing.assert_allclose(model.lora.lora_b[...], [[1]])
    assert command.main([str(run)]) == 0
    printed = capsys.readouterr().out
    assert (
        f"round 0, to step 1, 2e-05 MB\n  {site.name}: 1 steps, loss 2.5\n" in printed
    )
    assert command.main([str(run), "--export", str(file)]) == 0
    exported = safetensors.flax.load_file(file)
    np.testing.assert_array_equal(exported["lora/lora_a/value"], model.lora.lora_a[...])
    assert command.main([str(run), "--export", str(file)]) == 1
    picture = tmp_path / "run.svg"
    assert command.main([str(run), "--plot", str(picture)]) == 0
    assert all(text in picture.read_text() for text in (site.name, "loss"))
    assert command.main([str(tmp_path)]) == 1
    assert "holds no run" in capsys.readouterr().err


@pytest.mark.slow
def test_the_command_follows_a_run_that_has_not_begun(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(command, "POLL", 0.01)
    show, printed = _listing.show, ""

    def until_the_end(*arguments):
        steps, answer = show(*arguments), None
        while not is_done.is_set():
            answer = yield steps.send(answer)

    monkeypatch.setattr(_listing, "show", until_the_end)
    is_done = threading.Event()
    with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as end:
        end.callback(is_done.set)
        following = pool.submit(command.main, [str(tmp_path), "--follow"])
        with Site(jnp.zeros(1), tmp_path, period=1, num_steps=2) as site:
            site.sync(site.sync(site.params))
        for _ in range(3000):
            printed += capsys.readouterr().out
            if "has reached its num_steps" in printed:
                break
            time.sleep(0.01)
    monkeypatch.undo()
    assert following.result() == 0
    assert "round 1, to step 2" in printed
    assert printed.endswith("the run has reached its num_steps\n")
    assert command.main([str(tmp_path), "--last", "1"]) == 0
    assert "for the rounds 0 to 0, pass --last 2" in capsys.readouterr().out


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("params", "options", "message"),
    [
        ({"w": np.zeros(3, "f")}, {}, r"leaves w shape = \[5\], and this site \[3\]"),
        ({"v": np.zeros(5, "f")}, {}, "the run has leaves w = .*, and this site None"),
        (None, {"period": 3}, "the run has period = 2, and this site 3"),
        (None, {"outer": "average"}, "the run has outer = 'adaptive'"),
        ({"w": np.zeros(5, "i")}, {}, "got int32 at 'w': pass only the trained"),
        ({}, {}, "at least one array"),
        (None, {"name": "a/b"}, "name must have 1 to 40 letters"),
        (None, {"quorum": 0}, "quorum must be at least 1"),
    ],
)
def test_bad_arguments(params, options, message, tmp_path):
    usual = {"w": np.zeros(5, "f")}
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


@pytest.mark.medium
def test_bad_calls_lose_no_steps(tmp_path):
    with Site(jnp.zeros(5), tmp_path, period=2) as site:
        params = site.sync(site.params + 1)
        with pytest.raises(TypeError, match=r"outside of jax\.jit"):
            jax.jit(site.sync)(params)
        with pytest.raises(ValueError, match="weight must be one number"):
            site.sync(params, weight=jnp.ones(2))
        with pytest.raises(ValueError, match="metrics must be single numbers"):
            site.sync(params, metrics={"loss": jnp.ones(2)})
        with pytest.raises(ValueError, match="weight must be finite and at least 0"):
            site.sync(params, weight=-1)
        assert site.step == 1
        np.testing.assert_array_equal(site.sync(params + 1), [2] * 5)


@pytest.mark.medium
def test_a_bad_weight_on_a_device_raises_once_and_loses_nothing(tmp_path):
    def train(i):
        options = {"period": 1, "quorum": 2, "outer": "average", "overlap": True}
        with Site(jnp.zeros(1), tmp_path, **options) as site:
            params = site.sync(site.params + 8 * i)
            with pytest.raises(ValueError, match="got nan in this round"):
                site.sync(params, weight=jnp.array(np.nan))
            return site.finish(site.sync(params))

    np.testing.assert_array_equal(in_threads(train, 2), [[4], [4]])


@pytest.mark.each_commit
def test_a_weight_may_be_donated_later(tmp_path):
    with Site(jnp.zeros(1), tmp_path, period=2) as site:
        weight = jnp.array(1.0)
        params = site.sync(site.params + 1, weight=weight)
        weight.delete()
        np.testing.assert_array_equal(site.sync(params), [1])


@pytest.mark.each_commit
@pytest.mark.parametrize("fate", ["donated", "overwritten", "cleared"])
def test_a_site_reports_the_metrics_as_they_were_passed(tmp_path, capsys, fate):
    loss = jnp.array(2.5) if fate == "donated" else np.array(2.5)
    metrics = {"loss": loss}
    with Site(jnp.zeros(1), tmp_path, period=2) as site:
        params = site.sync(site.params + 1, metrics=metrics)
        if fate == "donated":
            loss.delete()
        elif fate == "overwritten":
            loss[...] = 0
        else:
            metrics.clear()
        site.sync(params)
    assert command.main([str(tmp_path)]) == 0
    assert "2 steps, loss 2.5\n" in capsys.readouterr().out


@pytest.mark.slow
def test_a_weight_may_be_overwritten_later(tmp_path):
    with Site(jnp.zeros(1), tmp_path, period=2) as site:
        weight = np.array(1.0)
        params = site.sync(site.params + 1, weight=weight)
        weight[...] = np.nan
        np.testing.assert_array_equal(site.sync(params), [1])


@pytest.mark.slow
def test_a_site_waits_for_a_folder_that_has_vanished(tmp_path, monkeypatch):
    """An unmounted share leaves an empty folder, where the site must not go on."""
    run, away, reasons = tmp_path / "run", tmp_path / "away", []

    def mount_again(driver, error):
        reasons.append(str(error))
        if away.exists():
            run.rmdir()  # which fails if the site has written anything there
            away.rename(run)

    monkeypatch.setattr(_store.Driver, "_warn", mount_again)
    with Site(jnp.zeros(1), run, period=1, outer="average") as site:
        params = site.sync(site.params + 1)
        run.rename(away)
        run.mkdir()
        site.finish(site.sync(params + 1))
    assert "mounted" in "".join(reasons)
    with Site(jnp.zeros(1), run, period=1, outer="average") as site:
        np.testing.assert_array_equal(site.params, [2])


@pytest.mark.slow
def test_an_answer_is_refused_if_the_folder_vanished_meanwhile(tmp_path, monkeypatch):
    """The answer would say that a file is missing, although the run holds it."""
    run = tmp_path / "run"
    Site(jnp.zeros(1), run, period=1).close()
    answer = _store._answer

    def unmount_and_answer(request, store):
        if isinstance(request, Exists):
            run.rename(tmp_path / "away")
            run.mkdir()
        return answer(request, store)

    def look_twice():
        yield Get(_files.MANIFEST, 10**6)
        return (yield Exists(_files.MANIFEST))

    monkeypatch.setattr(_store, "_answer", unmount_and_answer)
    driver = _store.Driver(_store.open_store(run, create=False))
    with contextlib.closing(driver), pytest.raises(OSError, match="still mounted"):
        driver.start(look_twice(), patience=0).result()


def test_a_full_local_disk_is_named(tmp_path, monkeypatch):
    full = functools.partial(open, "/dev/full", "r+b")
    monkeypatch.setattr(_scratch.tempfile, "TemporaryFile", full)
    with pytest.raises(OSError, match=r"No space left.*set TMPDIR"):
        Site(jnp.zeros(1), tmp_path, period=1)


@pytest.mark.slow
@pytest.mark.parametrize("most_unmerged", [N, N - 1])
def test_the_plan_has_the_bytes_of_a_round(
    most_unmerged, tmp_path, small_files, monkeypatch
):
    for module in _files, _plan:
        monkeypatch.setattr(module, "MOST_UNMERGED", most_unmerged)
    answer, counts = _store._answer, []

    def counting(request, store):
        found = answer(request, store)
        if request[0].startswith(("parts/", "merged/")) and len(request) == 2:
            is_upload = isinstance(request[1], bytes)
            body = request[1] if is_upload else found or b""
            if body and request[0].startswith("merged/"):
                body = _files.unseal(body)[1]
            counts.append((len(body) * is_upload, len(body) * (not is_upload)))
        return found

    monkeypatch.setattr(_store, "_answer", counting)
    trained_by_sites(tmp_path, period=STEPS)
    plan = dj.sites.plan(START, sites=N, bandwidth=1000, compute=0.01, period=STEPS)
    np.testing.assert_allclose(np.sum(counts, 0) / N, [plan.upload, plan.download])
    assert plan.round_seconds == (plan.upload + plan.download) / 1000
    assert plan.waiting == 1 - 0.24 / plan.round_seconds


def test_a_store_that_fails_costs_only_time(tmp_path, monkeypatch, caplog):
    answer, failures = _store._answer, iter([True, True, False, True])

    def failing(request, store):
        found = answer(request, store)  # a write may arrive, and its answer get lost
        if next(failures, False):
            raise OSError("No space left on device")
        return found

    with Site(jnp.zeros(5), tmp_path, period=1) as site:
        monkeypatch.setattr(_store, "_answer", failing)
        np.testing.assert_array_equal(site.sync(site.params + 1), [1] * 5)
    assert "is asked again: No space left on device" in caplog.text


@pytest.mark.each_commit
@pytest.mark.parametrize("limit", ["64 MiB", "200 levels"])
@pytest.mark.parametrize("key", [_files.MANIFEST, _files.record_key(0)])
def test_a_file_beyond_the_limits_is_named_with_its_limit(tmp_path, key, limit):
    params = np.zeros(1, np.float32)
    with Site(params, tmp_path, period=1):
        pass
    file = tmp_path / key
    file.parent.mkdir(exist_ok=True)
    file.write_text("[" * 1000)
    if limit == "64 MiB":
        os.truncate(file, _files.MAX_JSON_BYTES + 1)  # takes no space on the disk
    with pytest.raises(ValueError, match=f"{key} .*is refused, .* limit of {limit}"):
        Site(params, tmp_path, period=1)


@pytest.mark.slow
def test_every_logger_takes_the_status_of_a_whole_run(tmp_path):
    loggers = dj.metrics.Loggers(
        dj.metrics.CSV(tmp_path / "log.csv"),
        dj.metrics.JSONLines(tmp_path / "log.jsonl"),
        dj.metrics.ProgressBar(3),
    )
    with loggers, Site(jnp.zeros(4), tmp_path / "run") as site:
        params = site.params
        while site.step < 3:
            loggers.log(site.step, site.status)
            params = site.sync(params + 1)
        site.finish(params)
    rows = csv.DictReader((tmp_path / "log.csv").read_text().splitlines())
    assert [(x["step"], x["sites"]) for x in rows] == [
        ("0", ""),
        ("1", "1.0"),
        ("2", "1.0"),
    ]
