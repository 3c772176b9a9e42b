"""Each pass over a pipeline of Grain has its examples once, with new random numbers."""

import itertools
import json
import tarfile
from pathlib import Path

import grain
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.sites._examples import Examples, Order
from decentral_jax.sites._grain import in_epoch
from tests.support.sites.pipelines import COUNT, EPOCHS, PIPELINES, REGROUPED, read

# Of these, version 0.5.0 read other examples than the pipeline's in its second pass.
MISREAD = {name for name in PIPELINES if "index" in name}
MISREAD |= {"own dataset", "mixture with a rest", "endless mixture", "training split"}


def assert_whole_passes(seen, data):
    expected = sorted(int(data[k]) for k in range(COUNT))
    for one_pass in np.reshape(seen, (-1, COUNT)):
        assert sorted(map(int, one_pass)) == expected


def stored_run(version, name, folder):
    """Returns a run that has read a pass and a half, and those examples."""
    with tarfile.open(Path(__file__).with_name("grain_runs.tar.xz")) as archive:
        own = [x for x in archive if x.name.startswith(f"{version}/{name}")]
        archive.extractall(folder, own, filter="data")
    run = folder / version / name
    return run, json.loads(run.with_suffix(".json").read_text())


@pytest.mark.each_commit
@pytest.mark.parametrize("reshuffles", [True, False])
@pytest.mark.parametrize(
    "name",
    [
        x if x in ("random map", "shuffle") else pytest.param(x, marks=pytest.mark.slow)
        for x in PIPELINES
    ],
)
def test_passes_differ_only_in_their_random_numbers(name, reshuffles):
    data = PIPELINES[name]
    before = [data[k] for k in range(COUNT)]
    order = Order("", reshuffles, regroups=reshuffles)
    seen = Examples.of(data).batch(np.arange(EPOCHS * COUNT), order)
    assert_whole_passes(seen, data)
    assert len(set(seen)) == EPOCHS * COUNT
    assert [*seen[:COUNT]] == before == [data[k] for k in range(COUNT)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("shuffle", "new"),
        ("index, then shuffle", "new"),
        ("endless mixture", "new"),
        *itertools.product(PIPELINES, ["0.4.0", "0.5.0"]),
    ],
)
def test_a_run_keeps_its_place(name, version, tmp_path):
    data = PIPELINES[name]
    if version == "new":
        run = tmp_path
        seen = read(run, data, steps=6)
    else:
        run, seen = stored_run(version, name, tmp_path)
    # The second site finds a claim of this version.
    rest = read(run, data, steps=1) + read(run, data)
    assert len(seen + rest) == EPOCHS * COUNT
    if version == "0.5.0" and name in MISREAD:
        with pytest.raises(AssertionError):
            assert_whole_passes([*data.repeat(2)], data)
        assert {*map(int, rest)} <= {int(data[k]) for k in range(COUNT)}
        assert_whole_passes(rest[-COUNT:], data)
    else:
        assert_whole_passes(seen + rest, data)


class Labels(grain.MapDataset):
    def __len__(self):
        return len(self._parent)

    def __getitem__(self, index):
        return self._parent[index]


@pytest.mark.slow
@pytest.mark.parametrize("shuffles", [1, 2])
@pytest.mark.parametrize(
    "labels_of",
    [
        lambda x: x.map(int),
        lambda x: x.map_with_index(lambda _, label: label),
        lambda x: x.repeat(1, reseed_each_epoch=False),
        lambda x: grain.MapDataset.source([*x]),
        Labels,
    ],
)
def test_a_zip_keeps_inputs_with_their_labels(labels_of, shuffles):
    inputs = grain.MapDataset.range(COUNT).shuffle(seed=1)
    branches = [inputs, labels_of(inputs)]
    if shuffles == 2:
        branches = [x.shuffle(seed=2) for x in branches]
    data = grain.experimental.ZipMapDataset(branches).map(np.array)
    seen = Examples.of(data).batch(np.arange(EPOCHS * COUNT), Order("", True, True))
    np.testing.assert_array_equal(*seen.T)


@pytest.mark.slow
@pytest.mark.parametrize("name", REGROUPED)
def test_a_run_of_version_0_5_has_the_groups_of_grains_own_epochs(name):
    data = REGROUPED[name]
    seen = Examples.of(data).batch(np.arange(EPOCHS * COUNT), Order("", True, True))
    np.testing.assert_array_equal(seen, [*data.repeat(EPOCHS)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("pairs", "new"),
        ("pairs", "repeat"),
        ("zip", "new"),
        ("flat map", "repeat"),
        ("windows", "new"),
        ("one shard", "repeat"),
        *itertools.product(REGROUPED, ["0.4.0", "0.5.0", "0.6.0"]),
    ],
)
def test_a_run_with_groups_keeps_its_place(name, version, tmp_path):
    data = REGROUPED[name]
    repeat = version == "repeat"
    if version in ("new", "repeat"):
        run = tmp_path / "run"
        seen = read(run, data, steps=6, repeat=repeat)
    else:
        run, seen = stored_run(version, name, tmp_path)
    seen += read(run, data, steps=1, repeat=repeat)
    dj.sites.fork(run, tmp_path / "fork", continue_data=True)
    for folder in run, tmp_path / "fork":
        examples = seen + read(folder, data, repeat=repeat)
        for records in np.reshape(examples, (EPOCHS, -1)):
            assert sorted(records) == [*range(np.size(data[0]) * COUNT)]
    if name == "pairs":
        has_new_pairs = len(np.unique(examples, axis=0)) > COUNT
        assert has_new_pairs == (version in ("repeat", "0.5.0"))


@pytest.mark.slow
def test_a_fork_keeps_the_order_of_version_0_4(tmp_path):
    run, seen = stored_run("0.4.0", "shuffle", tmp_path)
    dj.sites.fork(run, tmp_path / "fork", continue_data=True)
    data = PIPELINES["shuffle"]
    assert_whole_passes(seen + read(tmp_path / "fork", data), data)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MISREAD))
def test_repeat_reads_as_version_0_5_did(name, tmp_path):
    run, seen = stored_run("0.5.0", name, tmp_path)
    data = PIPELINES[name]
    assert sorted(seen + read(run, data, repeat=True)) == sorted(data.repeat(EPOCHS))


def test_repeat_needs_grain():
    with pytest.raises(TypeError, match="pass the number of passes as epochs"):
        Examples.of(np.arange(3), repeat=True)


@pytest.mark.parametrize("regroups", [False, True])
def test_a_zip_of_own_datasets_without_parents_has_a_second_pass(regroups):
    class Column(grain.MapDataset):
        def __init__(self):  # Grain does not require that of its own class.
            self.values = range(12)

        def __len__(self):
            return len(self.values)

        def __getitem__(self, index):
            return self.values[index % len(self)]

    data = grain.experimental.ZipMapDataset([Column(), Column()])
    assert [*in_epoch(data, 1, True, regroups)] == [(k, k) for k in range(12)]
