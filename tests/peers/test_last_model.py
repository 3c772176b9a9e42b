"""`Peer.finish`: all peers that are still connected contribute, and get one model."""

import contextlib
import random

import jax.numpy as jnp
import numpy as np
import pytest

import decentral_jax as dj
from decentral_jax.peers._last_model import SPAN, agree
from decentral_jax.peers._rule import graph_of
from decentral_jax.peers._schedule import LAST, Graph, Pairs
from decentral_jax.peers._transfers import Copy, Held
from decentral_jax.peers._wire import Answer, Form, Kind, Request
from tests.support.peers.rig import MODEL, Rig
from tests.support.peers.together import together
from tests.support.peers.world import World, complete, use_small_pieces

RING = graph_of(dj.topology.ring(8), 0)
GRAPHS = [
    graph_of(topology, 0)
    for topology in (
        dj.topology.complete(4),
        dj.topology.path(4),
        dj.topology.ring(5),
        dj.topology.ring(8),
        dj.topology.base_graph(6, 1),
        dj.topology.base_graph(8, 1),
    )
]


@pytest.fixture
def small_pieces(monkeypatch):
    use_small_pieces(monkeypatch)


def finishing(schedule, number, **options):
    """Returns a job that only finishes. A mean shows whose models are in it."""
    models = dict(enumerate(np.eye(number)))
    options |= {"size": number, "models": models, "steps": 0, "meet": 1.0}
    return World(schedule, number, finishes=True, **options)


def contributors(world, peer):
    """Returns the peers in a result, in which each must count once."""
    mean = world.results[peer]
    found = set(np.flatnonzero(mean.arrays[0]).tolist())
    assert mean.peers == len(found)
    np.testing.assert_allclose(mean.arrays[0][[*found]], 1 / len(found))
    return found


def groups(world, peers):
    """Yields the sets of peers that are connected, and do not ignore each other."""
    rest = set(peers)
    while rest:
        group = [rest.pop()]
        for i in group:
            is_listed = isinstance(world.schedule, Graph)
            near = rest & set(world.schedule.neighbors(i) if is_listed else rest)
            near = {j for j in near - world.ignored[i] if i not in world.ignored[j]}
            rest -= near
            group += near
        yield set(group)


def check_groups(world, peers):
    for group in groups(world, peers):
        if healthy := group - world.not_finite:
            assert len({world.results[i].arrays[0].tobytes() for i in group}) == 1
            # The last survivor keeps a mean of others, if it has received one.
            assert healthy <= contributors(world, min(group)) or len(group) == 1


def random_job(seed):
    rng = random.Random(seed)
    schedule = rng.choice([*GRAPHS, Pairs()])
    number = schedule.num_peers if isinstance(schedule, Graph) else rng.randint(2, 9)
    world = finishing(schedule, number, seed=seed)
    world.latency = 0.0, rng.choice([0.01, 0.3])
    world.loss = rng.choice([0.0, 0.0, 0.02])
    world.not_finite = {i for i in range(number) if rng.random() < 0.1}
    for i in range(number):
        for j in range(number):
            world.rate[i, j] = rng.choice([64.0, 640.0])
    return world


def check_with_crashes(seed):
    world = random_job(seed)
    rng = world.rng
    peers = set(range(world.number))
    bad = {i for i in peers if rng.random() < 0.1}
    for i in peers - bad:
        world.ignored[i] = bad
    seconds = rng.choice([1, 5, 20, 40])
    victims = rng.sample(sorted(peers), rng.randrange(world.number))
    for victim in victims:
        world.at(rng.uniform(0.001, seconds), world.kill, victim)
    world.play()
    check_groups(world, peers - bad - set(victims))
    for i in world.results.keys() - bad:
        assert not world.results[i] or not contributors(world, i) & bad


def check_with_returns(seed):
    """Whoever is out of reach may miss the mean, but nobody hangs or counts twice."""
    world = random_job(seed)
    rng = world.rng
    for i in range(world.number):
        world.ignored[i] = {j for j in range(world.number) if rng.random() < 0.1}
    for peer in rng.sample(range(world.number), rng.randint(1, world.number)):
        time = rng.uniform(0.001, 20)
        seconds = rng.choice([0.2, 3.0, 8.0])
        kind = rng.choice([world.kill, world.stop, world.cut])
        if kind == world.kill:
            world.at(time, world.kill, peer).at(time + seconds, world.begin, peer)
        else:
            world.at(time, kind, peer, seconds)
    world.play()
    for i in set(range(world.number)) - world.not_finite:
        assert not contributors(world, i) & world.not_finite


def check_with_one_return(seed):
    """The peer that was away may bring back a mean, if that has no fewer models."""
    world = random_job(seed)
    rng = world.rng
    peer = rng.randrange(world.number)
    time = rng.uniform(0.001, rng.choice([2, 5, 10]))
    seconds = rng.choice([0.2, 3.0, 8.0])
    if rng.random() < 0.5:
        world.at(time, world.kill, peer).at(time + seconds, world.begin, peer)
    else:
        world.at(time, world.cut, peer, seconds)
    world.play()
    for group in groups(world, set(range(world.number)) - {peer}):
        if healthy := group - world.not_finite:
            assert len({world.results[i].arrays[0].tobytes() for i in group}) == 1
            assert len(contributors(world, min(group))) >= len(healthy)


@pytest.mark.slow
@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize(
    "check", [check_with_crashes, check_with_one_return, check_with_returns]
)
def test_random_failures(check):
    for seed in range(40):
        print(seed)  # for the report of a failure
        check(seed)


@pytest.mark.parametrize("absent", [0, 1, 4])
def test_models_travel_around_a_peer_that_has_left(absent):
    world = finishing(RING, 8)
    del world.begins[absent]
    world.play()
    assert all(contributors(world, i) == world.begins.keys() for i in world.begins)


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("not_finite", [set(), {1}], ids=["finite", "not_finite"])
def test_an_ignored_peer_gets_the_mean_of_all_others(not_finite):
    """The mean is still on its way when the neighbors begin to close."""
    world = finishing(RING, 8, not_finite=not_finite)
    world.rate.default_factory = lambda: 64.0
    world.ignored[0] = world.ignored[2] = {1}
    world.play()
    assert all(contributors(world, i) == {0, *range(2, 8)} for i in range(8))


@pytest.mark.parametrize("schedule", [RING, Pairs()], ids=["ring", "pairs"])
@pytest.mark.parametrize(("peer", "ignored"), [(0, 1), (1, 0), (3, 2)])
def test_a_peer_that_only_one_neighbor_ignores_is_in_the_mean(schedule, peer, ignored):
    world = finishing(schedule, 8)
    world.ignored[peer] = {ignored}
    check_groups(world.play(), range(8))
    assert max(world.closing.values()) < 1


def test_a_peer_that_ignores_everybody_does_not_impose_its_model():
    world = finishing(RING, 8)
    world.ignored[0] = {1, 7}
    check_groups(world.play(), range(8))


@pytest.mark.slow
def test_peers_that_find_each_other_replace_all_neighbors_that_they_lose():
    """Peer 4 begins with the neighbors 0 and 3."""
    for time in np.arange(0.01, 1, 0.02):
        world = finishing(Pairs(), 5)
        world.at(time, world.kill, 0).at(time, world.kill, 3)
        check_groups(world.play(), [1, 2, 4])


def test_nobody_waits_for_a_peer_that_joins_meanwhile():
    world = finishing(Pairs(), 4, latency=(0.1, 0.1))
    world.begins[3] = 1.0
    world.at(0.9, setattr, world, "steps", 50).at(20.0, world.kill, 3)
    check_groups(world.play(), range(3))
    assert max(x[0] for x in world.sent) < 10


def rounds_of_peer_0(answers, restart=None):
    """Returns the rounds of peer 0, given the members that peer 1 sends in them."""
    rounds = agree(0, complete(3), MODEL, lambda: {1}, lambda means: means[0])
    found = [next(rounds)]
    with contextlib.suppress(StopIteration):
        while True:
            kind, step, _, sources = found[-1]
            arrived = {}
            members = answers.get((kind, step))
            if sources and members is not None:
                process = 2 if step == restart else 1
                about = "", process, step, len(members) or 1
                answer = Answer(kind, *about, Form.WHOLE, 0, members)
                arrived[1] = Held(answer, Copy(MODEL))
            found.append(rounds.send(arrived))
    return found


def last_path(rounds):
    (last,) = [x for x in rounds if x[:2] == (Kind.OBJECTION, SPAN - 1)]
    return last.snapshot.members


def test_a_peer_objects_if_a_better_mean_arrives_too_late_to_pass_it_on():
    assert last_path(rounds_of_peer_0({(Kind.RESULT, 0): (0, 1)})) == ()
    assert last_path(rounds_of_peer_0({(Kind.RESULT, SPAN - 1): (0, 1)})) == (0,)


def test_a_restarted_peer_takes_no_path_that_leads_through_itself():
    """It would wait for a peer that waits for it."""
    assert last_path(rounds_of_peer_0({(Kind.OBJECTION, 0): (1,)})) == (1, 0)
    assert last_path(rounds_of_peer_0({(Kind.OBJECTION, 0): (0, 1)})) == ()


def test_an_objection_counts_only_from_a_neighbor_that_was_there_all_along():
    objection = {(Kind.OBJECTION, 1): (1,)}
    all_along = {(Kind.OBJECTION, 0): ()} | objection
    assert last_path(rounds_of_peer_0(all_along)) == (1, 0)
    assert last_path(rounds_of_peer_0(objection)) == ()
    assert last_path(rounds_of_peer_0(all_along, restart=1)) == ()


def test_a_peer_that_has_ended_answers_all_later_rounds():
    last = {x.kind: x.snapshot for x in rounds_of_peer_0({}) if x.snapshot}
    assert [x.step for x in last.values()] == [LAST] * 3
    # The neighbor's acknowledgment lets this peer close.
    assert last[Kind.OBJECTION].readers == [1]


@pytest.mark.usefixtures("small_pieces")
def test_a_late_answer_does_not_count_in_the_next_round():
    rig = Rig()
    rig.protocol.fetch(Kind.RESULT, 0, None, [1], 0.0)
    rig.link(1, False)
    rig.protocol.fetch(Kind.OBJECTION, 0, None, [], 0.0)
    rig.link(1, True)
    rig.exchange = rig.protocol.fetch(Kind.PARTIAL, SPAN, None, [1], 0.0)
    assert rig.said(1, Request)[-1].kind is Kind.PARTIAL


@pytest.mark.slow
def test_finish_leaves_out_only_the_ignored_peer(caplog):
    def program(peer, i):
        if i in (0, 2):
            peer.ignored.add(1)
        return np.asarray(peer.finish(jnp.eye(8)[i]))

    found = together(program, topology=dj.topology.ring(8), params=jnp.zeros(8))
    assert len({x.tobytes() for x in found}) == 1
    np.testing.assert_allclose(found[0], (np.arange(8) != 1) / 7, atol=1e-6)
    assert caplog.text.count("is the mean of only 7 of 8 peers") == 8
