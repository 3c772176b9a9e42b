"""Training with hostile workers, on a small run."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from experiments import report
from experiments.relatives import hostile


def test_robust_gossip_protects_the_others(run):
    arguments = ["--iterations", "300", "--evaluations", "1", "--rates", "0.2"]
    arguments += ["--shuffled", "100", "--radii", "0.3", "--seeds", "1"]
    out = run("hostile", "--hostile", "2", *arguments)
    found = {
        (row["hostile"], row["algorithm"]): float(row["test_accuracy"])
        for row in report.read_csv(out / "hostile.csv")
    }
    assert len(found) == 3
    assert found["2", "D-PSGD"] < 0.2
    assert found["2", "clipped gossip, 0.3"] > 0.8
    assert found["2", "trimmed gossip"] > 0.5


def test_an_attack_flips_whole_models():
    x, updates = jnp.array([1.0, 2.0, 3.0, 4.0]), jnp.full(4, 0.5)
    attack = hostile.flip_signs([1, 3])

    def step(x, u):
        u, _ = attack.update(u, attack.init(x), x)
        return optax.apply_updates(x, u)

    found = jax.vmap(step, axis_name="workers")(x, updates)
    np.testing.assert_array_equal(found, [1.5, -2.5, 3.5, -4.5])


@pytest.mark.parametrize("count", [2, 4])
def test_hostile_workers_share_no_row_or_column(count):
    places = {divmod(worker, 4) for worker in hostile.spaced(count, 16)}
    assert [len(set(axis)) for axis in zip(*places, strict=True)] == [count] * 2


@pytest.mark.parametrize("workers", [9, 16, 36])
def test_no_hostile_worker_is_counted_twice(workers):
    for count in range(workers // 2 + 1):
        assert len(set(hostile.spaced(count, workers))) == count


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--hostile", "9"), "--hostile .* at most half of --workers 16"),
        (("--workers", "8"), "--workers 8 must be a square"),
        (("--workers", "4"), "--workers 4 must be a square of at least 9"),
    ],
)
def test_bad_options(fails, arguments, message):
    fails(message, "hostile", *arguments)
