"""A site that joins reads ahead, in simulated time."""

import logging
from unittest import mock

import pytest

from decentral_jax.sites._protocol import _streaming_member
from decentral_jax.sites._protocol._log import Follower
from decentral_jax.sites._protocol._streaming_member import StreamingMember
from tests.support.sites.simulation import records
from tests.support.sites.timed import TimedWorld

pytestmark = pytest.mark.slow


def joined(sites, steps, start, catch_up=StreamingMember.catch_up, pause=0.0):
    """Returns a late site's seconds of replay, and the rounds that it has applied."""
    world = TimedWorld(sites, [(8192, 256)], 0.1, steps)
    world.add("late", start, step_seconds=0.1)
    found = []

    def timed(member, goal):
        began = yield _streaming_member.Sleep(pause * member.site.startswith("late"))
        with mock.patch.object(member, "_apply", wraps=member._apply) as applied:
            yield from catch_up(member, goal)
        found.append((world.now - began, applied.call_count))

    with mock.patch.object(StreamingMember, "catch_up", timed):
        world.run()
    assert any("late" in x.site for y in records(world) for x in y.changes.values())
    return found[-1]


@pytest.mark.parametrize("sites", [1, 4], ids=["changes", "merged"])
def test_past_rounds_are_read_at_once(sites, caplog):
    caplog.set_level(logging.INFO)
    seconds, rounds = joined(sites, 500, 20)
    assert rounds > 20
    assert "has replayed the run up to round" in caplog.text
    assert seconds < joined(sites, 1500, 20, Follower.catch_up)[0] / 2


def test_a_snapshot_that_appears_meanwhile_saves_its_rounds(monkeypatch):
    # The clean-up has not deleted any round yet, which would force the snapshot.
    monkeypatch.setattr(StreamingMember, "snapshot_interval", 80)
    _, rounds = joined(1, 600, 1, pause=30)
    assert 0 < rounds < 80
