"""Peers that run the real protocol on a network in memory that is slow and fails.

Their models are NumPy vectors, and they only average. A piece has one entry.
"""

import collections
import functools
import hashlib
import math
import random
from typing import NamedTuple

import numpy as np

import decentral_jax as dj
from decentral_jax.peers import _last_model, _neighbor, _transfers
from decentral_jax.peers._last_model import Mean
from decentral_jax.peers._network import Network
from decentral_jax.peers._protocol import Adopt, Patience, Protocol
from decentral_jax.peers._rule import graph_of
from decentral_jax.peers._schedule import Graph, Pairs
from decentral_jax.peers._transfers import ArrayType, Layout, Snapshot
from decentral_jax.peers._wire import Piece

SIZE = 4
DETECTION = 5.0  # seconds after which a silent link is down
TICK = 0.5


def use_small_pieces(monkeypatch):
    for name, value in {"FRAME": 8, "PIECE": 8, "SMALL_BYTES": 8, "WINDOW": 32}.items():
        for module in _transfers, _neighbor:
            if hasattr(module, name):
                monkeypatch.setattr(module, name, value)


def digest_of(arrays):
    return hashlib.sha256(b"".join(x.tobytes() for x in arrays)).hexdigest()[:16]


def complete(number, staleness=0):
    return graph_of(dj.topology.complete(number), staleness)


def path(number, staleness=0):
    return graph_of(dj.topology.path(number), staleness)


class Step(NamedTuple):
    """An exchange of a peer."""

    step: int
    used: dict  # the steps of the models, by their senders
    waited: float
    ended_at: float
    adopted: bool = False


class World(Network):
    """A job. Change its attributes before `run`, or in what you plan with `at`."""

    def __init__(self, schedule, number=None, *, seed=0, size=SIZE, **options):
        super().__init__()
        self.schedule = schedule
        self.number = number or schedule.num_peers
        self.rng = random.Random(seed)
        self.size = size
        self.steps = 10
        self.compute = [1.0] * self.number  # seconds per step
        self.timeout = 10.0
        self.limit = math.inf  # as the argument of `Pending.mixed`
        self.meet = 60.0
        self.latency = 0.01, 0.01  # least and most seconds
        self.rate = collections.defaultdict(lambda: math.inf)  # bytes/s, by two peers
        self.loss = 0.0
        self.drops = lambda sender, receiver, message: False
        self.compresses = False
        self.has_outer = False
        self.finishes = False
        self.ignored = collections.defaultdict(set)  # by each peer, from its beginning
        self.not_finite = set()  # peers whose last models are not
        self.first_step = collections.defaultdict(int)  # as from a checkpoint
        self.begins = dict.fromkeys(range(self.number), 0.0)
        self.names = collections.defaultdict(lambda: "model")
        self.models = {i: np.arange(size) + 10.0 * i for i in range(self.number)}
        assert options.keys() <= vars(self).keys()
        vars(self).update(options)
        self.history = collections.defaultdict(list)
        self.begun_at = {}
        self.closing = {}  # seconds that each peer has needed to close
        self.results = {}
        self.sent = []  # times, senders, receivers, and messages
        self._offered = {}  # arrays, by process and step
        self._links = {}  # the links that work, each with an object of its own
        self._cut = collections.Counter()  # reasons for which a peer has no links
        self._free_at = collections.defaultdict(float)
        self._stopped_until = collections.defaultdict(float)
        self._wakes_at = {}
        self._plans = 0

    # What a test does.

    def at(self, time, action, *arguments):
        def act():
            self._plans -= 1
            action(*arguments)

        self._plans += 1
        self.later(time - self.now, act)
        return self

    def play(self, seconds=2000.0):
        """Runs the job, which must end."""
        for peer, time in self.begins.items():
            self.at(time, self.begin, peer)
        self._tick()
        self.run(lambda: self.now > seconds or not (self.programs or self._plans))
        phases = {i: self.protocols[i].phase for i in self.programs}
        assert not phases, f"these peers hang: {phases}"
        return self

    def begin(self, peer):
        """Starts a peer, or starts it again."""
        model = [ArrayType((self.size,), np.dtype("f8"))]
        layout = Layout(self.names[peer], model)
        origin = None
        if self.compresses:
            layout = layout._replace(change=[ArrayType((self.size,), np.dtype("f2"))])
            arrays = [self.models[peer]]
            origin = Snapshot(0, arrays, digest=digest_of(arrays))
        if self.has_outer:
            layout = layout._replace(handover_name="outer", handover=2 * model)
        process = self.rng.getrandbits(30)
        self.protocols[peer] = Protocol(peer, self.schedule, layout, process, origin)
        self.protocols[peer].ignored = self.ignored[peer]
        self.launch(peer, self._program(peer, self.protocols[peer]))
        self._connect_all()

    def kill(self, peer):
        if self.programs.pop(peer, None):
            self._waiting.pop(peer, None)
            self._stopped_until[peer] = 0.0
            self._disconnect(peer, seconds=0.0)

    def cut(self, peer, seconds):
        """Loses all messages from and to a peer. Everybody notices after a while."""
        self._cut[peer] += 1
        self._disconnect(peer, min(seconds, DETECTION))
        self.at(self.now + seconds, self._mend, peer)

    def stop(self, peer, seconds):
        """Suspends a peer."""
        self._stopped_until[peer] = self.now + seconds
        if seconds > DETECTION:
            self.cut(peer, seconds)

    def step_of(self, peer):
        return self.history[peer][-1].step if self.history[peer] else 0

    def adoptions(self):
        return {
            i: n for i, x in self.history.items() if (n := sum(s.adopted for s in x))
        }

    def bytes_sent(self, sender, receiver):
        messages = (x[3] for x in self.sent if x[1:3] == (sender, receiver))
        return sum(len(x.data) for x in messages if isinstance(x, Piece))

    # A peer's program, like that of `Peer`.

    def _program(self, peer, protocol):
        model = self.models[peer]
        public = model if self.compresses else None
        decision = yield protocol.meet(self.now, self.meet), self._patience()
        step = self.first_step[peer]
        if isinstance(decision, Adopt):
            model, step = self._adopt(peer, decision, 0.0)
            public = None
        self.begun_at[peer] = self.now
        may_be_common = not self.compresses and not isinstance(decision, Adopt)
        while step < self.steps:
            if self.has_outer:
                yield self.compute[peer]
            snapshot = Snapshot(step, [model])
            if public is not None:
                change = (model - public).astype("f2")
                snapshot = Snapshot(step, [public + change], [change])
            if self.compresses:
                (public,) = snapshot.arrays
            if may_be_common:
                snapshot = snapshot._replace(digest=digest_of([model]))
                may_be_common = False
            self._offered[protocol.process, step, False] = snapshot.arrays[0]
            exchange = protocol.start(snapshot, self.now)
            if not self.has_outer:
                yield self.compute[peer]
            since = self.now
            decision = yield exchange, self._patience(self.compute[peer], self.limit)
            if isinstance(decision, Adopt):
                model, step = self._adopt(peer, decision, self.now - since)
                public = None
                continue
            for j, held in decision.models.items():
                other = self._model_in(held)
                model = model + exchange.partners[j] * (other - snapshot.arrays[0])
                assert held.answer.step >= exchange.least
            used = {j: held.answer.step for j, held in decision.models.items()}
            self.history[peer].append(Step(step, used, self.now - since, self.now))
            self.models[peer] = model
            step += 1
            self._hand_over(protocol, step, model)
        if self.finishes:
            yield from self._finish(peer, protocol, model)
        since = self.now
        yield protocol.close(self.now), self._patience()
        self.closing[peer] = self.now - since
        self.later(0.0, functools.partial(self._disconnect, peer, None))

    def _patience(self, computed=0.0, limit=math.inf):
        seconds = max(self.timeout, computed) if limit == math.inf else limit
        return Patience(self.now, seconds, self.now + limit)

    def _model_in(self, held):
        """Returns what has arrived, which must be what was offered."""
        copy = held.copy
        while copy.changes and copy.changes[0][0] <= held.answer.step:
            copy.arrays = [copy.arrays[0] + copy.changes.popleft()[1][0]]
        key = held.answer.process, held.answer.step, len(copy.arrays) == 2
        assert copy.arrays[0].tobytes() == self._offered[key].tobytes()
        return copy.arrays[0]

    def _adopt(self, peer, decision, waited):
        model = self.models[peer] = self._model_in(decision.model)
        step = decision.model.answer.step
        used = {decision.leader: step}
        self.history[peer].append(Step(step, used, waited, self.now, adopted=True))
        self._hand_over(self.protocols[peer], step, model)
        return model, step

    def _hand_over(self, protocol, step, model):
        if self.has_outer:
            self._offered[protocol.process, step, True] = model
            protocol.hand_over(Snapshot(step, [model, model]), self.now)

    def _finish(self, peer, protocol, model):
        def average(means):
            counts = [mean.peers for mean in means]
            arrays = [np.average([x.arrays[0] for x in means], 0, counts)]
            return Mean(arrays, sum(counts), digest_of(arrays))

        own = None if peer in self.not_finite else [model]
        rounds = _last_model.agree(
            peer, self.schedule, own, lambda: protocol.present, average
        )
        arrived = None
        try:
            while True:
                exchange = protocol.fetch(*rounds.send(arrived), self.now)
                arrived = (yield exchange, Patience(0.0, math.inf)).models
        except StopIteration as end:
            self.results[peer] = end.value

    # The network.

    def send(self, sender, receiver, message):
        self.sent.append((self.now, sender, receiver, message))
        pair = sender, receiver
        link = self._links.get(pair)
        if link is None or self.rng.random() < self.loss or self.drops(*pair, message):
            return
        size = len(message.data) if isinstance(message, Piece) else 0
        leaves_at = max(self.now, self._free_at[pair]) + size / self.rate[pair]
        self._free_at[pair] = leaves_at
        # Messages keep their order.
        link[0] = max(link[0], leaves_at + self.rng.uniform(*self.latency)) + 1e-9

        def arrive():
            if not link[1]:
                self.deliver(sender, receiver, message)
                self.wake(receiver)

        self.later(link[0] - self.now, functools.partial(self._do, receiver, arrive))

    def resume(self, peer, program):
        self._do(peer, functools.partial(super().resume, peer, program))

    def _decide_again(self, peer):
        self._do(peer, functools.partial(super()._decide_again, peer))

    def wake_at(self, peer, time):
        if self._wakes_at.get(peer) != time:
            self._wakes_at[peer] = time
            super().wake_at(peer, time)

    def _do(self, peer, action):
        """Lets a peer do something as soon as it runs."""
        if self.now < self._stopped_until[peer]:
            again = functools.partial(self._do, peer, action)
            self.later(self._stopped_until[peer] - self.now + 1e-9, again)
        elif peer in self.programs:
            action()

    def _tick(self):
        for peer in list(self.programs):
            if self.now >= self._stopped_until[peer]:
                self.protocols[peer].tick(self.now)
                self.flush(peer)
        self.later(TICK, self._tick)

    def _mend(self, peer):
        self._cut[peer] -= 1
        self._connect_all()

    def _connect_all(self):
        running = [i for i in self.programs if not self._cut[i]]
        is_listed = isinstance(self.schedule, Graph)
        new = [
            (i, j)
            for i in running
            for j in (self.schedule.neighbors(i) if is_listed else running)
            if j != i and j in running and (i, j) not in self._links
        ]
        for pair in new:
            # The time of its last arrival, and whether what is on its way is lost.
            self._links[pair] = [self.now, False]
            self._free_at[pair] = self.now
        for i, j in new:
            self._do(i, functools.partial(self._notice, i, j, True))

    def _disconnect(self, peer, seconds):
        """Ends a peer's links; with None, after what is on its way has arrived."""
        for pair in [x for x in self._links if peer in x]:
            link = self._links.pop(pair)
            link[1] = seconds is not None
            sender, receiver = pair
            notice = functools.partial(self._notice, receiver, sender, False)
            delay = max(link[0] - self.now, 0) + 1e-9 if seconds is None else seconds
            self.later(delay, functools.partial(self._do, receiver, notice))

    def _notice(self, peer, other, is_up):
        protocol = self.protocols[peer]
        was_up = other in protocol.neighbors and protocol.neighbors[other].is_up
        if is_up != ((peer, other) in self._links):
            return
        # A new connection follows the end of the old one.
        for state in [False] * was_up + [True] * is_up:
            protocol.link_changed(other, state, self.now)
        self.flush(peer)
        self.wake(peer)


TOPOLOGIES = [
    dj.topology.complete(2),
    dj.topology.complete(3),
    dj.topology.path(3),
    dj.topology.ring(4),
    dj.topology.base_graph(4, 1),
    dj.topology.base_graph(5, 1),
]


def random_world(seed):
    """Returns a job with any graph and options, on a network with delays and losses."""
    rng = random.Random(seed)
    is_listed = rng.random() < 0.7
    if is_listed:
        schedule = graph_of(rng.choice(TOPOLOGIES), rng.choice([0, 0, 0, 2, None]))
    else:
        schedule = Pairs()
    number = schedule.num_peers if is_listed else rng.randint(2, 5)
    world = World(schedule, number, seed=seed, size=rng.choice([1, 1, 6]))
    world.compute = [rng.choice([0.3, 1.0, 1.0, 2.5]) for _ in range(number)]
    world.latency = 0.0, rng.choice([0.01, 0.3])
    world.loss = rng.choice([0.0, 0.02, 0.1])
    world.compresses = is_listed and rng.random() < 0.3
    world.has_outer = rng.random() < 0.3
    world.finishes = rng.random() < 0.3
    for i in range(number):
        for j in range(number):
            world.rate[i, j] = rng.choice([math.inf, math.inf, 30.0])
    return world


def add_failures(world):
    """Plans kills, stops, and partitions, and then some steps without any."""
    rng = world.rng
    world.timeout = rng.choice([1.0, 4.0, 10.0])
    world.meet = 10.0
    world.steps = math.inf
    world.begins = {i: rng.choice([0, 0, 0, 1, 12]) for i in range(world.number)}
    end = 13.0
    for peer in rng.sample(range(world.number), rng.randint(1, world.number)):
        time = world.begins[peer] + rng.uniform(0.01, 10)
        seconds = rng.choice([0.2, 3.0, 8.0, 14.0])
        kind = rng.choice([world.kill, world.stop, world.cut])
        if kind == world.kill:
            world.at(time, world.kill, peer).at(time + seconds, world.begin, peer)
        else:
            world.at(time, kind, peer, seconds)
        end = max(end, time + seconds)

    def calm():
        world.loss = 0.0
        world.timeout = 100.0
        world.limit = math.inf

    def set_last_step():
        world.steps = max(map(world.step_of, range(world.number))) + 12

    world.limit = rng.choice([math.inf] * 4 + [0.5])
    world.at(end, calm).at(end + 20, set_last_step)
