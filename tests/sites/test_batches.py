"""`Site.batches`: every example once, and a run that ends with its data."""

import collections
import functools
import itertools
import json
import subprocess
import sys
import threading
import time

import numpy as np
import optax
import pytest

import decentral_jax as dj
from decentral_jax.sites import _examples
from decentral_jax.sites.__main__ import main
from decentral_jax.sites._protocol import _claims
from tests.support.sites.counting import ZEROS
from tests.support.sites.threads import in_threads, wait_for
from tests.support.waiting import LONGEST_WAIT

Site = functools.partial(dj.sites.Site, poll=0.01)
# Each step adds 1, and the flat rule rounds the growth of a row to bfloat16.
rounded = functools.partial(pytest.approx, rel=2**-8)


def indices(batch, batch_size, examples):
    places = range(batch * batch_size, (batch + 1) * batch_size)
    return _examples.numbers_at([places], examples, "a") % examples


def read_some(site, data, batch_size, steps, **options):
    """Returns the examples of so many steps, which the site then hands in."""
    params, seen = site.params, []
    for batch in itertools.islice(site.batches(data, batch_size, **options), steps):
        params = site.sync(params + 1)
        seen += batch.tolist()
    site.finish(params)
    return seen


def read_all(site, data, batch_size, seconds=0.0, **options):
    """Returns the batches, the steps after them, and the last model's top entry."""
    params, batches, steps = site.params, [], []
    for batch in site.batches(data, batch_size, **options):
        time.sleep(seconds)
        params = site.sync(params + 1)
        batches.append(batch)
        steps.append(site.step)
    return batches, steps, float(site.finish(params).max())


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 5, 64, 65, 1000])
def test_each_pass_is_a_permutation_whatever_the_batches(size):
    def sequence(batch_size):
        count = -(-3 * size // batch_size)
        batches = [indices(k, batch_size, size) for k in range(count)]
        return np.concatenate(batches)[: 3 * size].reshape(3, size)

    passes = sequence(7)
    np.testing.assert_array_equal(passes, sequence(50))
    np.testing.assert_array_equal(np.sort(passes), [np.arange(size)] * 3)
    assert size < 64 or (passes[0] != passes[1]).mean() > 0.9


def test_the_order_is_random_and_part_of_the_format():
    numbers = indices(0, 20_000, 10**12)
    assert len(set(numbers)) == 20_000
    pairs = np.histogram2d(numbers[::2], numbers[1::2], 5, [[0, 10**12]] * 2)[0]
    assert np.abs(pairs - 400).max() < 80
    assert indices(1, 5, 100).tolist() == [91, 89, 55, 44, 48]


@pytest.mark.slow
def test_unequal_sites_read_every_example_once_and_end_together(tmp_path, capsys):
    def train(i):
        with Site(ZEROS, tmp_path, num_steps=50, quorum=1 + (i == 0)) as site:
            found = read_all(site, np.arange(300), 4, 0.05 * (1 + i), epochs=2)
            return *found, site.status["examples"]

    batches, steps, models, examples = zip(*in_threads(train, 3), strict=True)
    counts = collections.Counter(int(x) for own in batches for y in own for x in y)
    assert counts.keys() == set(range(300))
    # On busy cores, a site may come too late so often that it gives up some batches.
    assert min(counts.values()) == 2 <= counts.total() / 300 < 2.2
    assert [own[-1] for own in steps] == [50] * 3
    assert all(own[-2] < 50 and own == sorted(own) for own in steps)
    assert len(set(models)) == 1
    assert max(examples) == 600
    assert main([str(tmp_path)]) == 0
    assert "holds 600 examples, 2 of 2 passes" in capsys.readouterr().out


@pytest.mark.medium
@pytest.mark.parametrize("takes_new_model", [False, True])
def test_a_step_that_has_missed_rounds_goes_on_top_of_them(takes_new_model, tmp_path):
    with Site(ZEROS, tmp_path) as late, Site(ZEROS, tmp_path) as other:
        params = late.params
        next(late.batches(np.arange(100), 1))
        common = other.finish(other.sync(other.params + 8))
        background = late._background
        wait_for(lambda: any(x.round == other.round for x in [*background._results]))
        if takes_new_model:  # which has the rounds already, and must not get them twice
            params = late.params
        kept = 0 if takes_new_model else 1
        np.testing.assert_allclose(late.sync(params + 1), common + kept, rtol=1e-6)


@pytest.mark.medium
def test_a_round_that_ends_during_a_sync_counts_once(tmp_path, monkeypatch):
    with Site(ZEROS, tmp_path) as late, Site(ZEROS, tmp_path) as other:
        params, batches = late.params, late.batches(np.arange(1000), 1)
        next(batches)
        for _ in range(2):
            common = other.finish(other.sync(other.params + 8))
        background = late._background
        monkeypatch.setattr(background.pace, "rounds_to_offer", lambda *_: [])
        wait_for(lambda: any(x.round == other.round for x in [*background._results]))
        last = background._results.pop()  # as if it had ended just after the news
        params = late.sync(params + 1)
        background._results.append(last)
        next(batches)
        np.testing.assert_allclose(late.sync(params + 1), common + 2, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("num_steps", "last"), [(None, 21), (4, 4), (210, 210)])
def test_the_schedule_is_spread_over_the_data(num_steps, last, tmp_path):
    """The last batch is filled up from a further pass."""
    with Site(ZEROS, tmp_path, num_steps=num_steps) as site:
        batches, steps, model = read_all(site, np.arange(41), 2, epochs=1)
        state = site.align(optax.scale_by_schedule(float).init(ZEROS))
        assert (state.count, site.status["examples"]) == (last, 41)
        with pytest.raises(RuntimeError, match="number of all passes as epochs"):
            site.batches(np.arange(41), 2, epochs=1)
    assert steps == [last * k // 21 for k in range(1, 22)]
    assert model == rounded(21)
    assert set(np.ravel(batches)[:41]) == set(range(41))
    with Site(ZEROS, tmp_path, num_steps=num_steps) as late:
        assert read_all(late, np.arange(41), 2, epochs=1) == ([], [], model)


@pytest.mark.slow
def test_without_epochs_the_passes_go_on_until_num_steps(tmp_path):
    with Site(ZEROS, tmp_path, num_steps=9) as site:
        batches, steps, model = read_all(site, np.arange(6), 2)
    assert (steps, model) == ([*range(1, 10)], rounded(9))
    np.testing.assert_array_equal(np.sort(np.reshape(batches, (3, 6))), [range(6)] * 3)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["leave", "finish", "close"])
def test_the_next_site_reads_just_what_the_model_lacks(end, tmp_path):
    """The first one takes a batch that it does not use. Closing loses unsent steps."""
    with Site(ZEROS, tmp_path, num_steps=5) as site:
        params, first = site.params, []
        for batch in site.batches(np.arange(30), 1, epochs=1):
            if len(first) == 8:
                break
            params = site.sync(params + 1)
            first.append(int(batch[0]))
        site.close() if end == "close" else getattr(site, end)(params)
    with Site(ZEROS, tmp_path, num_steps=5) as site:
        second = np.ravel(read_all(site, np.arange(30), 1, epochs=1)[0]).tolist()
    assert set(first + second) == set(range(30))
    assert end == "close" or len(second) == 22


@pytest.mark.slow
def test_a_newcomer_takes_the_batches_of_a_site_that_has_crashed(tmp_path, monkeypatch):
    monkeypatch.setattr(_claims, "RENEWAL_SECONDS", 0.2)
    monkeypatch.setattr(_claims, "FIRST_SHARE", 1)
    crashing = Site(ZEROS, tmp_path)
    next(crashing.batches(np.arange(10), 1, epochs=1))
    crashing._background._driver.close()
    crashing._preemption.close()
    with Site(ZEROS, tmp_path) as site:
        batches, _, model = read_all(site, np.arange(10), 1, epochs=1)
    # The step after the wait has begun from an earlier model, and is taken again.
    assert sorted(np.ravel(batches)[1:]) == [*range(10)]
    assert model == rounded(10)


@pytest.mark.slow
def test_a_damaged_claim_loses_no_example(tmp_path, caplog, monkeypatch):
    # The second site waits until the lease in the first one's claim has run out.
    monkeypatch.setattr(_claims, "RENEWAL_SECONDS", 0.2)
    with Site(ZEROS, tmp_path) as site:
        first = next(site.batches(np.arange(6), 1, epochs=1))
        site.leave(site.sync(site.params + 1))
    claims = sorted(tmp_path.glob("claims/*"))
    claims[-1].write_bytes(b"damaged")
    with Site(ZEROS, tmp_path) as site:
        batches, _, _ = read_all(site, np.arange(6), 1, epochs=1)
    assert {*first, *np.ravel(batches)} == set(range(6))
    assert f"claims/{claims[-1].name} of the run is damaged" in caplog.text


@pytest.mark.slow
def test_sources_and_trees_give_the_same_batches(tmp_path):
    grain = pytest.importorskip("grain")
    tokens, labels = np.arange(24).reshape(8, 3), np.arange(8.0)
    np.save(tmp_path / "tokens.npy", tokens)
    examples = [
        {"tokens": x, "label": y} for x, y in zip(tokens.tolist(), labels, strict=True)
    ]
    arrays = {"tokens": np.load(tmp_path / "tokens.npy", "r"), "label": labels}
    for data in arrays, grain.MapDataset.source(examples):
        source = _examples.Examples.of(data)
        batch = source.batch(np.array([5, 2]), _examples.Order("", True, True))
        assert (source.count, batch["label"].tolist()) == (8, [5, 2])
        np.testing.assert_array_equal(batch["tokens"], tokens[[5, 2]])


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ([np.zeros(3), np.zeros(3)], "pass a tuple of arrays"),
        (iter([1, 2]), "a length and an index"),
        ("text", "a length and an index"),
        ((np.zeros(3), np.zeros(4)), "the same number of examples"),
        (collections.UserList([[1], [1, 2]]), "pad or cut them"),
        (collections.UserList([None, 1]), "filter them beforehand"),
    ],
)
def test_bad_data(data, message):
    with pytest.raises((TypeError, ValueError), match=message):
        _examples.Examples.of(data).batch(np.arange(2), _examples.Order("", True, True))


@pytest.mark.each_commit
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((np.arange(9), 2, 1), "examples = 8, and this site with 9"),
        ((np.arange(8), 2, None), "epochs = 1, and this site with None"),
        ((np.arange(0), 2, 1), "the length of data"),
    ],
)
def test_all_sites_must_read_the_same(arguments, message, tmp_path):
    data, batch_size, epochs = arguments
    with Site(ZEROS, tmp_path) as first, Site(ZEROS, tmp_path) as second:
        next(first.batches(np.arange(8), 2, epochs=1))
        for site in first, second:
            with pytest.raises(ValueError, match=message):
                next(site.batches(data, batch_size, epochs=epochs))


@pytest.mark.medium
def test_batches_and_steps_must_alternate(tmp_path):
    with Site(ZEROS, tmp_path) as site:
        with pytest.raises(RuntimeError, match="Do not read ahead"):
            list(site.batches(np.arange(8), 2, epochs=1))
        params = site.sync(site.params)
        with pytest.raises(RuntimeError, match="once for each batch"):
            site.sync(params)
    with (
        Site(ZEROS, tmp_path / "periodic", period=2) as site,
        pytest.raises(ValueError, match="leave out the period"),
    ):
        site.batches(np.arange(8), 2)


JOB = """
import json, sys
import decentral_jax as dj, jax, numpy as np
from jax.experimental.multihost_utils import process_allgather
from jax.sharding import NamedSharding, PartitionSpec as P

dj.initialize()
split = NamedSharding(jax.sharding.Mesh(np.array(jax.devices()), ("x",)), P("x"))
step, read = jax.jit(lambda params, batch: params + batch.sum()), []
first = jax.device_put(np.zeros((8, 32), "f"), split)
options = {"num_steps": 5, "poll": 0.05}
with dj.sites.Site(first, sys.argv[1], **options) as site:
    params = site.params
    for batch in site.batches(np.arange(32, dtype="f"), 4, epochs=1):
        params = site.sync(step(params, jax.device_put(batch, split)))
        read += batch.tolist()
    params = site.finish(params)
model = process_allgather(params, tiled=True)
print("result", json.dumps([read, site.step, model.tolist()]))
"""


@pytest.mark.slow
def test_the_processes_of_a_site_get_the_same_batches(tmp_path):
    (tmp_path / "job.py").write_text(JOB)
    words = [sys.executable, "-m", "decentral_jax.launch", "--processes", "2"]
    words += ["--devices", "2", tmp_path / "job.py", tmp_path / "run"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=LONGEST_WAIT)
    assert done.returncode == 0, done.stderr
    lines = [x.partition("result")[2] for x in done.stdout.splitlines()]
    first, second = map(json.loads, filter(None, lines))
    assert first == second
    assert (sorted(first[0]), first[1]) == ([*range(32)], 5)
    # Entries may differ, because each fragment has rounds and rounding of its own.
    np.testing.assert_allclose(first[2], sum(range(32)), rtol=0.02)
    stored = dj.sites.load(tmp_path / "run", like=np.zeros((8, 32), "f"))
    np.testing.assert_array_equal(first[2], stored)


@pytest.mark.slow
def test_the_batches_go_on_after_an_error_that_names_its_example(tmp_path):
    errors = {7: OSError("the disk did not answer")}

    class Source:
        def __len__(self):
            return 12

        def __getitem__(self, index):
            assert threading.current_thread() is loop
            if index in errors:
                raise errors.pop(index)
            return index

    def train():
        for batch in batches:
            seen.extend(batch)
            site.sync(site.params)

    seen, loop = [], threading.current_thread()
    with Site(ZEROS, tmp_path) as site:
        batches = site.batches(Source(), 2, epochs=1)
        with pytest.raises(OSError, match=r"reading data\[7\]"):
            train()
        train()
    assert sorted(seen) == [*range(12)]


@pytest.mark.slow
def test_a_dataset_of_grain_is_read_in_threads_during_the_step(tmp_path):
    grain = pytest.importorskip("grain")
    together, read = threading.Barrier(2, timeout=30), []

    def slowly(example):
        together.wait()
        read.append(example)
        return example

    with Site(ZEROS, tmp_path) as site:
        batches = site.batches(grain.MapDataset.range(20).map(slowly), 2, threads=2)
        next(batches)
        wait_for(lambda: len(read) == 4)
        site.sync(site.params)
        assert {*next(batches)} == {*read[2:4]}
        assert len({*read}) == len(read)


@pytest.mark.slow
def test_by_default_only_the_loop_reads_and_only_what_is_due(tmp_path):
    grain = pytest.importorskip("grain")
    readers = []
    data = grain.MapDataset.range(8).map(
        lambda x: readers.append(threading.current_thread()) or x
    )
    with Site(ZEROS, tmp_path) as site:
        assert sorted(read_some(site, data, 2, None, epochs=1)) == [*range(8)]
    assert readers == [threading.current_thread()] * 8


@pytest.mark.slow
def test_each_pass_has_the_augmentations_of_grains_repeat(tmp_path):
    grain = pytest.importorskip("grain")
    data = grain.MapDataset.range(6).random_map(lambda x, rng: x + rng.random(), seed=1)
    with Site(ZEROS, tmp_path) as site:
        assert {*read_some(site, data, 2, None, epochs=3)} == {*data.repeat(3)}


@pytest.mark.slow
def test_sites_may_have_other_batch_sizes(tmp_path):
    seen = []
    for batch_size, steps in (10, 2), (3, 3), (7, None):
        with Site(ZEROS, tmp_path) as site:
            seen += read_some(site, np.arange(50), batch_size, steps, epochs=1)
            assert site.status["examples"] == len(seen)
            if steps:
                with pytest.raises(ValueError, match="create a new Site"):
                    next(site.batches(np.arange(50), 1, epochs=1))
    assert sorted(seen) == [*range(50)]


@pytest.mark.slow
@pytest.mark.parametrize("at", ["present", "round", "name"])
def test_a_fork_reads_what_its_model_lacks(at, tmp_path):
    old, new, newer = (tmp_path / x for x in "abc")
    data = np.arange(60)
    with Site(ZEROS, old, num_steps=30, overlap=False) as site:
        first = read_some(site, data, 2, 20, epochs=1)
        site.keep("good", site.params)
        model = {"present": None, "round": site.round, "name": "good"}[at]
        if model:
            read_some(site, data, 2, None, epochs=1)
    dj.sites.fork(old, new, at=model, continue_data=True)
    with pytest.raises(ValueError, match="holds another run"):
        dj.sites.fork(old, new, at=model)
    assert main([str(new), "--fork", str(newer), "--continue-data"]) == 0
    for run, epochs in (new, 1), (newer, 2):
        with Site(ZEROS, run, num_steps=30) as site:
            batches, steps, _ = read_all(site, data, 1, epochs=epochs)
            assert site.status["examples"] == 60 * epochs
        counts = np.bincount([*first, *np.ravel(batches)], minlength=60)
        assert counts.min() == epochs
        assert counts.sum() <= 60 * epochs + 4 * (at == "name")
        assert steps[0] <= 22 < steps[len(steps) // 2] <= 26


@pytest.mark.each_commit
def test_a_fork_cannot_continue_data_that_was_never_divided(tmp_path):
    Site(ZEROS, tmp_path / "old").close()
    with pytest.raises(ValueError, match="leave out continue_data"):
        dj.sites.fork(tmp_path / "old", tmp_path / "new", continue_data=True)
    assert dj.sites.fork(tmp_path / "old", tmp_path / "new") == 0


@pytest.mark.slow
@pytest.mark.parametrize("end", ["leave", "finish"])
def test_a_manifest_that_an_editor_has_saved_keeps_the_order(end, tmp_path):
    with Site(ZEROS, tmp_path) as site:
        first = next(site.batches(np.arange(40), 20, epochs=1))
        getattr(site, end)(site.sync(site.params + 1))
    file = tmp_path / "manifest.json"
    file.write_text(json.dumps(json.loads(file.read_text()), indent=2) + "\r\n")
    assert dj.sites.load(tmp_path, like=ZEROS).max() == rounded(1)
    with Site(ZEROS, tmp_path) as site:
        rest, *_ = read_all(site, np.arange(40), 20, epochs=1)
    assert {*first, *np.ravel(rest)} == {*range(40)}
