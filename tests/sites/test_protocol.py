"""The protocol of sites on a store in memory: one history, and who waits for whom."""

import json
import math
import random

import pytest

from decentral_jax.sites import _files as files
from decentral_jax.sites import _member
from decentral_jax.sites._requests import Create, Get
from tests.sites.simulation import GRACE, NAN, PERIOD, Faults, World


def records(world):
    keys = sorted(key for key in world.files if key.startswith("rounds/"))
    assert keys == [files.record_key(k) for k in range(len(keys))]
    return [files.decode_record(world.files[key], k) for k, key in enumerate(keys)]


def contributors(world):
    """Returns the first letters of the sites of each round, such as "ab"."""
    return ["".join(x.site[0] for x in r.changes.values()) for r in records(world)]


def started(names="abc", **options):
    world = World(**options)
    for name in names:
        world.add(name)
    return world


def check_schedule(seed):
    rng = random.Random(seed)
    faults = Faults(*(x * rng.random() for x in (0.02, 0.002, 0.02, 0.3, 10.0)))
    num_sites = rng.randint(1, 4)
    world = World(
        seed, steps=30, quorum=rng.randint(1, min(2, num_sites)), faults=faults
    )
    for name in "abcd"[:num_sites]:
        at = rng.choice([0.0, 0.0, rng.uniform(0, 60)])
        world.add(name, at, step_seconds=rng.choice([1.0, 1.0, 3.0]))
    world.run()
    assert all(len(beliefs) == 1 for beliefs in world.beliefs.values()), seed
    assert len(world.finals) == num_sites, seed
    assert len(set(world.finals)) == 1, seed
    assert records(world)[-1].step == world.steps, seed
    for key, contents in world.ever_created.items():
        if key.startswith("rounds/"):
            assert contents == {world.files.get(key)}, seed


def test_one_history_whatever_fails():
    for seed in range(100):
        check_schedule(seed)


@pytest.mark.slow
@pytest.mark.parametrize("part", range(10))
def test_ten_thousand_schedules(part):
    for seed in range(1000 * part, 1000 * (part + 1)):
        check_schedule(seed)


def test_without_failures_all_contribute_and_nobody_waits_for_the_grace():
    world = started().run()
    assert set(contributors(world)) == {"abc"}
    assert world.now < 10 * (PERIOD + 3)
    assert sum(key.startswith("first/") for key in world.files) == 1


def test_sites_propose_in_turns():
    """Stores limit the writes to one name."""
    world = started("abcdefgh").run()
    assert world.proposals < 2 * len(records(world))


def test_a_site_that_has_slept_trains_on_the_present_model():
    world = started("ab", steps=8)
    world.add("s", step_seconds=1000.0)
    assert [number for site, number in world.run().visits if site[0] == "s"] == [0, 2]


def test_a_slow_site_takes_fewer_steps():
    world = started("ab")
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


def test_a_round_waits_for_its_quorum():
    world = started("a", quorum=2)
    world.add("b", at=5 * GRACE)
    assert set(contributors(world.run())) == {"ab"}


def test_old_changes_and_snapshots_are_deleted():
    world = started(steps=100).run()
    kept = {
        folder: {int(k.split("/")[1]) for k in world.files if k.startswith(folder)}
        for folder in ("snapshots", "changes")
    }
    assert kept == {"snapshots": {21, 24, 25}, "changes": {21, 22, 23, 24}}


def continued(world):
    world.steps += PERIOD
    world.add("z", world.now)
    return world.run()


def test_a_damaged_snapshot_is_passed_over():
    world = started(steps=36).run()
    world.files[files.snapshot_key(9)] = world.files[files.snapshot_key(9)][:-1] + b"?"
    assert len(continued(world).beliefs[9]) == 1


def test_a_change_that_is_replaced_after_its_round_is_not_applied():
    world = started(steps=32).run()
    del world.files[files.snapshot_key(8)]
    changes = [k for k in world.files if k.endswith(".change") and "0007/" in k]
    world.files[changes[0]] = world.files[changes[1]]
    with pytest.raises(ValueError, match="changes/0000000007 of the run is missing"):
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
    (first,) = (key for key in world.files if key.startswith("first/"))
    world.files[first] = bytes(32)
    with pytest.raises(
        ValueError, match="missing or damaged, and there is no snapshot"
    ):
        continued(world)


@pytest.mark.parametrize(
    ("reason", "spoil"),
    [
        ("not finite", lambda change, body: (change, NAN)),
        ("not finite", lambda x, body: (x._replace(weight=math.nan), body)),
        ("too large", lambda x, body: (x._replace(squared_norm=1e4), body)),
        ("of another model", lambda x, body: (x._replace(previous="0"), body)),
        ("of another model", lambda change, body: (change, body + b"0")),
        ("damaged", lambda x, body: (x._replace(metrics=[]), body)),
    ],
)
@pytest.mark.quick
def test_all_leave_out_an_unsound_change(reason, spoil):
    world = started("ab", steps=12)
    world.add("x", spoil=spoil)
    assert contributors(world.run()) == ["ab"] * 3
    assert [[*record.left_out.values()] for record in records(world)] == [[reason]] * 3
    assert len(set(world.finals)) == 1


def test_a_site_that_has_diverged_alone_still_ends():
    world = World(steps=8)
    world.add("x", spoil=lambda change, body: (change, NAN))
    assert contributors(world.run()) == ["", ""]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"format": 1, "period": 9}, "the run has period = 9, and this site 4"),
        ({"format": 2}, "the run has format 2"),
        ({"name": "another program"}, "is not that of a run of sites"),
    ],
)
@pytest.mark.quick
def test_another_manifest_is_refused_and_nothing_is_written(fields, message):
    world = started("a")
    world.files[files.MANIFEST] = json.dumps(fields).encode()
    with pytest.raises(ValueError, match=message):
        world.run()
    assert not world.ever_created


def test_a_store_that_overwrites_is_refused():
    steps, stored = _member.check_store("a"), {}

    def drive():
        answer = None
        for _ in range(10):
            request = steps.send(answer)
            if isinstance(request, Create):
                stored[request.key] = request.content
            answer = stored[request.key] if isinstance(request, Get) else True

    with pytest.raises(OSError, match="overwrites files"):
        drive()
