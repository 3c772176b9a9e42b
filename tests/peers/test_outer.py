"""Outer steps of peers: equal to DiLoCo, and alive if somebody is missing."""

import functools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral_jax as dj
from tests.support.peers.together import (
    ALONE,
    PAIRS,
    RING,
    TARGETS,
    N,
    in_lock_step,
    new_addresses,
    together,
)

pytestmark = pytest.mark.slow

COMPLETE, PERIOD, EXCHANGES = dj.topology.complete(N), 5, 6
OUTER = optax.sgd(0.7, momentum=0.6, nesterov=True)


def train(peer, i, exchanges=EXCHANGES, steps=PERIOD, tx=None, **options):
    """Trains on 0.5 ||x - target||^2, and returns the parameters."""
    tx = tx or optax.sgd(0.1, momentum=0.9)
    params = peer.params
    state = tx.init(params)

    @jax.jit
    def step(params, state):
        grads = {"x": params["x"] - TARGETS[i]}
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    while peer.step < exchanges:
        for _ in range(steps):
            params, state = step(params, state)
        params = peer.start(params, **options).mixed()
    return np.asarray(params["x"])


@pytest.mark.parametrize("topology", [COMPLETE, PAIRS], ids=str)
def test_equals_diloco(topology):
    found = together(train, topology=topology, outer=OUTER)
    tx = optax.sgd(0.1, momentum=0.9)
    tx = dj.diloco(tx, period=PERIOD, outer=OUTER, topology=topology)
    expected = in_lock_step(tx, PERIOD * EXCHANGES)
    np.testing.assert_allclose(found, expected, atol=1e-5)


def go_on(peer, x, seen, done):
    """Moves by 1 in local steps, and notes the model after each exchange."""
    limit = time.monotonic() + 60
    while not done(peer) and time.monotonic() < limit:
        time.sleep(0.02)
        x = peer.start(x + 1).mixed()
        seen[peer.step] = float(x[0])
    return x


@pytest.mark.parametrize("how", ["killed", "stopped"])
def test_a_peer_that_was_away_continues_with_the_others(how):
    """The program does nothing for it. The trace tells of it."""
    addresses, n = new_addresses(3), 3
    far, back = threading.Barrier(n), threading.Event()
    make = functools.partial(
        dj.peers.Peer,
        np.zeros(2),
        dj.topology.complete(n),
        addresses=addresses,
        timeout=0.5,
        outer=OUTER,
    )

    def run(i):
        seen = {}
        peer = make(index=i)
        x = go_on(peer, peer.params, seen, lambda peer: peer.step >= (40 if i else 5))
        if i == 0 and how == "killed":
            peer.close(0)
        far.wait(60)
        if i == 0 and how == "killed":
            peer = make(index=i)
            x = peer.params
        if i == 0:
            seen.clear()
            x = go_on(peer, x, seen, lambda _: len(seen) >= 20)
            back.set()
        go_on(peer, x, seen, lambda _: back.is_set())
        peer.close()
        return seen, peer.trace

    with ThreadPoolExecutor(n) as threads:
        (away, *others), traces = zip(*threads.map(run, range(n)), strict=True)
    if how == "stopped":
        assert dj.peers.arrange(traces).joins.any(0).tolist() == [True, False, False]
    assert min(away) > 30
    for seen in others:
        apart = [abs(away[step] - seen[step]) for step in away.keys() & seen.keys()]
        assert len(apart) > 10
        # In each exchange, all move by almost two.
        assert max(apart) < 3


def test_peers_that_join(monkeypatch):
    """One comes later. Each pair takes the same outer steps."""
    monkeypatch.setenv("DECENTRAL_JAX_KEY", "1a" * 32)
    [address] = new_addresses(1)
    begun, end = threading.Event(), threading.Event()

    def run(is_late):
        if is_late:
            begun.wait(60)
        options = {"join": address, "meet": 30.0, "timeout": 20.0, "outer": OUTER}
        with dj.peers.Peer(np.zeros(2), **options) as peer:
            seen, first = {}, peer.step
            x = go_on(peer, peer.params, seen, lambda peer: peer.step >= first + 30)
            begun.set()
            x = go_on(peer, x, seen, lambda peer: peer.step >= first + 50)
            if is_late:
                end.set()
            go_on(peer, x, seen, lambda _: end.is_set())
            return first, seen

    with ThreadPoolExecutor(3) as threads:
        (first, late), *early = threads.map(run, [True, False, False])
    for _, seen in early:
        apart = [abs(late[step] - seen[step]) for step in late.keys() & seen.keys()]
        assert len(apart) > 10
        assert max(apart) < 5
    assert first > 0


def test_the_exchange_after_a_checkpoint_begins_anew():
    """The peer does not know at which model the local steps began."""

    def program(peer, i):
        peer.step = 7
        first = peer.start({"x": jnp.full(5, 10.0 + i)}).mixed()["x"]
        return first, peer.start({"x": first + 1}).mixed()["x"]

    for first, second in together(program, topology=COMPLETE, outer=OUTER):
        np.testing.assert_allclose(first, 11.5, rtol=1e-6)
        np.testing.assert_allclose(second, 11.5 + 0.7 * 1.6, rtol=1e-6)


def test_small_steps_of_models_in_half_precision_add_up():
    """And local steps that have failed change nothing."""

    def program(peer, i):
        x = peer.params
        for _ in range(8):
            assert x.dtype == jnp.bfloat16
            x = x + jnp.bfloat16(0.0078125 if i == 0 else 0)
            x = peer.start(x * jnp.nan if i == 3 else x).mixed()
        return np.asarray(x.astype(jnp.float32))

    options = {"params": jnp.ones(3, jnp.bfloat16), "outer": optax.sgd(1.0)}
    found = together(program, topology=COMPLETE, **options)
    # Each exchange moves the model by a quarter of the least step of the dtype.
    np.testing.assert_array_equal(found, 1 + 2 * 0.0078125)


@pytest.mark.parametrize(
    ("topology", "compressor"),
    [
        (COMPLETE.lazy(0.5), dj.compression.sign()),
        (RING.lazy(0.2), dj.compression.top_k(k=5)),
    ],
    ids=["sign", "top_k"],
)
def test_learns_with_compressed_changes(topology, compressor):
    """Although only one peer has data."""
    exchanges, size = 60, 50
    target = np.random.default_rng(0).normal(size=size).astype(np.float32)
    local_steps = jax.jit(lambda x: x + 0.4 * (target - x))

    def program(peer, i):
        x = peer.params
        while peer.step < exchanges:
            x = peer.start(x if i else local_steps(x)).mixed()
        return np.linalg.norm(x - target), peer.received

    options = {"params": jnp.zeros(size), "outer": OUTER, "compressor": compressor}
    errors, received = zip(
        *together(program, topology=topology, **options), strict=True
    )
    assert max(errors) < 0.05 * np.linalg.norm(target)
    assert max(received) < 0.25 * exchanges * 2 * 4 * size


def test_weights_of_models():
    """On a complete graph, one exchange gives the weighted mean, and elsewhere many."""
    weights = np.array([1.0, 2.0, 3.0, 0.5])

    def program(peer, i, steps):
        x = {"x": jnp.full(5, float(i))}
        for _ in range(steps):
            x = peer.start(x, weight=weights[i]).mixed()
        return x["x"]

    mean = np.average(np.arange(4), weights=weights)
    for topology, steps in (COMPLETE, 1), (RING, 50), (PAIRS.lazy(0.8), 70):
        found = together(functools.partial(program, steps=steps), topology=topology)
        np.testing.assert_allclose(found, mean, rtol=1e-3)


def test_weights_count_alike_if_a_peer_is_missing():
    def program(peer, i):
        x = {"x": jnp.full(5, float(i))}
        for _ in range(30 * (i < 2)):
            x = peer.start(x, weight=1 + 8 * i).mixed()
        return x["x"]

    found = together(program, topology=dj.topology.complete(3))
    np.testing.assert_allclose(found[:2], 0.9, rtol=1e-3)


def test_a_small_radius_moves_a_large_model_in_half_precision():
    """Each entry's share of the move is less than half its precision."""

    def program(peer, i):
        x = jnp.full(10_000, 1.0 + 0.5 * i, jnp.bfloat16)
        for _ in range(20):
            x = peer.start(x).mixed()
        return x.astype(jnp.float32).mean()

    zeros, pair = jnp.zeros(10_000, jnp.bfloat16), dj.topology.complete(2)
    found = together(program, topology=pair, params=zeros, radius=0.3)
    np.testing.assert_allclose(found, [1.03, 1.47], atol=2e-3)


def test_a_model_far_away_is_clipped():
    def program(peer, i):
        x = jnp.full(5, (0.0, 0.1, 1e6, 1e30)[i])
        return np.asarray(peer.start({"x": x}).mixed()["x"])

    near, _, _, _ = together(program, topology=COMPLETE, radius=1.0)
    np.testing.assert_allclose(near, (0.1 + 1 / np.sqrt(5)) / 4, rtol=1e-5)


def test_a_peer_can_be_ignored():
    """The others neither wait for it, nor use its model, nor follow its wrong step."""
    ignored = threading.Barrier(N)

    def program(peer, i):
        x = {"x": jnp.full(5, float(i))}
        if i == 3:
            x = peer.start(x).mixed()
            ignored.wait(60)
            peer.step = 100
            peer.start({"x": jnp.full(5, 1e3)}).mixed(1.0)
            return None
        x = peer.start(x).mixed()
        # They still wait for its second model when they decide to ignore it.
        x = peer.start(x).mixed(0.1)
        peer.ignored.add(3)
        ignored.wait(60)
        for _ in range(10):
            time.sleep(0.05)
            x = peer.start(x).mixed()
        assert [each.step for each in peer.trace] == list(range(12))
        assert [3 in each.steps for each in peer.trace] == [True] + 11 * [False]
        return x["x"][0]

    # When peer 3 ends, it waits in vain for others to ask for its model.
    timeout = [60.0, 60.0, 60.0, 1.0]
    found = together(program, topology=COMPLETE, timeout=timeout)[:3]
    np.testing.assert_allclose(found, 1.5, rtol=1e-5)


def test_weights_are_not_recorded(tmp_path):
    with (
        dj.peers.Peer(jnp.zeros(1), record=tmp_path, **ALONE) as peer,
        pytest.raises(ValueError, match="weight must be 1 with record"),
    ):
        peer.start(peer.params, weight=2.0)


def run_alone(outer, x, first, last, state=None):
    """Returns the models after each exchange, and the last outer state."""
    models = [x]
    with dj.peers.Peer(jnp.zeros(2), outer=outer, **ALONE) as peer:
        peer.step = first
        if state is not None:
            peer.outer_state = state
        while peer.step < last:
            models.append(peer.start(models[-1] + 1).mixed())
        return models, peer.outer_state


def test_a_saved_outer_state_continues_the_run():
    outer = optax.sgd(optax.linear_schedule(0.7, 0.1, 10), momentum=0.9, nesterov=True)
    whole, _ = run_alone(outer, jnp.zeros(2), 0, 10)
    first, state = run_alone(outer, jnp.zeros(2), 0, 5)
    second, _ = run_alone(outer, first[-1], 5, 10, jax.device_get(state))
    np.testing.assert_array_equal(second, whole[5:])
    with pytest.raises(ValueError, match="outer_state must have the shapes"):
        run_alone(OUTER, first[-1], 5, 10, state)
    with pytest.raises(ValueError, match="must be None for a peer without outer"):
        run_alone(None, first[-1], 5, 10, state)


@pytest.mark.parametrize("sgd", [optax.sgd, optax.inject_hyperparams(optax.sgd)])
def test_an_outer_schedule_follows_the_step_without_a_state(sgd):
    models, _ = run_alone(sgd(optax.linear_schedule(1.0, 0.0, 10)), jnp.zeros(2), 7, 10)
    np.testing.assert_allclose(np.diff(models, axis=0)[1:, 0], [0.2, 0.1], atol=1e-6)


class Counting(NamedTuple):
    ticks: jax.Array


class Scheduled(Counting):
    schedules = ("ticks",)


@pytest.mark.parametrize(("kind", "first"), [(Counting, 1.0), (Scheduled, 0.2)])
def test_a_counter_of_ones_own_is_moved_if_its_state_names_it(kind, first):
    def update(updates, state, params):
        rate = 1 - state.ticks.astype(jnp.float32) / 10
        return -rate * updates, kind(state.ticks + 1)

    outer = optax.GradientTransformation(lambda _: kind(jnp.int32(0)), update)
    models, _ = run_alone(outer, jnp.zeros(2), 7, 9)
    np.testing.assert_allclose(models[2] - models[1], first, atol=1e-6)


@pytest.mark.parametrize("other", ["same", "with a key", "another"])
def test_a_newcomer_gets_the_model_and_the_momentum(other):
    """With another outer optimizer, it gets the model only."""
    addresses, turn = new_addresses(2), threading.Barrier(2)
    first = OUTER
    if other == "with a key":
        keeps_a_key = optax.identity()._replace(init=lambda _: jax.random.key(0))
        first = optax.chain(keeps_a_key, OUTER)

    def run(i):
        outer = optax.sgd(1.0) if i and other == "another" else first
        given = {"index": i, "addresses": addresses, "meet": 30.0 * i, "outer": outer}
        if i:
            turn.wait(60)
        with dj.peers.Peer(jnp.zeros(2), dj.topology.complete(2), **given) as peer:
            x = peer.params
            for last in 5, 8:
                while peer.step < last:
                    x = peer.start(x + 1).mixed()
                if last == 5 and not i:
                    turn.wait(60)
                turn.wait(60)
            return x, [heard.step for heard in peer.trace]

    with ThreadPoolExecutor(2) as threads:
        (old, _), (new, steps) = threads.map(run, range(2))
    assert steps == [5, 5, 6, 7]
    assert new[0] > 10
    assert np.allclose(old, new) == (other != "another")


@pytest.mark.parametrize(
    ("topology", "outer", "kappa"),
    [
        (COMPLETE, OUTER, "0.5"),
        (RING, OUTER, "0.37"),
        (COMPLETE.lazy(0.5), OUTER, None),
        (RING.lazy(0.37), OUTER, None),
        (COMPLETE, optax.sgd(optax.constant_schedule(1.0)), None),
    ],
)
def test_fast_mixing_of_compressed_changes_is_refused(topology, outer, kappa):
    given = {"index": 0, "addresses": new_addresses(N), "meet": 0.0, "outer": outer}
    codec = dj.compression.sign()
    if kappa:
        with pytest.raises(ValueError, match=rf"pass topology\.lazy\({kappa}\)"):
            dj.peers.Peer(jnp.zeros(2), topology, compressor=codec, **given)
        topology = topology.lazy(float(kappa))
    dj.peers.Peer(jnp.zeros(2), topology, compressor=codec, **given).close()
