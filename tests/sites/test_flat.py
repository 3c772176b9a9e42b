"""Sites with the flat rule: their tiles, their numbers, and their format."""

import functools
import json
import math
import time

import jax
import numpy as np
import pytest

import decentral_jax as dj
from benchmarks.support.real_size import SHAPES as REAL_SHAPES
from decentral_jax.sites import _settings
from decentral_jax.sites.__main__ import main
from decentral_jax.sites._arrays import _bands
from decentral_jax.sites._arrays._fragments import Sizes, default_numbers, divide
from decentral_jax.sites._arrays._own_fragments import OwnFragments
from decentral_jax.sites._files import Change
from decentral_jax.sites._models import manifest_of
from decentral_jax.sites._runtime import _store
from tests.reference import flat as reference
from tests.reference import flat_streaming
from tests.support.sites.threads import in_threads

Site = functools.partial(dj.sites.Site, poll=0.005, outer="flat")
ZEROS = np.zeros((8, 32), "float32")
# A table, a stack and a long vector with padding, kernels, a scalar, and an empty leaf.
ODD = [(700, 5), (3, 131, 259), (1001,), (40, 7, 3, 4), (3, 3, 2, 8), (), (0, 3)]
# Channels first, stacked adapters, and axes of length 1.
ODD += [(64, 48, 3, 3), (4, 300, 8), (600, 1), (1, 600), (1, 200, 40), (3, 700)]
ONE_BAND = [(64, 64), (2, 16), (5, 40), (128, 4096), (100, 20), (7, 9, 16), (64, 4, 8)]


@pytest.mark.parametrize("fragments", [1, 2, 7, 200])
@pytest.mark.parametrize("is_format_3", [True, False])
def test_the_tiles_are_those_of_one_job(fragments, is_format_3):
    """Each entry holds its number among all entries, from 1 on."""
    ends = np.cumsum([0, *map(math.prod, ODD)])
    found = []
    width = None if is_format_3 else _bands.flat_numbers(ODD, None)["tile_width"]
    for layout in _bands.divide(ODD, Sizes(fragments), width):
        vector = np.zeros(layout.size, int)
        for slab in layout.slabs:
            numbers = 1 + np.arange(ends[slab.leaf], ends[slab.leaf + 1])
            own = numbers.reshape(ODD[slab.leaf] or 1)[slab.start : slab.stop]
            slab.in_vector(vector)[:] = own.reshape(slab.tiling)
        for piece in (piece for part in layout.parts for piece in part):
            for band in piece.in_vector(vector):
                found += [x[x > 0].tolist() for x in band.swapaxes(0, 1) if x.any()]
    tiles = flat_streaming.tiles_of(ODD)
    if is_format_3:
        tiles = [tile for tile, _ in reference.tiles_of(ODD)]
    expected = [(1 + tile[tile >= 0]).tolist() for tile in tiles]
    assert sorted(found) == sorted(expected)


@pytest.mark.slow
def test_a_real_model_has_even_fragments_and_few_more_bytes():
    sizes = Sizes(**default_numbers(REAL_SHAPES)["sizes"])
    flat, blocks = (
        np.array([sum(x.part_bytes()) for x in cut(REAL_SHAPES, sizes)])
        for cut in (functools.partial(_bands.divide, width=256), divide)
    )
    assert flat.max() < 1.05 * flat.min()
    assert flat.sum() < 1.06 * blocks.sum()


@pytest.mark.parametrize(
    ("shape", "is_merged"),
    [
        pytest.param((8, 256), True, marks=pytest.mark.slow),
        ((256, 8), False),
        pytest.param((256, 8), True, marks=pytest.mark.slow),
    ],
)
def test_rounds_follow_the_reference(shape, is_merged, monkeypatch):
    """Without merging, the mean is not compressed a second time."""
    steps, weights = 20, np.array([1.0, 2.0, 1.0, 4.0])
    likes = {"x": {"shape": list(shape), "dtype": "float32"}}
    settings = _settings.new_settings(likes, None, None, 200, "flat", None, {})
    for field in "tables", "band_height":  # as in format 4
        settings["streaming"].pop(field, None)
    model, rng = _settings.new_model(settings), np.random.default_rng(0)
    [fragment], common = model.fragments, rng.normal(size=shape).astype("float32")
    model.set_leaf(0, common)
    expected, momentum = common.ravel().astype(float), np.zeros(common.size)
    two_bits = reference.two_bits

    for step in steps, 2 * steps:
        noise = rng.normal(size=(4, *shape)) + 0.5 * rng.normal(size=shape)
        own = (model.leaf(0) + 0.1 * noise).astype("float32")
        changes = [Change("", "", step, steps, x, 0.0, {}) for x in weights]
        bodies = []
        for params in own:
            offer = OwnFragments(model).begin(0)
            offer.set_slab(fragment.layout.slabs[0], params)
            bodies.append(offer.compress(0)[0])
        assert [len(bodies[0])] == fragment.part_bytes
        mean = fragment.new_mean(weights)
        if is_merged:
            mean.add_merged(0, fragment.merge(changes, 0, bodies))
            assert [len(mean.merged[0])] == fragment.merged_bytes
        else:
            mean.add(0, bodies)
        expected = model.leaf(0).ravel().astype(float)
        fragment.apply(changes, mean, step)

        for tile in flat_streaming.tiles_of([shape]):
            calls = iter(range(10**6))

            def only_up(v, length, calls=calls):
                return two_bits(v, length) if next(calls) < 4 * min(shape) else v

            monkeypatch.setattr(
                reference, "two_bits", two_bits if is_merged else only_up
            )
            models = own.reshape(4, -1)[:, tile].astype(float)
            expected[tile], momentum[tile], _ = reference.exchange(
                expected[tile],
                momentum[tile],
                models,
                weights / 8,
                max(shape),
                steps,
                200 - step,
            )
        # The entries move by 0.2. In float32, a level may be rounded the other way.
        errors = np.abs(model.leaf(0).ravel() - expected)
        assert np.quantile(errors, 0.99) < 3e-3


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "shape",
    [
        (512, 16),
        *(
            pytest.param(shape, marks=pytest.mark.slow)
            for shape in [(64, 1), (64, 40), (4, 128, 8), (26, 100, 16), (128, 2, 4)]
        ),
    ],
)
def test_unused_rows_of_a_table_only_decay(shape):
    likes = {"x": {"shape": list(shape), "dtype": "float32"}}
    settings = _settings.new_settings(likes, None, None, 200, "flat", None, {})
    assert ("tables" in settings["streaming"]) == (shape != (64, 40))
    model = _settings.new_model(settings)
    start, *noises = np.random.default_rng(0).standard_normal((3, *shape), "float32")
    model.set_leaf(0, start)
    for number, fragment in enumerate(model.fragments):
        bodies = []
        for noise in noises:
            noise[..., 1::2, :] = 0
            own = 0.9 * start + 0.1 * noise
            offer = OwnFragments(model).begin(number)
            for slab in fragment.layout.slabs:
                offer.set_slab(slab, own[slab.start : slab.stop])
            bodies.append(offer.compress(0)[0])
        mean = fragment.new_mean(np.ones(2))
        mean.add(0, bodies)
        fragment.apply([Change("", "", 20, 20, 1.0, 0.0, {})] * 2, mean, 20)
    unused = np.s_[..., 1::2, :]
    np.testing.assert_allclose(model.leaf(0)[unused], 0.9 * start[unused], rtol=2e-3)


@pytest.mark.parametrize("shape", [*ONE_BAND, *ODD], ids=str)
def test_a_lone_leaf_has_as_many_fragments_as_under_the_adaptive_rule(shape):
    def model_with(outer):
        return _settings.new_model(
            _settings.new_settings(likes, None, None, None, outer, None, {})
        )

    likes = {"x": {"shape": list(shape), "dtype": "float32"}}
    model = model_with("flat")
    assert len(model.fragments) >= len(model_with("adaptive").fragments)
    leaf = np.arange(math.prod(shape), dtype="float32").reshape(shape)
    model.set_leaf(0, leaf)
    np.testing.assert_array_equal(model.leaf(0), leaf)


def test_kernels_and_heads_keep_the_tiles_of_format_4():
    shapes = [(128, 64, 3, 3), (64, 1, 3, 3), (128, 64, 3), (768, 12, 64), (768,)]
    assert "tables" not in _bands.flat_numbers(shapes, None)


@pytest.mark.slow
def test_sites_train_one_model_that_readers_replay(tmp_path, capsys):
    target = np.random.default_rng(0).normal(size=(2, 32, 8)).astype("float32")
    start = np.zeros_like(target)

    def train(i):
        rng = np.random.default_rng(i)
        with Site(start, tmp_path, num_steps=30, quorum=3, overlap=False) as site:
            params = site.params
            while site.step < 30:
                noisy = target + rng.standard_normal(target.shape, "float32")
                params = site.sync(params + np.float32(0.1) * (noisy - params))
            return np.asarray(site.finish(params))

    first, *others = in_threads(train, 3)
    np.testing.assert_array_equal(others, [first] * 2)
    assert np.linalg.norm(first - target) < 0.4 * np.linalg.norm(target)
    assert json.loads((tmp_path / "manifest.json").read_text())["format"] == 6
    for snapshot in tmp_path.glob("snapshots/*"):
        snapshot.unlink()
    np.testing.assert_allclose(dj.sites.load(tmp_path, like=start), first, atol=1e-5)
    assert main([str(tmp_path)]) == 0
    assert "2 fragments" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("period", [None, 1])
def test_a_run_of_an_earlier_format_forks_into_the_flat_rule(period, tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    with Site(ZEROS, old, period=period, outer="adaptive") as site:
        site.finish(site.sync(site.params + 1))
    with pytest.raises(ValueError, match=r"the run has (outer|period) = .*--fork"):
        Site(ZEROS, old)
    dj.sites.fork(old, new, outer="flat", period=None)
    with Site(ZEROS, new) as site:
        np.testing.assert_allclose(site.finish(site.sync(2 * site.params)), 2, 0.01)
    with pytest.raises(ValueError, match="the run has outer = 'flat'"):
        Site(ZEROS, new, outer="adaptive")


def test_a_period_is_refused(tmp_path):
    with pytest.raises(ValueError, match="leave out the period"):
        Site(ZEROS, tmp_path, period=5)


@pytest.mark.medium
def test_a_diverged_site_leaves_the_model_sound(tmp_path):
    with Site(ZEROS, tmp_path, overlap=False) as site:
        params = site.sync(site.params + np.nan)
        assert site.has_diverged
        assert not jax.device_get(site.finish(params)).any()


@pytest.mark.slow
def test_a_site_ignores_a_precision_that_only_gpus_have(tmp_path):
    # A context would not reach the site's threads.
    jax.config.update("jax_default_matmul_precision", "TF32_TF32_F32")
    try:
        with Site(ZEROS, tmp_path, num_steps=1) as site:
            model = site.finish(site.sync(site.params + 1))
    finally:
        jax.config.update("jax_default_matmul_precision", None)
    np.testing.assert_allclose(model, 1, rtol=0.01)


@pytest.mark.slow
def test_the_first_sites_link_chooses_the_sizes_of_a_run(tmp_path, monkeypatch):
    def sizes(name):
        return manifest_of(tmp_path / name)["streaming"]["sizes"]

    def slowly(request, store):
        found = answer(request, store)
        time.sleep(len(found) / 5e5 if isinstance(found, bytes) else 0)
        return found

    model, answer = np.zeros((1600, 64), "float32"), _store._answer
    Site(model, tmp_path / "wide").close()
    with monkeypatch.context() as patch:
        patch.setattr(_store, "_answer", slowly)
        in_threads(lambda _: Site(model, tmp_path / "narrow").close(), 2)
    Site(model, tmp_path / "narrow").close()
    dj.sites.fork(tmp_path / "narrow", tmp_path / "fork")
    assert (sizes("wide")["most_unmerged"], sizes("narrow")["most_unmerged"]) == (8, 2)
    assert sizes("fork") == sizes("narrow")
