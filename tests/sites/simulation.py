"""Sites that run the real protocol on a store in memory, in simulated time."""

import hashlib
import heapq
import itertools
import random
from typing import NamedTuple

from decentral_jax.sites import _member
from decentral_jax.sites._files import Change
from decentral_jax.sites._requests import Create, Delete, Exists, Get, List, Sleep

PERIOD, GRACE, POLL, SNAPSHOT_ROUNDS = 4, 20.0, 1.0, 3
# Crashes end at this time: sites that never live through a grace time end no round.
FAULTS_END = 300.0
SETTINGS = {"period": PERIOD}
NAN = b"NaN....."


class HashModel:
    """A model that depends on every byte of every change, and on their order."""

    change_bytes, snapshot_bytes = 8, 32

    def dump(self):
        return self.state

    def load(self, body):
        self.state = bytes(body)

    def is_finite(self, body):
        return bytes(body) != NAN

    def apply(self, changes, step):
        text = repr([self.state, step, [(x, bytes(body)) for x, body in changes]])
        self.state = hashlib.sha256(text.encode()).digest()


class Faults(NamedTuple):
    """Probabilities per request, and seconds."""

    crash: float = 0.0  # of the site, which starts again
    crash_of_all: float = 0.0
    stall: float = 0.0  # of the site, for up to ten times the grace
    lost_write: float = 0.0
    listing_delay: float = 0.0  # at most


class World:
    """Runs sites until all have ended, and notes what each has believed."""

    def __init__(self, seed=0, steps=40, quorum=1, faults=None):
        self.random, self.faults = random.Random(seed), faults or Faults()
        self.steps, self.timing = steps, _member.Timing(quorum, GRACE, POLL)
        self.now = 0.0
        self.files, self._listed_from = {}, {}
        self.ever_created = {}  # key -> all contents that it has had
        self.beliefs = {}  # round -> all (digest, model) that any site has had
        self.finals = []
        self.visits = []  # (site, round) at the start of each local training
        self.proposals = 0
        self._queue, self._numbers = [], itertools.count()

    def add(self, name, at=0.0, **behavior):
        number = next(self._numbers)
        program = self._site(f"{name}-{number}", **behavior)
        heapq.heappush(self._queue, (at, number, program, None, name, behavior))

    def _site(self, name, step_seconds=1.0, leaves_at=None, dies_at=None, spoil=None):
        first = self.random.randbytes(32)  # each site has its own initial weights
        manifest = yield from _member.agree_on_manifest(SETTINGS, lambda: first, POLL)
        member = _member.Member(name, manifest, HashModel(), self.timing)
        yield from member.join()
        while (position := self._note(member)).step < self.steps:
            if position.round == leaves_at:
                yield from member.leave()
            if position.round in (leaves_at, dies_at):
                return
            steps = 0
            while steps < min(PERIOD, self.steps - position.step):
                yield Sleep(step_seconds)
                steps += 1
                if (yield from member.others_are_ready()):
                    break
            change = Change(name, position.digest, steps, steps, steps, {})
            offer = change, self.random.randbytes(8)
            yield from member.contribute(*(spoil(*offer) if spoil else offer))
            number, sites = member.position.round, member.position.sites
            if number % SNAPSHOT_ROUNDS == 0 and sites[:1] == [name]:
                yield from _member.save_snapshot(number, member.snapshot(), POLL)
        # Other processors round differently.
        member.model.state = self.random.randbytes(1) + member.model.state[1:]
        yield from member.finish()
        self.finals.append(member.model.state)

    def _note(self, member):
        position = member.position
        self.visits.append((member.site, position.round))
        belief = position.digest, member.model.state[1:]
        self.beliefs.setdefault(position.round, set()).add(belief)
        return position

    def run(self):
        faults = self.faults

        def happens(probability):
            is_early = self.now < FAULTS_END
            return is_early and probability and self.random.random() < probability

        for _ in range(60_000):
            if not self._queue:
                return self
            if happens(faults.crash_of_all):
                dead, self._queue = self._queue, []
                for *_, name, behavior in dead:
                    self.add(name, self.now + self.random.uniform(0, GRACE), **behavior)
            self.now, number, program, request, *site = heapq.heappop(self._queue)
            if happens(faults.crash):
                self.add(site[0], self.now + self.random.uniform(0, GRACE), **site[1])
                continue
            try:
                request = program.send(self._answer(request))
            except StopIteration:
                continue
            wait = self.random.uniform(0, 0.02)
            wait += request.seconds if isinstance(request, Sleep) else 0
            wait += self.random.uniform(0, 10 * GRACE) if happens(faults.stall) else 0
            heapq.heappush(
                self._queue, (self.now + wait, number, program, request, *site)
            )
        raise AssertionError("the sites hang")

    def _answer(self, request):
        match request:
            case Get(key, max_bytes):
                content = self.files.get(key)
                return b"" if content and len(content) > max_bytes else content
            case Exists(key):
                return key in self.files
            case Create(key, content):
                self.proposals += key.startswith("rounds/")
                is_lost = self.random.random() < self.faults.lost_write
                if key not in self.files and not is_lost:
                    self.files[key] = content
                    self.ever_created.setdefault(key, set()).add(content)
                    delay = self.random.uniform(0, self.faults.listing_delay)
                    self._listed_from[key] = self.now + delay
            case List(folder):
                return [
                    key.removeprefix(f"{folder}/")
                    for key in self.files
                    if key.startswith(f"{folder}/")
                    and self._listed_from[key] <= self.now
                ]
            case Delete(key):
                self.files.pop(key, None)
            case Sleep():
                return self.now
        return None
