"""How simulated sites divide their data, and when their rounds pause."""

import collections
import statistics

import pytest

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol import _pace
from decentral_jax.sites._protocol._division import Passes
from decentral_jax.sites._protocol._requests import Sleep
from tests.support.sites.simulation import Faults, contributors, records
from tests.support.sites.streaming import StreamingWorld


def reads(world):
    return collections.Counter(x for own in world.read.values() for x in own)


@pytest.mark.parametrize("seed", range(3))
def test_no_batch_repeats_and_no_step_waits_although_answers_are_lost(
    seed, monkeypatch
):
    monkeypatch.setattr(_pace, "ENOUGH_EXCHANGES", 10)  # so that no site falls behind
    faults = Faults(lost_write=0.02, listing_delay=3.0)
    world = StreamingWorld(seed, 40, faults=faults, passes=Passes(300, 1, 1))
    for name, seconds, start in (
        ("a", 0.5, 0),
        ("b", 0.5, 0),
        ("s", 2.0, 0),
        ("l", 1, 20),
    ):
        world.add(name, start, step_seconds=seconds, seconds_per_byte=1 / 32)
    assert reads(world.run()) == dict.fromkeys(range(300), 1)
    assert sorted(world.batches_in_model()) == [*range(300)]
    # Together, they need 60 seconds. Only the end waits for the store.
    assert min(world.without_batch) > 55
    # The slow site hands in within four periods, of 14 seconds each.
    assert max(world.without_batch) < 60 + 4 * 14


def test_a_crash_repeats_only_what_the_model_lacks():
    world = StreamingWorld(steps=40, passes=Passes(200, 1, 1))
    world.add("a")
    world.add("c", dies_at=30)
    repeated = {x for x, count in reads(world.run()).items() if count > 1}
    [crashed] = [own for site, own in world.read.items() if site[0] == "c"]
    assert sorted(world.batches_in_model()) == [*range(200)]
    assert repeated == set(crashed[-len(repeated) :])
    assert len(crashed) > 5 * len(repeated)


@pytest.mark.parametrize("seed", range(4))
def test_an_outage_of_the_store_takes_no_share_away(seed, caplog):
    world = StreamingWorld(seed, 40, passes=Passes(100, 1, 1))

    def fail_for_all():
        yield Sleep(20.0)
        # The sites get through again in any order.
        world._queue[:] = sorted(
            (at + world.random.uniform(500, 515), *rest) for at, *rest in world._queue
        )

    world.add("a")
    world.add("b")
    world.add_program(fail_for_all())
    assert reads(world.run()) == dict.fromkeys(range(100), 1)
    assert "taken its batches" not in caplog.text


@pytest.mark.slow
def test_a_site_whose_changes_never_count_swallows_no_data():
    world = StreamingWorld(steps=40, passes=Passes(180, 1, 1))
    world.add("a")
    world.add("b")
    world.add("s", seconds_per_byte=0.4)
    assert set(world.run().batches_in_model()) == set(range(180))
    [slow] = [own for site, own in world.read.items() if site[0] == "s"]
    others = {x for site, own in world.read.items() if site[0] != "s" for x in own}
    assert len(set(slow) - others) < len(slow) / 2


def test_a_site_says_who_holds_the_last_batches(caplog):
    world = StreamingWorld(steps=5, passes=Passes(20, 1, 1))
    world.add("a")
    world.add("hangs", step_seconds=100.0)
    world.run()
    assert "to get the last batches, from hangs-" in caplog.text


def periods(world):
    log = records(world.run())[12:-6]
    return statistics.median(max(x.steps for x in y.changes.values()) for y in log)


@pytest.mark.parametrize(("passes", "longest"), [(None, 240), (None, 15), (900, 240)])
def test_rounds_pause_by_the_steps_of_the_fastest_site(passes, longest, monkeypatch):
    """With data, the run's length follows from that, and not from its `num_steps`."""
    monkeypatch.setattr(_pace, "ENOUGH_EXCHANGES", 20)
    monkeypatch.setattr(_pace, "LONGEST_PERIOD", longest)
    steps, passes = (6000, Passes(passes, 1, 1)) if passes else (600, None)
    world = StreamingWorld(steps=steps, passes=passes)
    world.add("a", step_seconds=0.25)
    world.add("s", step_seconds=0.5)
    assert periods(world) == pytest.approx(min(30, longest), abs=5)
    assert set(contributors(world)[12:-6]) == {"as"}


def test_rounds_pause_for_a_stall_only_if_all_sites_do(monkeypatch):
    def period(overlap=True):
        world = StreamingWorld(steps=200 if overlap else 30, overlap=overlap)
        world.on_step = lambda site: site.background.pace.stalls.append(0.6)
        world.add("a", step_seconds=0.5)
        world.add("b", step_seconds=0.5)
        return periods(world)

    assert period() == pytest.approx(3 * 0.6 / _pace.MOST_STALL / 0.5, rel=0.25)
    assert period(overlap=False) == 3
    fields_of = files.fields_of

    def as_earlier_version(value):
        if getattr(value, "site", "").startswith("b"):
            value = value._replace(pace=value.pace | {"paying": 0.0})
        return fields_of(value)

    monkeypatch.setattr(files, "fields_of", as_earlier_version)
    assert period() < 10
