"""Peers go on if a neighbor is slow, silent, or cut off, and it catches up."""

import functools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import decentral_jax as dj
from tests.support.peers.together import (
    PAIRS,
    TARGETS,
    N,
    in_lock_step,
    new_addresses,
    together,
    train,
)

pytestmark = pytest.mark.slow


def test_public_models_stay_equal_when_a_peer_misses_changes():
    """Otherwise, peers without updates would not agree in the end.

    One peer pauses, is then replaced by another object, and pauses again.
    """
    far, end = threading.Barrier(N), threading.Barrier(N)
    addresses = new_addresses(N)
    make = functools.partial(
        dj.peers.Peer,
        {"x": jnp.zeros(200)},
        PAIRS.lazy(0.3),
        addresses=addresses,
        timeout=0.5,
        staleness=0,
        compressor=dj.compression.quantize(bits=2),
    )
    start = np.random.default_rng(0).normal(size=(N, 200)).astype(np.float32)

    def mix(peer, x, steps):
        for _ in range(steps):
            x = peer.start({"x": x}).mixed()["x"]
            time.sleep(0.005)
        return x

    def run(i):
        with make(index=i) as peer:
            x = mix(peer, start[i], 5)
            if i > 0:
                x = mix(peer, x, 100)
                far.wait(60)
                x = mix(peer, x, 300)
                end.wait(60)
                return x
            far.wait(60)
            x = mix(peer, x, 50)
        with make(index=i) as peer:
            assert peer.step > 50
            x = mix(peer, peer.params["x"], 250)
            end.wait(60)
            return x

    with ThreadPoolExecutor(N) as threads:
        found = np.array(list(threads.map(run, range(N))))
    np.testing.assert_allclose(found, found[:1].repeat(N, axis=0), atol=1e-3)


@pytest.mark.parametrize("staleness", [2, None])
def test_a_slow_peer_delays_nobody_beyond_the_bound(staleness):
    """It begins its second step after the others have gone as far as they can."""
    far = threading.Barrier(N)

    def program(peer, i):
        if i == 0:
            peer.start(peer.params).mixed()
            far.wait(60)
            return train(peer, i, steps=peer.step)
        # Neighbors may be `staleness` steps ahead of it; without a bound, any number.
        train(peer, i, steps=1 if staleness is None else 1 + staleness)
        if staleness is None:
            train(peer, i, steps=30)
        far.wait(60)
        return peer.trace

    _, *traces = together(program, staleness=staleness)
    assert traces[0][-1].step == (29 if staleness is None else 2)


@pytest.mark.parametrize(
    ("topology", "ahead", "waits"),
    # With random pairs, it is behind by fewer steps than there are matrices, and some
    # also wait for those that wait.
    [(PAIRS, 30, 1), (dj.topology.random_matching(N, 16), 14, N - 1)],
    ids=str,
)
def test_a_peer_that_was_silent_catches_up(topology, ahead, waits):
    """The others wait for it once. It then takes over the newest model and step."""
    far = threading.Barrier(N)

    def program(peer, i):
        params = peer.params
        for end in (2 if i == 0 else ahead, ahead + 30):
            while peer.step < end:
                pending = peer.start(params)
                gradient = params["x"] - TARGETS[i]
                # Peers that wait for a silent one are late themselves, but only by
                # moments, in which steps of common length do not run far ahead.
                time.sleep(0.05)
                params = {"x": pending.mixed()["x"] - 0.1 * gradient}
            if end <= ahead:
                far.wait(60)
        return peer.trace, params["x"]

    found = together(program, topology=topology, timeout=2.0)
    traces = [trace for trace, _ in found]
    first, second = [each for each in traces[0] if each.step >= 2][:2]
    assert (first.step, first.caught_up) == (2, True)
    assert second.step == max(first.steps.values()) >= ahead - 2
    assert not any(each.caught_up for trace in traces[1:] for each in trace)
    for i, trace in enumerate(traces[1:], 1):
        # The first step compiles.
        pauses = np.diff([each.seconds for each in trace if 0 < each.step < ahead])
        assert sum(pauses > 1.8) <= waits, f"peer {i} waited {pauses}"
    assert any(0 in each.steps for each in traces[1] if each.step > ahead)

    # The replay is the same.
    trace = dj.peers.arrange(traces)
    tx = dj.peers.replay(optax.sgd(0.1), topology, trace)
    expected = in_lock_step(tx, len(trace))
    np.testing.assert_allclose([x for _, x in found], expected, atol=2e-6)


def test_a_peer_that_was_cut_off_follows_the_others(board):
    """Although it took more steps than they did."""
    addresses, n = new_addresses(3), 3
    far, near, ahead = (threading.Barrier(n) for _ in range(3))
    followed = []

    def take(peer, x, steps):
        for _ in range(steps):
            x = peer.start(x).mixed()
        return x

    def run(i):
        options = {"index": i, "addresses": addresses}
        start = jnp.full(3, float(i))
        with dj.peers.Peer(start, dj.topology.complete(n), **options) as peer:
            x = take(peer, start, 5)
            far.wait(60)
            if i == 0:
                board.of(0).cut()
            near.wait(60)
            x = take(peer, x, 200 if i == 0 else 20)
            ahead.wait(60)
            board.of(0).is_cut = False
            limit = time.monotonic() + 20
            while not followed and time.monotonic() < limit:
                # Until they are connected, the others must not pass step 200.
                time.sleep(0.1)
                x = take(peer, x, 1)
                if i == 0 and peer.trace[-1].caught_up:
                    followed.append(peer.trace[-1])
            return x, peer.trace

    with ThreadPoolExecutor(n) as threads:
        found, traces = zip(*threads.map(run, range(n)), strict=True)
    assert followed
    assert followed[0].step > 200 > max(followed[0].steps.values())
    assert not any(each.caught_up for trace in traces[1:] for each in trace)

    # The replay is the same.
    trace = dj.peers.arrange(traces)
    tx = dj.peers.replay(optax.sgd(0.0), dj.topology.complete(n), trace)

    def alone(x):
        def step(carry, _):
            updates, state = tx.update(jnp.zeros(3), carry[1], carry[0])
            return (carry[0] + updates, state), None

        return lax.scan(step, (x, tx.init(x)), length=len(trace))[0][0]

    start = jnp.arange(float(n))[:, None] + jnp.zeros(3)
    expected = jax.vmap(alone, axis_name="workers")(start)
    np.testing.assert_allclose(found, expected, atol=1e-5)


def toward_a_thousand(peer, x, steps):
    """Minimizes the distance to 1000."""
    for _ in range(steps):
        pending = peer.start(x)
        x = pending.mixed() + 0.1 * (1000 - x)
        time.sleep(0.002)
    return x


@pytest.mark.parametrize("staleness", [0, None])
def test_a_peer_that_returns_follows_the_only_one_left(staleness):
    """The one that is left forgets the model of a dead neighbor, but not its own."""
    addresses = new_addresses(2)

    def peer(i):
        options = {"timeout": 2.0, "staleness": staleness}
        pair = dj.topology.complete(2)
        return dj.peers.Peer(np.zeros(2), pair, index=i, addresses=addresses, **options)

    def first(i):
        with peer(i) as one:
            return toward_a_thousand(one, one.params, 5)

    def returns():
        with peer(1) as one:
            return one.step, one.params, toward_a_thousand(one, one.params, 20)

    with ThreadPoolExecutor(1) as thread:
        early = thread.submit(first, 1)
        with peer(0) as left:
            x = toward_a_thousand(left, left.params, 5)
            early.result()
            x = toward_a_thousand(left, x, 150)
            np.testing.assert_allclose(x, 1000, rtol=1e-3)
            last_offered = left.step - 1
            late = thread.submit(returns)
            while not late.done():
                x = toward_a_thousand(left, x, 1)
                assert (x > 900).all()
        step, begins, ends = late.result()
    assert step >= last_offered == 154
    np.testing.assert_allclose(begins, 1000, rtol=1e-3)
    np.testing.assert_allclose(ends, 1000, rtol=1e-3)


@pytest.mark.parametrize("staleness", [0, None])
def test_peers_begin_together(staleness):
    """Although the neighbors of some of them are missing."""
    begun = {}

    def program(peer, i):
        begun[i] = time.monotonic(), peer.step
        # Peer 1 has met all of its neighbors, and trains.
        while i == 1 and len(begun) < N and time.monotonic() < begun[1][0] + 20:
            peer.start(peer.params).mixed()
            time.sleep(0.01)

    # The last peer is at another address: nobody ever meets it.
    addresses = new_addresses(2 * N)
    lists = [[*addresses[:3], addresses[3]]] * 3 + [addresses[4:]]
    options = {"staleness": staleness, "timeout": 1.0, "addresses": lists}
    together(program, **options, meet=[30.0] * 3 + [0.0])
    for i in (0, 2):
        assert begun[i][0] - begun[1][0] < 10
        assert begun[i][1] < 100


def test_a_peer_that_nobody_can_reach_says_so(caplog):
    addresses = new_addresses(3)
    lists = [addresses[:2], addresses[1:]]  # another address than the first one's
    pair = dj.topology.complete(2)
    together(train, topology=pair, addresses=lists, meet=0.2)
    for i, address in enumerate([addresses[0], addresses[2]]):
        expected = f"{i}, which listens on {address}, has never had a connection to"
        assert caplog.text.count(expected) == 1


def test_without_a_bound_the_last_models_are_used():
    """Not those whose steps are closest."""
    told, used = threading.Event(), threading.Event()

    def program(peer, i):
        if i == 0:
            for _ in range(10):
                peer.start(peer.params).mixed()
            told.set()
            used.wait(60)
            return None
        told.wait(60)
        for _ in range(3):
            pending = peer.start(peer.params)
            time.sleep(0.3)
            pending.mixed()
        used.set()
        return peer.trace[-1].steps

    pair = dj.topology.complete(2)
    assert together(program, topology=pair, staleness=None)[1] == {0: 9}


def test_a_timeout_may_be_longer_than_any_run():
    alone = {"index": 0, "addresses": ["127.0.0.1:0"], "timeout": 1e7}
    with dj.peers.Peer(jnp.ones(2), dj.topology.complete(1), **alone) as peer:
        np.testing.assert_array_equal(peer.start(peer.params).mixed(), 1)


@pytest.mark.parametrize(("bad", "error"), [("5", TypeError), (np.nan, ValueError)])
def test_the_timeout_of_a_call_must_be_a_number(bad, error):
    alone = {"index": 0, "addresses": ["127.0.0.1:0"]}
    with dj.peers.Peer(jnp.ones(2), dj.topology.complete(1), **alone) as peer:
        for valid in (-1.0, np.inf):
            pending = peer.start(peer.params)
            for call in (pending.mixed, peer.close):
                with pytest.raises(error, match="timeout must"):
                    call(bad)
            np.testing.assert_array_equal(pending.mixed(valid), 1)


def test_a_slower_neighbor_is_waited_for():
    """A peer waits at least as long as it has computed itself."""

    def program(peer, i):
        for _ in range(4):
            pending = peer.start({"x": jnp.full(5, float(i))})
            time.sleep(0.4 + 0.3 * i)
            pending.mixed()
        return [each.steps for each in peer.trace]

    pair = dj.topology.complete(2)
    one, two = together(program, topology=pair, timeout=0.1, staleness=0)
    assert one == [{1: step} for step in range(4)]
    assert two == [{0: step} for step in range(4)]


def test_a_neighbor_that_is_always_late_is_told(caplog):
    def program(peer, i):
        for _ in range(12 - 8 * i):
            pending = peer.start({"x": jnp.zeros(5)})
            time.sleep(0.6 * i)
            pending.mixed()

    pair = dj.topology.complete(2)
    together(program, topology=pair, timeout=0.05, staleness=0)
    assert (
        "continues without peer 1, which was too late for the third time" in caplog.text
    )


def test_without_a_missing_peer_the_others_go_on():
    """They keep the weight of the missing one for themselves."""

    def program(peer, i):
        if i == 0:
            return None
        pending = peer.start({"x": jnp.full(5, float(i))})
        return np.asarray(pending.mixed(0.5)["x"]), peer.trace[-1].steps

    # The first peer has left before the others begin.
    _, one, two, three = together(program, timeout=0.5, staleness=0)
    for (value, steps), expected, heard in (
        (one, (2 * 1 + 2) / 3, {2}),
        (two, (1 + 2 + 3) / 3, {1, 3}),
        (three, (2 * 3 + 2) / 3, {2}),
    ):
        assert set(steps) == heard
        np.testing.assert_allclose(value, expected, rtol=1e-6)
