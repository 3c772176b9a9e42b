"""`dj.data.ordered_batches` reads fixed microbatches in the optimizer's order."""

import dataclasses
import itertools

import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.checkpoints import Checkpoints
from decentral_jax.data import _ordered
from tests.reference import ordering

VECTORS = np.random.default_rng(0).standard_normal((75, 5), "float32")


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "shape", [4, pytest.param({"hub": 2, "worker": 2}, marks=pytest.mark.slow)]
)
def test_the_epochs_follow_the_reference_also_after_an_interruption(shape):
    workers = dj.Workers(shape)
    tx = dj.d_grab(6, 4, axis_name=workers.axis_name)
    state = workers.replicate(tx.init(VECTORS[0]))

    @workers.spmd
    def step(state, pair):
        return tx.update(jnp.stack([x.mean(0) for x, _ in pair]), state)[1]

    read = []
    for most in None, 1, None, None:
        batches = dj.data.ordered_batches((VECTORS, np.arange(75)), workers, 6, state)
        for pair in itertools.islice(batches, most):
            state = step(state, pair)
            read += [numbers.reshape(4, 3) for _, numbers in pair]
    epochs = np.reshape(read, (3, 6, 4, 3)).swapaxes(1, 2)
    assert len(set(epochs[0].flat)) == 72
    grads = VECTORS[epochs[0]].mean(2)
    orders = ordering.run("d_grab", lambda _, i, k: grads[i, k], 6, 4, 2)
    np.testing.assert_array_equal(epochs, epochs[0][np.arange(4)[:, None], orders])


@pytest.mark.parametrize(
    ("batch_size", "message"),
    [(5, "must be even"), (20, "worker's 18 examples"), (4, "pass num_examples=8")],
)
def test_a_batch_size_that_does_not_fit(batch_size, message):
    workers = dj.Workers(4)
    state = workers.replicate(dj.d_grab(6, 4).init(VECTORS[0]))
    with pytest.raises(ValueError, match=message):
        dj.data.ordered_batches(VECTORS, workers, batch_size, state)


class Training:
    """Three epochs of three steps, which records the examples that it reads."""

    workers = dj.Workers(4)
    tx = dj.d_grab(6, 4)

    @staticmethod
    @workers.spmd
    def step(state, pair):
        grads = jnp.asarray(VECTORS)[jnp.stack(pair)].mean(1)
        return Training.tx.update(grads, state)[1]

    def __init__(self):
        self.state = self.workers.replicate(self.tx.init(VECTORS[0]))

    def batches(self, **options):
        data = np.arange(75)
        return dj.data.ordered_batches(
            data, self.workers, 6, lambda: self.state, seed=0, **options
        )

    def rebuilt_batches(self, steps=None):
        for _ in range(3):
            for first, second in itertools.islice(self.batches(), steps):
                yield first + 0, second + 0

    def read(self, batches):
        seen = []
        for pair in batches:
            self.state = self.step(self.state, pair)
            seen.append(np.asarray(pair).tolist())
        return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "has_epochs"),
    [
        ([], True),
        ([1], False),
        ([2], True),
        ([3], False),
        ([4], True),
        ([100], False),
        ([100], True),
        ([2, 5], False),
    ],
    ids=str,
)
def test_any_depth_of_prefetching_reads_the_same_examples(sizes, has_epochs):
    plain, ahead = Training(), Training()
    batches = ahead.batches(epochs=3) if has_epochs else ahead.rebuilt_batches()
    for size in sizes:
        batches = dj.data.prefetch((pair for pair in batches), ahead.workers, size)
    assert ahead.read(batches) == plain.read(plain.rebuilt_batches())


@pytest.mark.medium
def test_a_stream_of_epochs_resumes_and_ends():
    plain, resumed = Training(), Training()
    seen = resumed.read(itertools.islice(resumed.batches(epochs=3), 4))
    seen += resumed.read(resumed.batches(epochs=3))
    assert seen == plain.read(plain.rebuilt_batches())
    assert not [*resumed.batches(epochs=3)]


@pytest.mark.each_commit
def test_reading_an_order_too_early_is_an_error():
    run = Training()
    one_ahead = (pair for pair, _ in itertools.pairwise(run.batches(epochs=3)))
    with pytest.raises(RuntimeError, match="is at step 2 of epoch 0"):
        run.read(one_ahead)


@pytest.mark.medium
def test_a_generator_may_ask_for_the_order_in_the_middle_of_an_epoch():
    plain, ahead = Training(), Training()
    batches = dj.data.prefetch(ahead.rebuilt_batches(steps=2), ahead.workers)
    assert ahead.read(batches) == plain.read(plain.rebuilt_batches(steps=2))


@pytest.mark.each_commit
def test_a_generator_may_read_a_whole_epoch_at_once():
    plain, ahead = Training(), Training()
    batches = (pair for _ in range(3) for pair in [*ahead.batches()])
    found = ahead.read(dj.data.prefetch(batches, ahead.workers))
    assert found == plain.read(plain.rebuilt_batches())


def test_the_iterator_itself_is_read_ahead_to_the_end_of_an_epoch():
    run = Training()
    batches = run.batches()
    next(dj.data.prefetch(batches, run.workers, 3))
    assert not [*batches]


def test_a_seed_deals_out_fixed_microbatches_from_all_over_the_data():
    run = Training()
    epochs = np.reshape(run.read(run.batches(epochs=2)), (2, 24, 3))
    assert len(np.unique(epochs[0])) == 72
    assert sorted(epochs[0].tolist()) == sorted(epochs[1].tolist())
    assert np.ptp(epochs[0], axis=1).mean() > 25  # 8 in the given order


@pytest.mark.parametrize(("name", "value"), [("seed", -1), ("epochs", 0)])
def test_an_invalid_option(name, value):
    run = Training()
    with pytest.raises(ValueError, match=f"{name} must be"):
        dj.data.ordered_batches(VECTORS, run.workers, 6, run.state, **{name: value})


def test_batches_that_were_made_before_a_restore_go_on_after_it():
    whole, interrupted, resumed = Training(), Training(), Training()
    expected = whole.read(whole.batches(epochs=3))
    interrupted.read(itertools.islice(interrupted.batches(epochs=3), 4))
    batches = resumed.batches(epochs=3)
    resumed.state = interrupted.state
    assert resumed.read(batches) == expected[4:]


@pytest.mark.slow
def test_other_workers_go_on_in_the_same_epoch(tmp_path):
    training = Training()
    training.read(training.batches(epochs=2))
    with Checkpoints(tmp_path, training.workers) as checkpoints:
        checkpoints.save(6, training.workers.replicate(VECTORS[0]), training.state)
    two, tx = dj.Workers(2), dj.d_grab(6, 2)
    with Checkpoints(tmp_path, two) as checkpoints:
        start = two.replicate((VECTORS[0], tx.init(VECTORS[0])))
        state = checkpoints.restore(*start, init=tx.init).opt_state
    batches = dj.data.ordered_batches(np.arange(75), two, 12, lambda: state, epochs=3)
    assert len([*batches]) == 3


def test_prefetch_passes_on_an_exception_that_cannot_be_changed():
    @dataclasses.dataclass(frozen=True)
    class Damaged(Exception):
        file: str

    def read():
        raise Damaged("b")
        yield

    with pytest.raises(Damaged):
        next(dj.data.prefetch(read(), dj.Workers(2)))


def test_sorted_data_give_mixed_microbatches():
    labels = np.repeat(np.arange(10), 115)  # The last class fills no step.
    workers = dj.Workers(8)
    state = workers.replicate(dj.d_grab(8, 8).init(VECTORS[0]))
    pairs = list(dj.data.ordered_batches(labels, workers, 32, state))
    microbatches = np.reshape(pairs, (-1, 16))
    assert min(len(set(x)) for x in microbatches) > 4
    assert set(microbatches.flat) == set(range(10))


def interrupted_run(folder, seed):
    """Saves after one step, and returns the rest of the epoch."""
    workers = dj.Workers(4)
    tx = dj.d_grab(6, 4)
    state = workers.replicate(tx.init(VECTORS[0]))
    batches = dj.data.ordered_batches(np.arange(75), workers, 6, state, seed=seed)
    next(batches)
    state = workers.spmd(lambda state: tx.update(VECTORS[:2], state)[1])(state)
    with Checkpoints(folder, workers) as checkpoints:
        checkpoints.save(1, workers.replicate(VECTORS[0]), state)
    return list(batches)


def resumed_run(folder, **options):
    workers = dj.Workers(4)
    like = workers.replicate((VECTORS[0], dj.d_grab(6, 4).init(VECTORS[0])))
    with Checkpoints(folder, workers) as checkpoints:
        _, state = checkpoints.restore(*like).state
    return list(dj.data.ordered_batches(np.arange(75), workers, 6, state, **options))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, None])
def test_a_restored_run_keeps_its_seed(seed, tmp_path):
    rest = interrupted_run(tmp_path, seed)
    np.testing.assert_array_equal(resumed_run(tmp_path), rest)
    np.testing.assert_array_equal(resumed_run(tmp_path, seed=seed), rest)
    with pytest.raises(ValueError, match=f"seed must be {seed}, .* got 4"):
        resumed_run(tmp_path, seed=4)


@pytest.mark.medium
@pytest.mark.parametrize("options", [{}, {"seed": 3}])
def test_a_checkpoint_without_the_seed_continues(options, tmp_path, monkeypatch):
    """A program that names no seed has written such a one in the given order."""
    with monkeypatch.context() as patch:
        patch.setattr(_ordered, "seed_to_read", lambda _, seed, has_begun: seed)
        rest = interrupted_run(tmp_path, options.get("seed"))
    np.testing.assert_array_equal(resumed_run(tmp_path, **options), rest)


@pytest.mark.medium
def test_batches_of_a_replaced_template_are_refused(tmp_path):
    interrupted_run(tmp_path, seed=0)
    workers = dj.Workers(4)
    like = workers.replicate((VECTORS[0], dj.d_grab(6, 4).init(VECTORS[0])))
    stale = dj.data.ordered_batches(np.arange(75), workers, 6, like[1])
    with Checkpoints(tmp_path, workers) as checkpoints:
        checkpoints.restore(*like)
    with pytest.raises(ValueError, match="call it after the restore"):
        next(stale)
    # A new run may follow.
    assert len(list(dj.data.ordered_batches(np.arange(75), workers, 6, like[1]))) == 3
