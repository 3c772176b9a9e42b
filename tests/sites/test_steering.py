"""Keeping, loading, following, and forking the models of a run."""

import concurrent.futures
import functools
import os
import time

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import decentral_jax as dj
from decentral_jax.sites import __main__ as command
from decentral_jax.sites import _figure, _files
from decentral_jax.sites._arrays import _plain_model
from decentral_jax.sites._periodic import _pacing
from decentral_jax.sites._protocol import _kept, _snapshots
from decentral_jax.sites._protocol._requests import Create
from decentral_jax.sites._runtime import _reader, _store
from tests.support.sites.counting import PERIODS, SHAPE, ZEROS, Site, count_to, value
from tests.support.sites.simulation import POLL, World
from tests.support.sites.threads import in_threads
from tests.support.stored.archives import Stored
from tests.support.stored.sites import samples, zeros_like


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr(_reader, "RETRY", 0.0)
    monkeypatch.setattr(_reader, "POLL", 0.01)


def load(folder, at=None):
    return value(dj.sites.load(folder, like=ZEROS, at=at))


def contents(folder):
    return {x: x.read_bytes() for x in folder.rglob("*") if x.is_file()}


def run(*words):
    return command.main([*map(str, words)])


@pytest.mark.slow
@PERIODS
def test_a_fork_trains_longer_and_leaves_the_old_run_untouched(period, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    count_to(4, old, period=period, num_steps=4)
    with pytest.raises(ValueError, match="RUN --fork NEW --num-steps N"):
        Site(ZEROS, old, period=period, num_steps=8)
    before = contents(old)
    with pytest.raises(ValueError, match="pass a larger num_steps"):
        dj.sites.fork(old, new)
    assert run(old, "--fork", new, "--num-steps", 8) == 0
    assert dj.sites.fork(old, new, num_steps=8) == 4  # which changes nothing
    assert count_to(8, new, period=period, num_steps=8) == load(new) == 8
    assert contents(old) == before
    for target, options in (new, {"num_steps": 9}), (old, {}), (new, {"at": 0}):
        with pytest.raises(ValueError, match="holds another run"):
            dj.sites.fork(old, target, **{"num_steps": 8} | options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("period", "words", "new_period"),
    [(2, ["--no-period"], None), (None, ["--period", 2], 2)],
)
def test_a_fork_goes_back_with_other_settings(period, words, new_period, tmp_path):
    count_to(6, tmp_path / "old", period=period)
    # The first fragment of the streaming run has 3 steps after 4 rounds, the other 4.
    at, expected = (2, 4) if period else (4, 3.5)
    assert run(tmp_path / "old", "--fork", tmp_path / "new", "--at", at, *words) == 0
    with Site(ZEROS, tmp_path / "new", period=new_period) as site:
        assert (site.step, site.round, float(site.params.mean())) == (4, 0, expected)
    assert dj.sites.fork(tmp_path / "old", tmp_path / "zero", step=0) == 0


@pytest.mark.slow
def test_old_snapshots_thin_out_and_can_be_loaded(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(_pacing, "SNAPSHOT_ROUNDS", 2)
    with Site(ZEROS, tmp_path, period=1) as site:
        params = site.params
        while site.step < 23:
            params = site.sync(params + 1)
            site._background._saving.result()
    assert run(tmp_path) == 0
    kept = "0 (step 0), 8 (step 8), 16 (step 16), 20 (step 20) to 23 (step 23)"
    assert f"keeps the rounds {kept}\n" in capsys.readouterr().out
    assert [load(tmp_path, at) for at in (0, 8, 21, 23)] == [0, 8, 21, 23]
    for at in 9, 24, "best":
        with pytest.raises(
            ValueError, match=r"has not kept .*choose from .* 16 \(step"
        ):
            load(tmp_path, at)


def test_one_snapshot_stays_for_each_doubling_of_the_age():
    kept = []
    for newest in range(5, 5000, 5):
        kept = [x for x in kept if _snapshots.outlives(x, newest, 5)] + [newest]
        assert len(kept) <= 1 + (newest // 5).bit_length()
        for age in range(5, newest // 4, 35):
            assert any(age <= newest - x < 4 * age for x in kept)


@pytest.mark.medium
@PERIODS
def test_a_name_holds_the_best_model_or_the_latest(period, tmp_path):
    with Site(ZEROS, tmp_path, period=period) as site:
        params = site.params
        for loss in 3.0, jnp.array(-1e-30), 2.0:
            params = site.sync(params + 1)
            site.keep("best", params, loss=loss)
            site.keep("last", params)
        site.leave(params)
    # A site that starts again does not know the best loss so far.
    with Site(ZEROS, tmp_path, period=period) as site:
        site.keep("best", ZEROS + 9, loss=1.0)
    site = Site(ZEROS, tmp_path, period=period)
    site.keep("best", ZEROS + 9)
    with pytest.raises(ValueError, match="'best' holds a model with a loss"):
        site.close()
    assert (load(tmp_path, "best"), load(tmp_path, "last")) == (2, 3)
    assert len([*tmp_path.glob("models/best/*/*")]) == 1
    dj.sites.keep(tmp_path, "last", ZEROS + 7, step=3)
    dj.sites.keep(tmp_path, "best", ZEROS + 8, step=1, loss=-1.0)
    assert (load(tmp_path, "best"), load(tmp_path, "last")) == (8, 7)
    assert dj.sites.fork(tmp_path, tmp_path / "new", at="best") == 1


def test_a_name_ends_with_one_model_whoever_writes_at_the_same_time():
    for seed in range(100):
        world, versions = World(seed), []
        for site in "abc":
            step, loss = world.random.randrange(2), world.random.choice([1.0, 2.0])
            model = dict(enumerate([b"same", world.random.randbytes(8)]))
            world.add_program(_kept.write(site, "best", model, step, loss, POLL))
            versions.append(_kept.Version(step, 0, loss))
        world.run()
        (key,) = (x for x in world.files if x.startswith("kept/"))
        best = _kept._best_of(map(str, versions))
        assert key.startswith(f"kept/best/{best.step}_"), seed
        assert key.endswith(f"_{best.loss}"), seed
        digests = _files.digests_in(world.files[key])
        folder = key.replace("kept", "models")
        assert {*world.files} == {key, *(f"{folder}/{x}" for x in digests)}, seed


@pytest.mark.slow
def test_the_models_of_one_site_count_in_the_order_of_its_calls(tmp_path, monkeypatch):
    answer, uploads = _store._answer, []

    def slowly(request, store):
        if isinstance(request, Create) and request.key.startswith("models/"):
            uploads.append(request.key.split("/")[1])
            time.sleep(0.1)
        return answer(request, store)

    monkeypatch.setattr(_store, "_answer", slowly)
    with Site(ZEROS, tmp_path) as site:
        site.keep("last", ZEROS + 1)
        site.keep("last", ZEROS + 2)
        assert load(tmp_path, "last") == 2
        site.keep("best", ZEROS + 3, loss=1.0)
        site.keep("best", ZEROS + 4, loss=2.0)
        assert load(tmp_path, "best") == 3
    assert uploads == ["last", "last", "best"]


@pytest.mark.slow
@PERIODS
def test_sites_keep_a_model_every_so_many_steps(period, tmp_path):
    options = {"period": period, "quorum": 2, "keep_every": 6}
    in_threads(lambda _: count_to(13, tmp_path, **options), 2)
    assert {x.name for x in (tmp_path / "kept").iterdir()} == {"step-6", "step-12"}
    model = dj.sites.load(tmp_path, like=ZEROS, at="step-6")
    assert 5 <= model.min() <= model.max() == 6


@pytest.mark.slow
def test_a_model_can_be_loaded_as_soon_as_it_is_kept(tmp_path, monkeypatch):
    answer = _store._answer

    def slowly(request, store):
        time.sleep(0.2 * request[0].startswith("models/"))
        return answer(request, store)

    monkeypatch.setattr(_store, "_answer", slowly)
    with Site(ZEROS, tmp_path) as site:
        site.keep("ones", ZEROS + 1)
        assert load(tmp_path, "ones") == 1


def test_a_site_may_begin_an_upload_while_a_model_is_loaded(tmp_path):
    later = []

    class Interrupted(concurrent.futures.Future):
        """Whenever it is looked up, a site begins a further upload."""

        def __hash__(self):
            later.append(concurrent.futures.Future())
            _reader.UPLOADS[later[-1]] = "later"
            return id(self)

    count_to(0, tmp_path)
    dj.sites.keep(tmp_path, "ones", ZEROS + 1, step=0)
    upload = Interrupted()
    _reader.UPLOADS[upload] = "other"
    later.clear()
    assert load(tmp_path, "ones") == 1
    assert later


@pytest.mark.medium
@PERIODS
def test_the_model_that_is_kept_at_the_last_step_is_the_last_one(period, tmp_path):
    count_to(4, tmp_path, period=period, num_steps=4, keep_every=4)
    assert load(tmp_path, "step-4") == 4


def test_a_damaged_kept_model_is_named(tmp_path):
    count_to(0, tmp_path)
    dj.sites.keep(tmp_path, "best", ZEROS, step=0)
    next(tmp_path.glob("models/best/*/*")).write_bytes(b"other")
    with pytest.raises(ValueError, match="the model 'best' is damaged"):
        load(tmp_path, "best")


@pytest.mark.parametrize(
    ("name", "params", "loss", "message"),
    [
        ("12", ZEROS, None, "must begin with a letter"),
        ("a/b", ZEROS, None, "must begin with a letter"),
        ("best", ZEROS, np.nan, "loss must be finite"),
        ("best", ZEROS[:1], None, "shape"),
        ("best", ZEROS.astype("float16"), None, "dtypes"),
    ],
)
def test_what_cannot_be_kept_is_refused(name, params, loss, message, tmp_path):
    with Site(ZEROS, tmp_path) as site, pytest.raises(ValueError, match=message):
        site.keep(name, params, loss=loss)
    with pytest.raises(ValueError, match=message):
        dj.sites.keep(tmp_path, name, params, step=0, loss=loss)
    assert not (tmp_path / "kept").exists()


def test_leaves_may_span_the_sections_of_a_kept_model(monkeypatch):
    monkeypatch.setattr(_plain_model, "SECTION_BYTES", 10)
    leaves = {
        "z": np.arange(12, dtype="float32").reshape(3, 4).T,
        "a": np.array(3, jnp.bfloat16),
        "empty": np.zeros((0, 2), "int32"),
        "m": np.array([True, False, True]),
    }
    likes = {k: {"shape": x.shape, "dtype": str(x.dtype)} for k, x in leaves.items()}
    sections = _plain_model.write(likes, leaves.get)
    assert [len(sections[k]) for k in range(len(sections))] == [10] * 5 + [3]
    for name, leaf in leaves.items():
        found = _plain_model.reader(likes, sections)(name)
        np.testing.assert_array_equal(found, leaf, strict=True)


@pytest.mark.each_commit
def test_a_model_is_loaded_like_the_callers(tmp_path):
    start = {"w": np.arange(256, dtype="f").reshape(SHAPE), "b": ZEROS}
    Site(start, tmp_path).close()
    sharding = NamedSharding(jax.make_mesh((4,), ("x",)), P(None, "x"))
    abstract = jax.ShapeDtypeStruct(SHAPE, jnp.bfloat16, sharding=sharding)
    for like in abstract, jax.device_put(ZEROS.astype(jnp.bfloat16), sharding):
        (found,) = dj.sites.load(tmp_path, like={"w": like}).values()
        assert (found.sharding, found.dtype) == (sharding, jnp.bfloat16)
        np.testing.assert_array_equal(np.asarray(found, "float32"), start["w"])
    for like, message in [
        ({"v": ZEROS}, r"no leaf 'v', but such as \['b', 'w'\]"),
        ({"w": ZEROS[0]}, r"shape \[8, 32\] at 'w'"),
        (None, "like has no leaves"),
    ]:
        with pytest.raises(ValueError, match=message):
            dj.sites.load(tmp_path, like=like)
    with pytest.raises(ValueError, match="holds no run"):
        dj.sites.load(tmp_path / "first", like=start)


@pytest.mark.medium
@PERIODS
def test_a_job_follows_a_run_to_its_end_without_writing(period, tmp_path):
    models = dj.sites.follow(tmp_path, like=ZEROS, every=4)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        first = pool.submit(next, models)  # before the run has begun
        with Site(ZEROS, tmp_path, period=period, num_steps=7) as site:
            seen, params = [first.result(60)], site.params
            second = pool.submit(next, models)
            while site.step < 7:
                params = site.sync(params + 1)
                if site.step == 4:
                    seen.append(second.result(60))
            site.finish(params)
    before = contents(tmp_path)
    seen += models
    assert [(step, model.max()) for step, model in seen] == [(0, 0), (4, 4), (7, 7)]
    assert value(seen[-1][1]) == 7
    assert contents(tmp_path) == before


@pytest.mark.slow
@PERIODS
def test_untrained_leaves_travel_bit_for_bit(period, tmp_path, monkeypatch):
    monkeypatch.setattr(_pacing, "SNAPSHOT_ROUNDS", 2)
    start = ZEROS, {"mean": np.zeros(3, "f"), "count": np.zeros((), "int32")}
    options = {"period": period, "untrained": (False, True), "num_steps": 6}
    means = np.random.default_rng(0).normal(size=(2, 7, 3)).astype("f")

    def train(i):
        with Site(start, tmp_path / "run", quorum=2, keep_every=6, **options) as site:
            params, state = site.params
            while site.step < 6:
                own = {"mean": means[i, site.step + 1], "count": state["count"] + 1}
                params, state = site.sync((params + 1, own))
                assert state["mean"] is own["mean"]
            return site.finish((params, state))

    first, second = in_threads(train, 2)
    assert (value(first[0]), first[1]["count"]) == (6, 6)
    assert any((first[1]["mean"] == x).all() for x in means[:, 6])
    dj.sites.fork(tmp_path / "run", tmp_path / "fork", step=0)
    with Site(start, tmp_path / "fork", **options) as site:
        others = [second, site.params, dj.sites.load(tmp_path / "run", like=start)]
    for file in tmp_path.glob("run/snapshots/*"):
        file.unlink()
    if period is None:  # whose changes are still there
        others.append(dj.sites.load(tmp_path / "run", like=start))
    for other in others:
        jax.tree.map(
            functools.partial(np.testing.assert_array_equal, strict=True), first, other
        )
    assert dj.sites.load(tmp_path / "run", like=start, at="step-6")[1]["count"] >= 5
    assert run(tmp_path / "fork", "--export", tmp_path / "file") == 0
    assert safetensors.numpy.load_file(tmp_path / "file")["1/count"] == 6


@pytest.mark.medium
@PERIODS
def test_untrained_leaves_that_are_not_finite_stay_at_their_site(
    period, tmp_path, caplog
):
    with Site(
        (ZEROS, np.ones(1)), tmp_path, period=period, untrained=(False, True)
    ) as site:
        params, _ = site.params
        for wrong in np.inf, np.inf, np.nan, np.nan:
            params, state = site.sync((params + 1, np.full(1, wrong)))
        assert site.params[1] == 1
        assert caplog.text.count("'1' is not finite") == 1
        while not site.has_diverged:
            params, state = site.sync((params * np.nan, state))
        assert state == 1


@pytest.mark.parametrize(
    ("state", "untrained", "message"),
    [
        (ZEROS, (False, True, True), "untrained must have the structure"),
        (ZEROS, (0, 1), "untrained must have the structure"),
        (ZEROS, True, "at least one array"),
        (3, (False, True), "got Python int at '1'"),
        (jax.random.key(0), (False, True), "Each site needs random keys"),
        (np.broadcast_to(0.0, 2**24), (False, True), "frozen weights in must_match"),
    ],
)
def test_bad_untrained_leaves(state, untrained, message, tmp_path):
    with pytest.raises((TypeError, ValueError), match=message):
        Site((ZEROS, state), tmp_path, untrained=untrained)


def test_an_export_can_have_dotted_names_and_an_earlier_model(tmp_path, capsys):
    state = nnx.state(nnx.Dict(layer=nnx.Dict(kernel=nnx.Param(jnp.ones(SHAPE)))))
    with Site(state, tmp_path / "run") as site:
        site.keep("twos", jax.tree.map(lambda x: 2 * x, state))
    file = tmp_path / "model.safetensors"
    assert (
        run(tmp_path / "run", "--export", file, "--names", "dotted", "--at", "twos")
        == 0
    )
    assert value(safetensors.numpy.load_file(file)["layer.kernel"]) == 2
    for words in ["--at", 0], ["--export", file, "--num-steps", 3]:
        with pytest.raises(SystemExit):
            run(tmp_path / "run", *words)
        assert f"{words[-2]} needs --" in capsys.readouterr().err


@pytest.mark.slow
def test_the_listing_says_when_each_site_was_last_heard(tmp_path, capsys):
    count_to(2, tmp_path, period=2, name="gone")
    with Site(ZEROS, tmp_path, period=2, name="silent") as site:
        hours_ago = time.time() - 3 * 3600
        for file in tmp_path / f"heard/{site.name}.0", tmp_path / _files.record_key(0):
            os.utime(file, (hours_ago, hours_ago))
        assert run(tmp_path) == 0
    printed = capsys.readouterr().out
    assert f"site {site.name} was last heard 3 hours ago\n" in printed
    assert "its last round ended 3 hours ago\nsite gone-" in printed
    assert printed.count(" left ") == 1


def test_a_site_that_starts_again_continues_its_line_in_the_plot():
    def record(*sites):
        changes = {x: _files.Change(x, "", 0, 1, 1.0, 1.0, {}) for x in sites}
        return _files.Record("", 0, changes, {}, [])

    log = [record("a-1", "a-2"), record("a-1"), record("a-1", "b-3", "a-4")]
    lines = _figure._lines_of_sites(log)
    assert lines == {"a-1": "a-1", "a-2": "a-2", "b-3": "b-3", "a-4": "a-2"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["finished", "unfinished", "many", "large"])
def test_a_stored_run_can_be_loaded_and_forked(name, tmp_path):
    stored = Stored("sites_1", "55e4256", name)
    old, new, expected = stored.unpack(tmp_path), tmp_path / "fork", stored.expected()
    like, before = zeros_like(expected["like"]), contents(old)
    model = dj.sites.load(old, like=like)
    for found, entries in zip(samples(model), expected["model"], strict=True):
        np.testing.assert_allclose(found, entries, atol=1e-6)
    step = dj.sites.fork(old, new, num_steps=1000, period=None, outer="average")
    assert step == expected["step"]
    with Site(like, new, num_steps=1000) as site:
        jax.tree.map(np.testing.assert_array_equal, site.params, model)
        site.finish(site.sync(site.params))
        assert site.step == step + 1
    assert dj.sites.fork(old, tmp_path / "first", at=0) == 0
    assert contents(old) == before


def test_versions_are_ordered_by_their_keys():
    versions = [_kept.Version(9, 0, x) for x in (np.inf, 1e20, 0.5, -1e-9)]
    for k in range(1, 5):
        keys = ["notes.txt", "1_2_nan", *map(str, versions[:k])]
        assert _kept._best_of(keys) == versions[k - 1]


@pytest.mark.slow
def test_a_fork_begins_from_a_larger_model(tmp_path):
    old, new, mask = tmp_path / "old", tmp_path / "new", {"n": True, "table": False}
    first = {"n": np.zeros((), "int32"), "table": ZEROS}
    with Site(first, old, untrained=mask) as site:
        model = site.finish(site.sync({"n": first["n"] + 7, "table": ZEROS + 1}))
    model["table"] = np.pad(model["table"], ((0, 4), (0, 0)), constant_values=2)
    for _ in range(2):
        assert dj.sites.fork(old, new, params=model) == 1
    with Site(model, new, untrained=mask) as site:
        assert (site.step, site.params["n"]) == (1, 7)
        np.testing.assert_array_equal(site.params["table"], model["table"])
    dj.sites.fork(old, tmp_path / "plain")
    with pytest.raises(ValueError, match="holds another run"):
        dj.sites.fork(old, tmp_path / "plain", params=first)
    with pytest.raises(TypeError, match="must hold arrays of float32"):
        dj.sites.fork(old, tmp_path / "bad", params={"other": first["n"]})


def test_untrained_leaves_come_from_the_foremost_site(tmp_path):
    def train(i):
        options = {"untrained": (False, True), "period": 1, "quorum": 2, "step": 4 * i}
        with Site((ZEROS, np.zeros(1, "float32")), tmp_path, **options) as site:
            params, state = site.params
            site.sync((params + 1, state + 1 + i))
            return value(site.params[1])

    assert in_threads(train, 2) == [2, 2]
