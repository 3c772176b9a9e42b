"""Seeded runs of sites without a period, in which anything may fail."""

import math
import random

import pytest

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol import _pace
from decentral_jax.sites._protocol._division import Passes
from tests.support.sites.simulation import FAULTS_END, Faults, records
from tests.support.sites.steering import SteeredStreamingWorld
from tests.support.sites.streaming import StreamingWorld

LINK = 1 / 16  # seconds per byte, with which a part takes half a second
STEPS = 12
KINDS = "hung", "distant", "slow step", "diverging"


@pytest.fixture(autouse=True)
def _merge_as_in_format_2(monkeypatch):
    monkeypatch.setattr(files, "MOST_UNMERGED", 2)


def trouble(kind, rng):
    """Returns the behavior of a site that is not sound."""
    before = rng.randrange(4)  # steps
    return {
        "hung": {"pauses": [0.0] * before + [math.inf]},
        "distant": {"round_trip": rng.uniform(0.05, 0.3)},
        "slow step": {"pauses": [0.0] * before + [rng.uniform(5, 30)]},
        "diverging": {"sound_steps": before},
    }[kind]


def check_schedule(seed):
    rng = random.Random(seed)
    faults = Faults(*(x * rng.random() for x in (2e-3, 2e-4, 2e-3, 0.3, 5.0, 0.04)))
    num_sites, fragments = rng.randint(1, 4), rng.randint(1, 4)
    # Every fifth run has a site with a trouble. Two in fifteen end with their data,
    # which has more or fewer batches than steps.
    kind = rng.choice(KINDS) if seed % 5 == 1 and num_sites > 1 else None
    passes = Passes(1 + seed % 17, 2, rng.randint(1, 3)) if seed % 15 < 2 else None
    if kind == "hung":  # which a crash or a stall would cure
        faults = faults._replace(crash=0, crash_of_all=0, stall=0)
    quorum = rng.randint(1, min(2, num_sites - bool(kind)))
    world = SteeredStreamingWorld(
        seed, STEPS, quorum, faults, parts=1, fragments=fragments, passes=passes
    )
    # After the faults, a last stall ends, and the slowest site reads all batches.
    world.deadline = FAULTS_END + 600
    for name in "abcd"[:num_sites]:
        world.add(
            name,
            at=rng.choice([0.0, 0.0, rng.uniform(0, 15)]),
            step_seconds=rng.choice([0.1, 0.5, 0.5, 3.0]),
            seconds_per_byte=rng.choice([0.0, 0.0, LINK]),
            overlap=rng.random() < 0.85,
            batch_size=rng.choice([2, 2, 3]),
            **(trouble(kind, rng) if kind and name == "b" else {}),
        )
    world.run()
    assert all(len(beliefs) == 1 for beliefs in world.beliefs.values())
    assert len(world.finals) >= num_sites - (kind == "hung")
    assert len(set(world.finals)) == 1
    # Each fragment has one round at the last step, and no further round begins.
    log = records(world)
    assert [x.step for x in log].index(world.steps) == len(log) - fragments
    for offer in world.offers:
        if offer.is_accepted:
            assert offer.site in [x.site for x in log[offer.round].changes.values()]
    for key, contents in world.ever_created.items():
        if key.startswith("rounds/"):
            assert contents == {world.files.get(key)}
    if passes:
        world.check_data()
    world.check_kept_models_and_a_fork()


@pytest.mark.each_commit
@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 50), marks=pytest.mark.slow)], ids=str
)
def test_one_history_in_fifty_schedules(seeds):
    for seed in seeds:
        print(seed)  # for the report of a failure
        check_schedule(seed)


@pytest.mark.medium
def test_a_stall_in_the_first_round_does_not_become_the_pace():
    check_schedule(3497)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_one_slow_step_does_not_stop_the_exchanges(seed, monkeypatch):
    """The schedules above are too short for rounds to pause."""
    monkeypatch.setattr(_pace, "ENOUGH_EXCHANGES", 10)
    world = StreamingWorld(seed, steps=100, fragments=2)
    world.add("a", step_seconds=0.5, pauses=[0.0] * seed + [60.0])
    assert max(x.steps for y in records(world.run()) for x in y.changes.values()) < 20
