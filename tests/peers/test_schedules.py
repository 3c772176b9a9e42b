"""Seeded jobs on the network in memory: nobody hangs, and what is promised holds.

`World` also checks in each step that a model arrives as it was offered.
"""

import numpy as np
import pytest

from decentral_jax.peers._protocol import TRANSITIONS, Protocol
from decentral_jax.peers._schedule import Graph
from decentral_jax.peers._wire import Kind
from tests.support.peers.rig import Rig
from tests.support.peers.world import add_failures, random_world, use_small_pieces

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    use_small_pieces(monkeypatch)


def check_last_model(world):
    results = [world.results[i] for i in range(world.number)]
    assert len({mean.arrays[0].tobytes() for mean in results}) == 1
    mean = np.mean([*world.models.values()], 0)
    np.testing.assert_allclose(results[0].arrays[0], mean, atol=1e-9)


def check_with_losses(seed):
    """If nobody is late, peers that wait use the same step's models, in both ways."""
    world = random_world(seed)
    world.timeout = 1000.0
    world.steps = 6
    mean = np.mean([*world.models.values()], 0)
    world.play(20_000)
    is_listed = isinstance(world.schedule, Graph)
    if world.schedule.staleness == 0 and not world.adoptions():
        after = np.mean([*world.models.values()], 0)
        np.testing.assert_allclose(after, mean, atol=1e-9)
    if is_listed and world.schedule.staleness == 0 and not world.adoptions():
        for peer, history in world.history.items():
            partners = [world.schedule.weights(peer, t, ()) for t in range(6)]
            expected = [dict.fromkeys(x, t) for t, x in enumerate(partners)]
            assert [step.used for step in history] == expected
    # A peer follows another one only if it has missed all that this said as it began.
    assert world.loss or not world.adoptions()
    if world.finishes:
        check_last_model(world)


def check_with_failures(seed):
    """After all failures, the peers average with each other again."""
    world = random_world(seed)
    add_failures(world)
    world.play()
    if world.schedule.staleness is not None:
        for peer, history in world.history.items():
            # When the first ones end, pairs change, and the last may adopt their model.
            assert history[-1].step >= world.steps - 1
            if isinstance(world.schedule, Graph):
                partners = world.schedule.weights(peer, world.steps - 1, ())
                assert history[-1].used.keys() == partners.keys()
        assert any(step.used for x in world.history.values() for step in x[-3:])
    if world.finishes:
        check_last_model(world)


def check_all(check, seeds):
    for seed in seeds:
        try:
            check(seed)
        except Exception as error:
            error.add_note(f"in {check.__name__}({seed})")
            raise


def test_delays_and_losses_keep_the_mean():
    check_all(check_with_losses, range(60))


def test_peers_recover_in_a_hundred_schedules_of_failures():
    check_all(check_with_failures, range(100))


def test_the_table_of_transitions_has_no_needless_entry(monkeypatch):
    seen = set()
    enter = Protocol._enter

    def note(self, phase, now):
        seen.add((self.phase, phase))
        enter(self, phase, now)

    monkeypatch.setattr(Protocol, "_enter", note)
    # A program rarely ends while it waits for the statuses of its neighbors.
    rig = Rig().alone()
    rig.link(1, True)
    rig.decide()
    rig.protocol.fetch(Kind.PARTIAL, 0, None, [], 0.0)
    listed = {(a, b) for a, bs in TRANSITIONS.items() for b in bs}
    for seed in range(1000):
        world = random_world(seed)
        add_failures(world)
        world.finishes = True
        world.at(world.rng.uniform(5, 20), setattr, world, "steps", 0)
        world.play()
        if listed <= seen:
            break
    assert listed - seen == set()
