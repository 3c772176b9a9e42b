"""The protocol of sites on a store in memory: one history, and who waits for whom."""

import json
import math
import random
import struct
import unittest.mock

import pytest

from decentral_jax.sites import _files as files
from decentral_jax.sites._periodic import _pacing
from decentral_jax.sites._periodic._member import PeriodicMember
from decentral_jax.sites._protocol import _member, _probe, _streaming_member
from decentral_jax.sites._protocol._requests import Create, Get, Sleep
from decentral_jax.sites._protocol._troubles import FIRST_REPETITION
from tests.support.sites.simulation import (
    GRACE,
    NAN,
    PERIOD,
    Faults,
    HashMean,
    HashModel,
    World,
    contributors,
    records,
)
from tests.support.sites.steering import SteeredWorld
from tests.support.sites.streaming import StreamingWorld


def started(names="abc", **options):
    world = World(**options)
    for name in names:
        world.add(name)
    return world


def fate(offer, record):
    """Returns whether a change has counted, and whether its site must start afresh."""
    weights = {change.site: change.weight for change in record.changes.values()}
    is_too_large = record.left_out.get(offer.site) == "too large"
    return bool(weights.get(offer.site)), is_too_large or math.isnan(offer.squared_norm)


def check_schedule(seed, monkeypatch):
    rng = random.Random(seed)
    faults = Faults(*(x * rng.random() for x in (0.01, 0.001, 0.01, 0.3, 10.0, 0.04)))
    num_sites = rng.randint(1, 4)
    # So few sites then merge, too.
    monkeypatch.setattr(files, "MOST_UNMERGED", rng.choice([1, 2, 8]))
    world = SteeredWorld(
        seed, steps=30, quorum=rng.randint(1, min(2, num_sites)), faults=faults
    )
    for name in "abcd"[:num_sites]:
        at = rng.choice([0.0, 0.0, rng.uniform(0, 60)])
        # With the shortest steps, an exchange takes longer than a period.
        seconds = rng.choice([0.1, 1.0, 1.0, 3.0])
        world.add(name, at, step_seconds=seconds, overlap=rng.random() < 0.75)
    world.run()
    assert all(len(beliefs) == 1 for beliefs in world.beliefs.values()), seed
    assert len(world.finals) == num_sites, seed
    assert len(set(world.finals)) == 1, seed
    # No round begins at the last step.
    log = records(world)
    assert [x.step for x in log].index(world.steps) == len(log) - 1, seed
    for offer in world.offers:
        if offer.has_diverged is not None:  # or the site has crashed
            believed = offer.is_accepted, offer.has_diverged
            assert believed == fate(offer, log[offer.round]), seed
    for key, contents in world.ever_created.items():
        if key.startswith("rounds/"):
            assert contents == {world.files.get(key)}, seed
    world.check_kept_models_and_a_fork()


@pytest.mark.long
def test_one_history_in_a_hundred_schedules(monkeypatch):
    # In the last one, a part that was averaged early is computed after the right one.
    for seed in *range(99), 4292:
        check_schedule(seed, monkeypatch)


def test_without_failures_all_contribute_and_nobody_waits_for_the_grace():
    world = started().run()
    assert set(contributors(world)) == {"abc"}
    assert world.now < 10 * (PERIOD + 3)
    assert sum(key.startswith("first/") for key in world.files) == 2  # sections


def test_with_overlap_no_step_waits_for_an_exchange():
    world = started(overlap=True).run()
    assert set(contributors(world)) == {"abc"}
    # Only joining, the last exchange, and the last snapshot take time of their own.
    assert world.now < world.steps + PERIOD < started().run().now


@pytest.mark.slow
def test_sites_propose_in_turns():
    """Stores limit the writes to one name."""
    world = started("abcdefgh").run()
    assert world.proposals < 2 * len(records(world))


def test_a_site_that_has_slept_trains_on_the_present_model():
    world = started("ab", steps=8)
    world.add("s", step_seconds=1000.0)
    assert [x for site, x in world.run().visits.items() if site[0] == "s"] == [{0, 2}]


@pytest.mark.parametrize("overlap", [False, True])
def test_a_slow_site_takes_fewer_steps(overlap):
    world = started("ab", overlap=overlap)
    world.add("s", step_seconds=3.0)
    assert set(contributors(world.run())) == {"abs"}
    slow = [[*record.changes.values()][-1].steps for record in records(world)]
    assert max(slow) < PERIOD


def test_a_newcomer_makes_nobody_wait_and_then_contributes():
    """Its steps are so slow that it would miss every round that does not expect it."""
    world = started("ab")
    world.add("n", at=17.0, step_seconds=7.0)
    found = contributors(world.run())
    assert found[:4] == ["ab"] * 4
    assert found[-3:] == ["abn"] * 3


@pytest.mark.parametrize(("end", "waits"), [("leaves_at", 0), ("dies_at", 1)])
def test_only_a_site_that_dies_costs_the_grace_and_only_once(end, waits):
    usual = started("ab").run().now
    world = started("ab")
    world.add("c", **{end: 3})
    assert contributors(world.run()) == ["abc"] * 3 + ["ab"] * 7
    assert round((world.now - usual) / GRACE) == waits
    assert sum(len(record.missed) for record in records(world)) == waits


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [False, True])
def test_a_round_waits_for_its_quorum(overlap):
    world = started("a", quorum=2, overlap=overlap)
    world.add("b", at=5 * GRACE)
    assert set(contributors(world.run())) == {"ab"}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [World, StreamingWorld])
def test_a_site_says_that_it_waits_for_a_quorum(kind, caplog):
    world = kind(steps=8, quorum=2)
    world.add("a")
    world.add("b", at=GRACE + 5 * FIRST_REPETITION)
    world.run()
    waits = [x for x in caplog.messages if "for its quorum, and has 1 of 2" in x]
    assert len(waits) == 3  # after the grace, and one and three minutes later


@pytest.mark.slow
@pytest.mark.parametrize("kind", [World, StreamingWorld])
@pytest.mark.parametrize("folder", ["rounds", "parts"])
def test_a_newcomer_gets_past_a_damaged_round_by_asking(kind, folder):
    """No snapshot is due before the end of the run."""
    world, intact = kind(steps=120), {}
    world.add("a")

    def damage():
        yield Sleep(30.0)
        key = key_in(world, f"{folder}/0000000003")
        intact[key], world.files[key] = world.files[key], b"{"
        world.add("n", world.now)

    world.add_program(damage())
    with (
        unittest.mock.patch.object(_pacing, "SNAPSHOT_ROUNDS", 1000),
        unittest.mock.patch.object(_streaming_member, "SNAPSHOT_PERIODS", 1000),
    ):
        World.run.__wrapped__(world)
    world.files |= intact
    assert contributors(world)[-6:] == ["an"] * 6
    assert all(len(beliefs) == 1 for beliefs in world.beliefs.values())
    assert not any(key.startswith("wanted/") for key in world.files)


@pytest.mark.slow
def test_old_changes_and_snapshots_are_deleted():
    world = started(steps=100).run()
    kept = {
        folder: {int(k.split("/")[1]) for k in world.files if k.startswith(folder)}
        for folder in ("snapshots", "sections", "changes", "parts")
    }
    assert kept["snapshots"] == kept["sections"] == {12, 18, 21, 24, 25}
    assert kept["changes"] == kept["parts"] == {21, 22, 23, 24}


def continued(world):
    world.steps += PERIOD
    world.add("z", world.now)
    return world.run()


def key_in(world, folder):
    return min(key for key in world.files if key.startswith(folder))


@pytest.mark.parametrize("folder", ["snapshots/0000000009", "sections/0000000009"])
def test_a_damaged_snapshot_is_passed_over(folder):
    world = started(steps=36).run()
    for key in [key for key in world.files if key.startswith(folder)]:
        world.files[key] = world.files[key][:-1] + b"?"
    assert len(continued(world).beliefs[9]) == 1


@pytest.mark.parametrize("folder", ["changes", "parts"])
def test_a_change_that_is_replaced_after_its_round_is_not_applied(folder):
    world = started(steps=32).run()
    del world.files[files.snapshot_key(8)]
    keys = [k for k, x in world.files.items() if x and f"{folder}/0000000007" in k]
    keys = [key for key in keys if not key.endswith(".ready")]
    world.files[keys[0]] = world.files[keys[1]]
    with pytest.raises(ValueError, match="a change of round 7 of the run is missing"):
        continued(world)


@pytest.mark.parametrize(
    ("content", "message"), [(b"{", "is damaged"), (None, "two runs are mixed")]
)
def test_a_wrong_record_ends_the_site(content, message):
    world = started(steps=8).run()
    world.files[files.record_key(2)] = content or world.files[files.record_key(0)]
    with pytest.raises(ValueError, match=message):
        continued(world)


def test_a_run_never_starts_again_from_other_weights():
    world = started(steps=8).run()
    del world.files[files.snapshot_key(2)]
    world.files[key_in(world, "first/")] = bytes(16)
    with pytest.raises(
        ValueError, match="missing or damaged, and there is no snapshot"
    ):
        continued(world)


def diverged(change, parts):
    return change, [(NAN, math.nan)] * len(parts)


def with_nan(change, parts):
    return change, [parts[0], (NAN, 4)]


@pytest.mark.parametrize(
    ("reason", "spoil"),
    [
        ("not finite", diverged),
        ("not finite", lambda x, parts: (x._replace(weight=math.nan), parts)),
        ("too large", lambda x, parts: (x, [(body, 1e4) for body, _ in parts])),
        ("of another model", lambda x, parts: (x._replace(site="a"), parts)),
        ("damaged", lambda x, parts: (x, [(b"short", 4), parts[1]])),
        ("damaged", with_nan),
        ("damaged", lambda x, parts: (x._replace(metrics=[]), parts)),
    ],
)
def test_all_leave_out_an_unsound_change(reason, spoil):
    world = started("ab", steps=12)
    world.add("x", spoil=spoil)
    assert contributors(world.run()) == ["ab"] * 3
    assert [[*record.left_out.values()] for record in records(world)] == [[reason]] * 3
    assert len(set(world.finals)) == 1


@pytest.mark.parametrize("field", ["previous", "parts"])
def test_a_change_of_another_model_is_left_out(field):
    world = started("a", steps=4)
    world.add("b", at=0.5)
    previous = "0" if field == "previous" else None

    def with_foreign_change():
        yield Sleep(2.0)
        digest = previous or files.digest_of(world.files[files.MANIFEST])
        header = files.Change("x", digest, 4, 4, 4.0, 8.0, {})._asdict()
        body = bytes(32 * (2 if field == "previous" else 3))
        yield Create(files.site_key(0, "x", "change"), files.seal(header, body))

    world.add_program(with_foreign_change())
    assert records(world.run())[0].left_out == {"x": "of another model"}


def test_a_fast_site_in_a_warm_up_is_not_too_large():
    """Its change grows with the square of its steps."""

    def warming_up(steps):
        return lambda x, parts: (
            x._replace(steps=steps),
            [(b, steps**4) for b, _ in parts],
        )

    world = World(steps=4)
    for name, steps in {"a": 100, "b": 10, "c": 10}.items():
        world.add(name, spoil=warming_up(steps))
    assert contributors(world.run()) == ["abc"]


def test_a_snapshot_under_another_number_is_passed_over():
    world = started(steps=24).run()
    for key in [key for key in world.files if "sections/0000000003" in key]:
        world.files[key.replace("0000000003", "0000000009")] = world.files[key]
    world.files[files.snapshot_key(9)] = world.files[files.snapshot_key(3)]
    world.requests.clear()
    continued(world)
    assert not any(x.key.startswith("parts/0000000003") for x in world.requests)
    assert all(len(beliefs) == 1 for beliefs in world.beliefs.values())


def test_sites_average_each_part_once_and_before_the_changes_are_whole(monkeypatch):
    world, calls = started(parts=8, steps=4), []
    answer = world._answer

    def add(mean, part, bodies):
        calls.append(any(key.endswith(".change") for key in world.files))
        mean.add_merged(part, b"".join(bodies))

    def without_early_changes(request, site):
        is_change = isinstance(request, Create) and request.key.endswith(".change")
        return None if is_change and world.now < 10 else answer(request, site)

    monkeypatch.setattr(HashMean, "add", add)
    monkeypatch.setattr(world, "_answer", without_early_changes)
    world.run()
    assert calls == [False] * 8 * len(world.finals)


@pytest.mark.parametrize("hint", [b"", b"short", struct.pack("<d", 7), b"\xff" * 8])
def test_a_wrong_weight_in_a_notice_changes_no_model(hint, monkeypatch):
    world = started(parts=8, steps=8)
    world.add("s", step_seconds=2.0)
    notify = _member.Member._notify
    monkeypatch.setattr(
        _member.Member, "_notify", lambda member, kind, *_: notify(member, kind, hint)
    )
    world.run()
    assert [len(beliefs) for beliefs in world.beliefs.values()] == [1, 1, 1]


def test_sites_download_while_they_wait():
    world = started("ab", steps=4)
    world.add("s", step_seconds=10.0)
    keys = [(type(x), x.key.partition("-")[0]) for x in world.run().requests]
    parts = files.of_round("parts", 0)
    assert keys.index((Get, f"{parts}/a")) < keys.index((Create, f"{parts}/s"))


def test_a_long_replay_is_reported(caplog, monkeypatch):
    monkeypatch.setattr(PeriodicMember, "_long_replay", 1)
    world = started("a", steps=8).run()
    del world.files[files.snapshot_key(2)]
    assert not caplog.text
    continued(world)
    assert "still replays old rounds, now round 1" in caplog.text


@pytest.mark.parametrize("overlap", [False, True])
def test_a_site_that_has_diverged_alone_still_ends(overlap):
    world = World(steps=PERIOD - 1, overlap=overlap)
    world.add("x", spoil=diverged)
    assert contributors(world.run()) == ["", ""]
    # Only the empty change of `finish` moves the run.
    assert [record.step for record in records(world)] == [0, PERIOD - 1]


@pytest.mark.parametrize("overlap", [False, True])
def test_a_fast_site_that_keeps_diverging_takes_no_steps_from_the_others(overlap):
    world = World(steps=40, overlap=overlap)
    world.add("a", step_seconds=2.0)
    world.add("x", step_seconds=0.1, spoil=diverged)
    counted = sum(x.steps for r in records(world.run()) for x in r.changes.values())
    assert counted >= world.steps - 3 * PERIOD


MANY = "abcdefghijklmnopqrstuvwxyz"


@pytest.mark.slow
def test_downloads_stop_growing_and_sites_share_the_merging():
    def downloads(count):
        world = started(MANY[:count], steps=12, parts=count).run()
        assert set(contributors(world)) == {MANY[:count]}
        assert world.now < GRACE + 3 * PERIOD
        return max(world.downloads.values()) / count

    assert downloads(8) == 3 * 7 * 8
    assert downloads(20) < 1.05 * downloads(10)


@pytest.mark.slow
def test_the_others_merge_for_a_site_that_has_died():
    world = started(MANY[:9], steps=8, parts=10)

    def dies_after_its_upload():
        while files.MANIFEST not in world.files:
            yield Sleep(0.1)
        digest = files.digest_of(world.files[files.MANIFEST])
        header = files.Change("z", digest, 4, 4, 4.0, 40.0, {})._asdict()
        for part in range(10):
            yield Create(files.part_key(0, "z", part), bytes(8))
        body = files.join_digests([files.digest_of(bytes(8))] * 10)
        yield Create(files.site_key(0, "z", "change"), files.seal(header, body))

    world.add_program(dies_after_its_upload())
    assert contributors(world.run()) == [MANY[:9] + "z", MANY[:9]]
    assert all(len(beliefs) == 1 for beliefs in world.beliefs.values())


def test_a_damaged_part_among_many_changes_is_left_out_and_its_site_is_told(caplog):
    world = started(MANY[:9], steps=4)
    world.add("x", spoil=with_nan)
    (offer,) = [x for x in world.run().offers if x.site[0] == "x"]
    assert offer.has_diverged is False
    (message,) = caplog.messages
    assert "leaves out this site's change, which is partly damaged" in message
    assert len(world.beliefs[1]) == 1


@pytest.mark.parametrize("fate", ["damaged", "deleted", "deleted with the parts"])
def test_a_lost_mean_is_merged_again_but_never_from_missing_parts(fate):
    world = World(steps=4)
    world.new_model = lambda: HashModel(2, bytes(32), rounding=b"")
    for name in MANY[:9]:
        world.add(name)
    del world.run().files[files.snapshot_key(1)]
    world.files[files.merged_key(0, 0)] += b"?"
    if fate != "damaged":
        del world.files[files.merged_key(0, 0)]
    if fate == "deleted with the parts":
        del world.files[key_in(world, "parts/")]
        with pytest.raises(ValueError, match="missing or damaged"):
            continued(world)
    else:
        assert len(continued(world).beliefs[1]) == 1


def test_sites_with_equal_models_share_the_last_snapshot():
    """They neither upload what is there, nor download what they have."""
    world = started("a", steps=4).run()
    world.requests.clear()
    world.add("b", world.now)
    world.run()
    of_sections = [type(x) for x in world.requests if x[0].startswith("sections/")]
    # It loads two sections. Then its first one differs, and its second one does not.
    assert (of_sections.count(Get), of_sections.count(Create)) == (2 + 1, 1)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"format": 1, "period": 9}, "the run has period = 9, and this site 4"),
        ({"format": 7}, "the run has format 7"),
        ({"format": 2, "requires": ["kept"]}, "the run requires ..kept.."),
        ({"name": "another program"}, "is not that of a run of sites"),
    ],
)
def test_another_manifest_is_refused_and_nothing_is_written(fields, message):
    world = started("a")
    world.files[files.MANIFEST] = json.dumps(fields).encode()
    with pytest.raises(ValueError, match=message):
        world.run()
    assert [*world.files] == [files.MANIFEST]
    assert all(key.startswith("probes/") for key in world.ever_created)


def test_a_store_that_overwrites_is_refused():
    steps, stored = _probe.check_store("a"), {}

    def drive():
        answer = None
        for _ in range(10):
            request = steps.send(answer)
            if isinstance(request, Create):
                stored[request.key] = request.content
            answer = stored[request.key] if isinstance(request, Get) else True

    with pytest.raises(OSError, match="overwrites files"):
        drive()
