"""The worth of a run: its scale, the simulated link, and the command."""

import gzip
import math
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from benchmarks.support.real_size import SHAPES
from experiments import commands
from experiments.errors import UsageError
from experiments.quality import slow_links, worth
from experiments.quality.data import Data, pooled
from experiments.quality.links import FRAGMENTS, exchange_of_sites, streaming_steps
from experiments.quality.tasks import ALL_REDUCE, ALONE, LANGUAGE
from experiments.quality.training import Outcome, trainer
from experiments.training.models import WindowMLP
from experiments.training.resuming import Memory
from tests.support.compressors import normal

SCALE = np.array([2.0, 1.9, 1.82, 1.78])
TINY = WindowMLP(96, window=2, width=8, hidden=16)


@pytest.mark.parametrize(
    ("loss", "expected"),
    [(2.0, 1), (1.9, 2), (1.8, 32**0.5), (2.01, 0), (math.nan, 0), (1.7, math.inf)],
)
def test_worth_is_interpolated_in_the_logarithm_and_not_beyond(loss, expected):
    assert worth.worth(loss, SCALE) == pytest.approx(expected)


def test_each_seed_has_its_own_scale_and_a_flat_one_gives_no_worth():
    def shown(scale, *losses):
        found = worth.Worths([0.1] * 4, np.array(scale), {"ours": np.array(losses)})
        return worth.worths({"task": found}, "").rows[0][-1]

    assert shown([SCALE, SCALE + 1], 1.9, 2.82) == "3.0 ± 1.4"
    assert shown([SCALE, SCALE], 1.9, 3.0) == "2.0, below 1"
    assert shown([SCALE, [2.0, 1.9, 1.82, 1.81]], 1.9) == "no clear scale"


def random_text():
    def batches(seed, steps):
        rows = np.random.default_rng(seed).integers(96, size=(8, steps, 4, 33))
        return rows[..., :-1].astype("int32"), rows[..., 1:].astype("int32")

    return Data(batches, tuple(x[0, 0] for x in batches(99, 1)))


def test_one_worker_with_all_batches_is_the_all_reduce(standard_promotion):
    task = LANGUAGE._replace(model=TINY, steps=20)
    data = random_text()
    of_four, _ = trainer(task._replace(workers=4), ALL_REDUCE, data)(0.05, 0)
    of_one, _ = trainer(task, ALONE, pooled(data, 4))(0.05, 0)
    assert of_one.loss == pytest.approx(of_four.loss, rel=1e-5)


def test_given_rates_are_scaled_by_the_best_one_of_one_worker(tmp_path, monkeypatch):
    def train(rate, seed):
        return Outcome(abs(np.log(rate / 0.04)), 0), None

    monkeypatch.setattr(worth, "trainer", lambda *_: train)
    task = SimpleNamespace(data=lambda *_: random_text(), workers=8, rate=0.01)
    task.brief = True
    memory = Memory(tmp_path, resume=False)

    def measure(rates_like=None):
        comparison = worth.Comparison(task, {}, rates_like)
        return worth.measure("x", comparison, None, 1, memory, print)

    assert measure().rates == [0.04] * 4
    assert measure(rates_like=[1, 1, 2, 4]).rates == [0.04, 0.04, 0.08, 0.16]


def simulated(start, moves, period, delay):
    """Returns the parameters after each step, for moves `[workers, steps, size]`."""
    tx = exchange_of_sites(period, delay, moves.shape[1])

    def step(carry, move):
        params, state = carry
        updates, state = tx.update(move, state, params)
        return (params + updates, state), params + updates

    def worker(moves):
        return jax.lax.scan(step, (start, tx.init(start)), moves)[1]

    return jax.jit(jax.vmap(worker, axis_name="workers"))(moves)


@pytest.mark.parametrize("steps", [12, 13])
def test_the_simulation_ends_with_the_model_of_real_sites(steps, tmp_path):
    """Reading `site.params` waits for the exchange, so that it arrives in one step."""
    start, moves = normal((40,)), 0.1 * (1 + normal((2, steps, 40), seed=1))

    def train(i):
        options = {"period": 3, "num_steps": steps, "quorum": 2, "poll": 0.02}
        with dj.sites.Site(start, tmp_path, **options) as site:
            params = site.params
            while site.step < steps:
                params = site.sync(params + moves[i, site.step])
                _ = site.params
            return site.finish(params)

    with ThreadPoolExecutor(2) as pool:
        expected = list(pool.map(train, range(2)))
    np.testing.assert_allclose(
        simulated(start, moves, 3, 1)[:, -1], expected, atol=1e-5
    )


def test_half_of_the_steps_during_the_delay_is_kept():
    path = simulated(jnp.zeros(1), np.ones((1, 10, 1), "float32"), period=4, delay=3)
    # The last step finishes while the second exchange is under way.
    expected = [1, 2, 3, 4, 5, 6, 4 + 3 / 2, 6.5, 7.5, 6.5 + 2 / 2]
    np.testing.assert_allclose(path.ravel(), expected)


@pytest.mark.parametrize("sites", [4, 8, 16])
def test_the_simulated_link_carries_the_bytes_of_real_streaming_sites(sites):
    params = [jax.ShapeDtypeStruct(shape, "float32") for shape in SHAPES]
    link = {"bandwidth": 1e6, "compute": 1.0}
    old = dj.sites.plan(params, sites=8, period=100, **link)
    new = dj.sites.plan(params, sites=sites, outer="adaptive", **link)
    steps = 50 * (new.upload + new.download) / (old.upload + old.download)
    assert streaming_steps(50, sites) == pytest.approx(steps, rel=0.02)
    # The simulation has whole steps per round, and the plan their mean.
    assert new.period // FRAGMENTS == new.delay


def test_the_command_writes_both_tables(tmp_path, monkeypatch, standard_promotion):
    words = np.random.default_rng(0).choice(["one ", "two ", "three "], 100_000)
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress("".join(words).encode()))
    tiny = worth.LONG_TASKS["language"]._replace(model=TINY)
    monkeypatch.setitem(worth.LONG_TASKS, "language", tiny)
    contenders = slow_links.Worth(links=(2,), workers=(2,), steps=40).contenders()
    methods = ["sites, link 2", "sites with a period, link 2"]
    assert [*contenders] == [*methods, "sites, link 2, less decay", "2 sites, link 2"]
    # One contender with several seeds, and one with a single seed.
    methods = ["sites with a period, link 2", "2 sites, link 2"]
    chosen = {name: contenders[name] for name in methods}
    monkeypatch.setattr(slow_links.Worth, "contenders", lambda _: chosen)
    arguments = "worth --tasks language --links 2 --steps 40 --seeds 2 --workers 2"
    folders = "--dictionary-dir", str(tmp_path), "--out", str(tmp_path / "out")
    commands.run(commands.parse([*arguments.split(), *folders]))
    assert "8 workers" in (tmp_path / "out/all_reduces.md").read_text("utf-8")
    lines = (tmp_path / "out/worth.md").read_text("utf-8").splitlines()
    rows = [line.split(" | ") for line in lines if line.startswith("| language")]
    assert [row[1] for row in rows] == methods
    assert ["±" in row[2] for row in rows] == [True, False]


def test_a_run_without_an_exchange_is_refused():
    with pytest.raises(UsageError, match="pass at least 1800"):
        commands.run(commands.parse(["worth", "--steps", "1799"]))
