"""Sites without a period, on a store in memory: one history, and their pace."""

import itertools
import statistics

import pytest

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol._division import Passes
from decentral_jax.sites._protocol._pace import OVERDUE_STEPS, Report
from decentral_jax.sites._protocol._pace_notices import NOTICE_SECONDS
from decentral_jax.sites._protocol._requests import Create, Sleep
from tests.support.sites.simulation import GRACE, contributors, records
from tests.support.sites.streaming import StreamingWorld

# Seconds per byte, with which a part takes half a second.
LINK = 1 / 16


@pytest.fixture(autouse=True)
def _merge_as_in_format_2(monkeypatch):
    monkeypatch.setattr(files, "MOST_UNMERGED", 2)


@pytest.mark.slow
def test_a_mean_that_is_merged_again_after_the_clean_up_is_not_applied():
    world = started(steps=30, link=0.0).run()
    number = max(k for k, x in enumerate(records(world)) if len(x.changes) > 2)
    last = max(key for key in world.files if key.startswith("snapshots/"))
    hidden, answer = world.files.pop(last), world._answer

    def clean_up_and_merge_again(request, site):
        if request and request[0] == files.merged_key(number, 0):
            world.files[request[0]] = files.seal({"without": []}, bytes(32))
            world.files[last] = hidden
            for key in [x for x in world.files if x.startswith("changes/")]:
                del world.files[key]
        return answer(request, site)

    world._answer = clean_up_and_merge_again
    world.add("z", world.now)
    assert len(world.run().beliefs[len(records(world))]) == 1


def started(names="abc", steps=150, *, step_seconds=1.0, link=LINK, **options):
    world = StreamingWorld(steps=steps, **options)
    for name in names:
        world.add(name, step_seconds=step_seconds, seconds_per_byte=link)
    return world


def changes_of(world, letter):
    """Returns a site's changes, without those of the first and the last rounds."""
    changes = (x for record in records(world)[6:-3] for x in record.changes.values())
    return [x for x in changes if x.site[0] == letter]


def period(world, letter="a"):
    return statistics.median(x.steps for x in changes_of(world, letter))


@pytest.mark.slow
def test_no_step_waits_and_all_sites_are_in_all_rounds():
    world = started().run()
    # In the first rounds, the sites get to know each other.
    assert set(contributors(world)[8:]) == {"abc"}
    assert all(steps >= world.steps - 1 for steps in world.steps_taken.values())
    # Only the last rounds take time of their own.
    assert max(world.waited.values()) < 2 * period(world)
    assert all(offer.is_accepted for offer in world.offers if offer.round >= 8)


@pytest.mark.slow
def test_the_period_follows_the_link_and_the_steps():
    usual = period(started().run())
    assert period(started(link=0.0).run()) <= usual / 3
    assert period(started(step_seconds=3.0).run()) <= usual / 2
    assert period(started(steps=400, link=3 * LINK).run()) >= 2 * usual


@pytest.mark.slow
def test_the_period_follows_a_link_that_changes():
    world = started(steps=400, link=0.0)
    jobs = [*world._jobs]

    def slow_down():
        yield Sleep(50.0)
        for job in jobs:
            job.seconds_per_byte = 2 * LINK

    world.add_program(slow_down())
    steps = [x.steps for x in changes_of(world.run(), "a")]
    assert min(steps[-5:]) > 5 * statistics.median(steps[:20])
    assert contributors(world)[-8:] == ["abc"] * 8


@pytest.mark.slow
@pytest.mark.parametrize(("step_seconds", "share"), [(3.0, 0.6), (30.0, 0.25)])
def test_a_site_with_slow_steps_counts_and_holds_nobody_up(step_seconds, share):
    """If a step is longer than a period, only some fragments are sent after it."""
    world = started("ab", steps=400)
    world.add("s", step_seconds=step_seconds, seconds_per_byte=LINK)
    assert period(world.run()) <= 1.25 * period(started(steps=400).run())
    counted = sum(x.steps for x in changes_of(world, "s")) / world.fragments
    assert counted >= share * world.steps_taken["s"]


@pytest.mark.slow
def test_a_site_with_a_slow_link_counts_and_does_not_set_the_pace():
    world = started(steps=600)
    world.add("s", seconds_per_byte=4 * LINK)
    all_slow = started("abcd", steps=900, link=4 * LINK).run()
    assert period(world.run()) < 0.6 * period(all_slow)
    assert len(changes_of(world, "s")) > 0.25 * len(changes_of(world, "a"))
    assert not Report.of(changes_of(world, "s")[-1]).is_prompt
    assert len(set(world.finals)) == 1


@pytest.mark.slow
def test_a_link_that_cannot_follow_slows_the_others_only_so_far(caplog):
    world = started(steps=1500)
    world.add("s", seconds_per_byte=30 * LINK)
    assert period(world.run()) < 4 * period(started().run())
    assert "its link is too slow" in caplog.text
    assert len(set(world.finals)) == 1


@pytest.mark.slow
def test_the_cap_of_one_site_paces_all_and_keeps_the_delay_short():
    free = started("ab", steps=60, link=0.0).run()
    cap = 3600 * free.downloads["a"] / free.now / 5
    world = started("b", steps=700, link=0.0)
    world.add("a", bytes_per_hour=cap)
    assert 0.1 * cap < 3600 * world.run().downloads["a"] / world.now < cap
    # The other site hears of the cap at its next look, and takes a step per second.
    first = sum(record.step <= NOTICE_SECONDS + 2 for record in records(world))
    assert set(contributors(world)[first + 2 :]) == {"ab"}
    last = changes_of(world, "b")[-1]
    assert Report.of(last).delay < last.steps / world.fragments / 3


@pytest.mark.slow
@pytest.mark.parametrize(("end", "waits"), [("leaves_at", 0), ("dies_at", 1)])
def test_a_site_that_dies_is_awaited_once_and_not_for_the_grace(end, waits):
    world = started("ab", steps=40, link=0.0)
    world.add("c", **{end: 12})
    log = records(world.run())
    assert sum(len(record.missed) for record in log) == waits
    assert max(b.step - a.step for a, b in itertools.pairwise(log)) < GRACE / 2
    assert contributors(world)[-1] == "ab"


@pytest.mark.slow
def test_rounds_end_although_restarts_are_more_frequent_than_the_grace():
    world, counts = started("ab", steps=100, link=0.0), []

    def restart_all():
        for _ in range(12):
            yield Sleep(GRACE / 2)
            counts.append(len(records(world)))
            for job in [x for x in world._jobs if x.behavior is not None]:
                world._jobs.remove(job)
                world.add(job.letter, world.now, **job.behavior)

    world.add_program(restart_all())
    assert len(set(world.run().finals)) == 1
    assert all(a < b for a, b in zip(counts, counts[3:], strict=False))


@pytest.mark.slow
def test_a_newcomer_is_soon_in_every_round():
    world = started("ab")
    world.add("n", at=40.0, seconds_per_byte=LINK, step_seconds=1.5)
    assert contributors(world.run())[-12:-3] == ["abn"] * 9


@pytest.mark.slow
def test_steps_wait_if_no_round_ends():
    """Otherwise, a missing quorum or an outage would use up the run."""
    world = started("a", steps=400, step_seconds=0.1, link=0.0, quorum=2)
    world.add("b", at=100.0, step_seconds=0.1)
    assert records(world.run())[2].step < 1.5 * OVERDUE_STEPS


@pytest.mark.slow
def test_downloads_do_not_grow_with_the_sites():
    def downloads(count):
        world = started("abcdefgh"[:count], steps=30, link=0.0, parts=8).run()
        return world.downloads["a"] / len(records(world))

    assert downloads(8) < 1.2 * downloads(4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["x.0.cap.60000", "notes.txt", "x.cap"])
def test_a_notice_of_a_site_that_is_gone_expires(name):
    world = started("a", steps=200, link=0.0)

    def leave_notice():
        yield Create(f"paces/{name}", b"")

    world.add_program(leave_notice())
    assert changes_of(world.run(), "a")[-1].steps == world.fragments
    assert f"paces/{name}" not in world.files


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_site_that_has_run_out_of_batches_is_not_late(seed):
    world = StreamingWorld(
        seed, parts=1, fragments=2 + seed % 2, passes=Passes(200, 2, 1)
    )
    for name, seconds in zip("abc", (0.3, 0.5, 1.0), strict=True):
        world.add(name, step_seconds=seconds)
    assert not any(record.missed for record in records(world.run()))
