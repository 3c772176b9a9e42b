"""Loaders: shards, order, exact resumption, several processes, Grain."""

import importlib.util
import itertools
import json
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax import launch
from decentral_jax.checkpoints import Checkpoints
from decentral_jax.data import Loader, prefetch
from tests.support import read_together

ROOT = Path(__file__).parent.parent.parent
N = 4


@pytest.fixture
def workers():
    return dj.Workers(N)


def take(loader, count):
    return np.stack([next(loader) for _ in range(count)])


def shards_in(batches):
    """Returns the sorted examples of each worker."""
    return np.sort(np.concatenate(batches, axis=1), axis=1)


# Shards


@pytest.mark.parametrize("seed", [None, 5])
def test_each_worker_reads_its_own_shard(workers, seed):
    """In two passes, all of its examples twice, and nobody else's."""
    loader = Loader(np.arange(24), workers, 3, seed=seed, epochs=2)
    assert loader.batches_per_epoch == 2
    batches = np.stack(list(loader))  # [4, N, 3]
    assert batches.shape == (4, N, 3)
    first, second = shards_in(batches[:2]), shards_in(batches[2:])
    np.testing.assert_array_equal(first, second)
    assert sorted(first.flat) == [*range(24)]
    assert (first == np.arange(24).reshape(6, N).T).all() == (seed is None)


@pytest.mark.parametrize("stored", ["in pairs", "with the workers' period", "sorted"])
def test_the_stored_order_does_not_decide_what_a_worker_sees(workers, stored):
    index = np.arange(40_000)
    labels = {"in pairs": index % 2, "sorted": index // 20_000}.get(
        stored, index % N < 2
    )
    (batch,) = Loader(labels, workers, 10_000, epochs=1)
    np.testing.assert_allclose(batch.mean(axis=1), 0.5, atol=0.025)


@pytest.mark.parametrize("shards", [None, [range(i, 26, N) for i in range(N)]])
def test_a_position_with_shards_in_turn_keeps_them(workers, shards):
    """Stored positions have `"shards": None` for these."""
    in_turn = Loader(
        np.arange(26), workers, 3, shards=[range(i, 26, N) for i in range(N)]
    )
    take(in_turn, 3)
    position = in_turn.get_state() | {"shards": None}
    for _ in range(2):
        resumed = Loader(np.arange(26), workers, 3, shards=shards)
        next(resumed)
        resumed.set_state(position)
        np.testing.assert_array_equal(take(resumed, 4), take(in_turn, 4))
        position = json.loads(json.dumps(resumed.get_state()))


@pytest.mark.parametrize("ahead", [False, True])
def test_a_loop_may_take_the_batches_in_chunks(workers, ahead):
    loader = Loader(np.arange(60), workers, 3, epochs=1)
    batches = prefetch(loader, workers) if ahead else loader
    chunks = [list(itertools.islice(batches, 2)) for _ in range(4)]
    assert list(map(len, chunks)) == [2, 2, 1, 0]


def test_masks_that_hide_nothing_are_accepted(workers):
    for plain in np.arange(24.0), np.zeros(24, "f4,i4"):
        expected = next(Loader(plain, workers, 2))
        for mask in np.ma.nomask, False:
            found = next(Loader(np.ma.array(plain, mask=mask), workers, 2))
            assert type(found) is np.ndarray
            np.testing.assert_array_equal(found, expected)
    shards = np.ma.masked_invalid(np.arange(24).reshape(N, -1))
    Loader(np.arange(24), workers, 2, shards=shards)
    dj.topology.from_matrix(np.ma.masked_invalid(np.full((2, 2), 0.5)))
    values = np.ma.masked_invalid(np.arange(N, dtype=np.float32))
    np.testing.assert_array_equal(workers.shard(values), np.arange(N))


@pytest.mark.parametrize(
    "read", [Loader, lambda x, *_: dj.data.split(x, dj.Workers(N))]
)
def test_masked_arrays_are_refused(workers, read):
    """Their hidden values would be used."""
    masked = np.ma.masked_equal(np.arange(24), 7)
    with pytest.raises(ValueError, match=r"data must not hold masked .* x\.filled"):
        read({"x": masked}, workers, 2)
    with pytest.raises(ValueError, match=r"masked arrays.* at \[1\]"):
        Loader(np.arange(24), workers, 1, shards=[[0], masked, [1], [2]])


def test_all_leaves_have_the_same_examples(workers):
    data = {"x": np.arange(48.0).reshape(24, 2), "y": jnp.arange(24)}
    batch = next(Loader(data, workers, 3))
    assert batch["x"].shape == (N, 3, 2)
    np.testing.assert_array_equal(batch["x"][..., 0], 2 * batch["y"])


def test_orders_differ_between_passes_workers_and_seeds(workers):
    def orders(seed):
        # Positions within the shard, [pass, worker, 20].
        return take(Loader(np.arange(80), workers, 20, seed=seed), 3) // N

    found = np.concatenate([orders(0).reshape(-1, 20), orders(1).reshape(-1, 20)])
    assert len(np.unique(found, axis=0)) == 2 * 3 * N
    np.testing.assert_array_equal(orders(0), orders(0))


def test_the_order_of_a_seed_never_changes():
    """Recorded: a change would break the resumption of old runs."""
    loader = Loader(np.arange(8), dj.Workers(1), 8, seed=7)
    np.testing.assert_array_equal(
        take(loader, 2)[:, 0], [[3, 1, 4, 5, 0, 2, 6, 7], [3, 2, 1, 5, 7, 4, 0, 6]]
    )


def test_remainders_are_skipped_in_one_pass_only(workers):
    """7 examples per worker: one is left over in each pass, not always the same."""
    batches = take(Loader(np.arange(28), workers, 3, seed=0), 40)  # 20 passes
    for worker in range(N):
        seen = batches[:, worker].reshape(20, 6)
        assert all(len(set(one)) == 6 for one in seen)
        assert len(set(seen.ravel())) == 7
    batches = take(Loader(np.arange(28), workers, 3, seed=None), 40)
    assert batches.max() < 24


def test_given_shards_of_different_sizes(workers):
    """Small shards begin their next pass while large ones are in their first."""
    shards = [[0, 1], range(2, 8), np.arange(8, 20), [20, 21, 22, 0]]
    loader = Loader(np.arange(23), workers, 2, shards=shards, epochs=1)
    assert loader.batches_per_epoch == 6
    batches = np.stack(list(loader))  # [6, N, 2]
    for worker, shard in enumerate(shards):
        full = len(shard) // 2
        for i in range(0, 6, full):
            passed = batches[i : i + full, worker].ravel()
            assert sorted(passed) == sorted(shard), worker


def test_nested_worker_axes():
    workers = dj.Workers({"hub": 2, "worker": 2})
    batch = next(Loader(np.arange(8.0), workers, 2, seed=None))
    np.testing.assert_array_equal(batch, [[[0, 4], [1, 5]], [[2, 6], [3, 7]]])
    workers.shard(batch, local=True)


def test_memory_mapped_arrays(workers, tmp_path):
    np.save(tmp_path / "x.npy", np.arange(24.0))
    x = np.load(tmp_path / "x.npy", mmap_mode="r")
    batch = next(Loader(x, workers, 3))
    np.testing.assert_array_equal(batch, next(Loader(np.asarray(x), workers, 3)))
    assert type(batch) is np.ndarray


# Position


@pytest.mark.parametrize("taken", [0, 3, 5, 17])
def test_exact_resumption(workers, taken):
    def new():
        return Loader(np.arange(31), workers, 2, seed=1, epochs=9)

    loader = new()
    take(loader, taken) if taken else None
    state = json.loads(json.dumps(loader.get_state()))
    rest = np.stack(list(loader))
    other = new()
    take(other, 4)
    other.set_state(state)
    np.testing.assert_array_equal(np.stack(list(other)), rest)
    assert len(rest) == 9 * loader.batches_per_epoch - taken


@pytest.mark.parametrize("size", [1, 2, 5, 100])
def test_position_counts_what_was_returned(workers, size):
    def new():
        return Loader(np.arange(32), workers, 2, seed=1, epochs=3)

    expected = list(new())
    batches = prefetch(new(), workers, size)
    assert batches.get_state() == new().get_state()
    for one in expected[:3]:
        np.testing.assert_array_equal(next(batches), one)
    state = batches.get_state()
    assert state["batches"] == 3
    # With and without prefetch, and back in the same iterator.
    for again in new(), prefetch(new(), workers, 2), batches:
        again.set_state(state)
        rest = list(again)
        assert len(rest) == len(expected) - 3
        for x, y in zip(rest, expected[3:], strict=True):
            np.testing.assert_array_equal(x, y)


def test_prefetched_batches_are_on_the_workers_devices(workers):
    loader = Loader({"x": np.ones((16, 3), np.float32)}, workers, 2)
    batches = prefetch(loader, workers, size=3)
    batch = next(batches)
    assert batch["x"].sharding.is_equivalent_to(workers.sharding, 3)
    assert loader.get_state()["batches"] == 3


class Counting:
    """An iterator that hands out, and adopts, the dictionary that it changes."""

    def __init__(self):
        self.position = {"batches": 0}

    def __iter__(self):
        return self

    def __next__(self):
        self.position["batches"] += 1
        return np.full((N, 1), self.position["batches"])

    def get_state(self):
        return self.position

    def set_state(self, position):
        self.position = position


def test_positions_do_not_move_with_the_iterator(workers):
    batches = prefetch(Counting(), workers)
    start = batches.get_state()
    next(batches)
    saved = batches.get_state()
    for _ in range(2):
        assert (start, saved) == ({"batches": 0}, {"batches": 1})
        np.testing.assert_array_equal(next(batches), 2)
        batches.set_state(saved)


def test_position_in_a_checkpoint(workers, tmp_path):
    params = workers.replicate(jnp.zeros(2))
    batches = prefetch(Loader(np.arange(32), workers, 2), workers)
    for _ in range(5):
        next(batches)
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.save(5, params, data=batches.get_state())
        expected = next(batches)
        found = checkpoints.restore(params)
    again = prefetch(Loader(np.arange(32), workers, 2), workers)
    again.set_state(found.data)
    np.testing.assert_array_equal(next(again), expected)


@pytest.mark.parametrize(
    ("changed", "match"),
    [
        ({"batch_size": 3}, "batch_size=2, this loader has 3"),
        ({"seed": 4}, "seed=0, this loader has 4"),
        ({"data": np.arange(40)}, "examples=32, this loader has 40"),
        ({"shards": np.arange(32).reshape(N, 8)}, "shards='dealt'"),
        ({"workers": 2, "seed": 4}, "seed=0, this loader has 4"),
    ],
)
def test_another_loader_refuses_the_position(workers, changed, match):
    arguments = {"data": np.arange(32), "workers": N, "batch_size": 2} | changed
    other = Loader(**arguments | {"workers": dj.Workers(arguments["workers"])})
    loader = Loader(np.arange(32), workers, 2)
    take(loader, 3)
    with pytest.raises(ValueError, match=match):
        other.set_state(loader.get_state())
    # As the message says.
    other.set_state({**other.get_state(), "batches": 3})
    assert other.get_state()["batches"] == 3


@pytest.mark.parametrize(
    ("other", "batch_size", "expected"),
    [(2, 2, 10), (8, 2, 2), (8, 1, 5), ({"hub": 2, "worker": 2}, 1, 10)],
)
def test_other_workers_continue_after_as_many_examples(
    workers, caplog, other, batch_size, expected
):
    caplog.set_level("INFO")
    loader = Loader(np.arange(64), workers, 2)
    take(loader, 5)
    again = Loader(np.arange(64), dj.Workers(other), batch_size)
    state = json.loads(json.dumps(loader.get_state()))
    prefetch(again, dj.Workers(other)).set_state(state)
    assert again.get_state()["batches"] == expected
    assert "as many examples, in a different order" in caplog.text


def test_regrouped_workers_continue_in_the_same_order(workers, caplog):
    loader = Loader(np.arange(64), workers, 2)
    take(loader, 5)
    regrouped = Loader(np.arange(64), dj.Workers({"hub": 2, "worker": 2}), 2)
    regrouped.set_state(loader.get_state())
    np.testing.assert_array_equal(np.reshape(next(regrouped), (N, 2)), next(loader))
    assert not caplog.text


def test_shards_are_read_once(workers, monkeypatch):
    """They may hold millions of examples, and `prefetch` asks for each position."""
    shards = [np.arange(8, dtype=kind) for kind in ("u8", "i8", "i4", "u1")]
    loader = Loader(np.arange(8), workers, 2, shards=shards)
    monkeypatch.setattr(dj.data._loader.zlib, "crc32", None)
    assert next(loader).shape == (N, 2)
    assert loader.get_state()["shards"]


def test_a_checkpoint_without_a_position(workers):
    with pytest.raises(ValueError, match="got None"):
        Loader(np.arange(32), workers, 2).set_state(None)


def test_other_shards_refuse_the_position(workers):
    shards = np.arange(32).reshape(N, 8)
    state = Loader(np.arange(32), workers, 2, shards=shards).get_state()
    with pytest.raises(ValueError, match="shards="):
        Loader(np.arange(32), workers, 2, shards=shards[::-1]).set_state(state)


# Bad arguments


@pytest.mark.parametrize(
    ("changed", "error", "match"),
    [
        ({"data": {}}, ValueError, r"got \[\]"),
        ({"data": (np.ones(5), np.ones(6))}, ValueError, r"got \[5, 6\]"),
        ({"data": ([1, 2], np.ones(2))}, TypeError, r"got a int at \[0\]\[0\]"),
        ({"data": np.float32(1)}, TypeError, "at the top"),
        ({"batch_size": 9}, ValueError, "more than worker 0's 8 examples"),
        ({"batch_size": 2.0}, TypeError, "batch_size must be an integer"),
        ({"seed": -1}, ValueError, "seed must be at least 0"),
        ({"epochs": 0}, ValueError, "epochs must be at least 1"),
        ({"shards": [[1], [2]]}, ValueError, "got 2 for 4 workers"),
        ({"shards": [[1.5]] * N}, TypeError, r"shards\[0\] must be a list of numbers"),
        ({"shards": [[1, 2], [1, 32]] * 2}, ValueError, r"shards\[1\].* 1 to 32"),
        ({"shards": [[1, 2], [-1, 3]] * 2}, ValueError, r"shards\[1\].* -1 to 3"),
        ({"shards": [[1, 2], []] * 2}, TypeError, r"shards\[1\]"),
        ({"workers": 8}, TypeError, r"got 8 of type int: .*dj\.Workers\(8\)"),
    ],
)
def test_bad_arguments(workers, changed, error, match):
    arguments = {"data": np.arange(32), "workers": workers, "batch_size": 2}
    with pytest.raises(error, match=match):
        Loader(**arguments | changed)


def test_bad_workers(workers):
    loader = Loader(np.arange(32), workers, 2)
    with pytest.raises(TypeError, match=r"^workers must be .*Loader"):
        prefetch(workers, loader)
    with pytest.raises(TypeError, match="got 4 of type int"):
        dj.data.split(np.arange(32), 4)


def test_iterators_without_a_position(workers):
    batches = prefetch([np.full((N, 2), i) for i in range(3)], workers)
    assert [int(batch[0, 0]) for batch in batches] == [0, 1, 2]
    for call in batches.get_state, lambda: batches.set_state({}):
        with pytest.raises(TypeError, match="list_iterator has no get_state"):
            call()
    with pytest.raises(ValueError, match="size must be at least 1"):
        prefetch([], workers, size=0)
    with pytest.raises(ValueError, match="leading axes"):
        next(prefetch([np.ones(3)], workers))


# Several processes


@pytest.mark.slow
def test_two_processes(capfd, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    program = ROOT / "tests" / "support" / "read_together.py"
    command = [sys.executable, str(program), str(tmp_path)]
    ended = launch.run(command, processes=2, devices=2)
    out, error = capfd.readouterr()
    assert ended == 0, error[-3000:]
    lines = sorted(line for line in out.splitlines() if "equal" in line)
    count = read_together.BATCHES
    assert lines == [f"[{i}] {count} batches equal on 2 processes" for i in range(2)]
    # Only one process has written.
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    assert [row["step"] for row in rows] == list(range(1, count + 1))
    assert all(row["loss/worker_3"] == pytest.approx(row["loss"]) for row in rows)
    assert len((tmp_path / "metrics.csv").read_text().splitlines()) == count + 1


# Grain


@pytest.mark.slow
def test_grain(workers):
    pytest.importorskip("grain", reason="needs Grain: pip install grain")
    path = ROOT / "docs" / "examples" / "grain_batches.py"
    spec = importlib.util.spec_from_file_location("grain_batches", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)

    class Squares:
        def __len__(self):
            return 24

        def __getitem__(self, i):
            return {"x": np.float32(i), "y": np.float32(i) ** 2}

    def new():
        return prefetch(module.read(Squares(), workers, batch_size=3), workers)

    batches = new()
    first = [next(batches) for _ in range(4)]  # two epochs
    state = json.loads(json.dumps(batches.get_state()))
    rest = [next(batches) for _ in range(3)]
    for batch in first:
        assert batch["x"].shape == (N, 3)
        np.testing.assert_array_equal(batch["x"] ** 2, batch["y"])
    x = np.stack([batch["x"] for batch in first])  # [4, N, 3]
    assert sorted(x[:2].flat) == sorted(x[2:].flat) == [*range(24)]
    assert all(len(set(shard % N)) > 1 for shard in shards_in(x[:2]))
    assert (x[:2] != x[2:]).any(axis=(0, 2)).all()
    again = new()
    again.set_state(state)
    for batch in rest:
        jax.tree.map(np.testing.assert_array_equal, next(again), batch)
