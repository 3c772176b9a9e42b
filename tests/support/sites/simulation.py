"""Sites that run the real protocol on a store in memory, in simulated time."""

import collections
import hashlib
import heapq
import itertools
import random
from typing import NamedTuple

from decentral_jax.sites import _manifest, _member, _snapshots
from decentral_jax.sites._files import Change
from decentral_jax.sites._requests import (
    Compute,
    Create,
    Delete,
    Exists,
    Get,
    List,
    Oversized,
    Sleep,
    Together,
)

PERIOD, GRACE, POLL, SNAPSHOT_ROUNDS = 4, 20.0, 1.0, 3
# Crashes end at this time: sites that never live through a grace time end no round.
FAULTS_END = 300.0
SETTINGS = {"period": PERIOD}
NAN = b"NaN....."


def _hash(*values):
    return hashlib.sha256(repr(values).encode()).digest()


class HashMean:
    def __init__(self, weights, state):
        self.weights, self.state, self.parts = weights, state, {}

    def add(self, part, bodies):
        self.add_merged(part, b"".join(bodies))

    def add_merged(self, part, body):
        self.parts[part] = bytes(body)


class HashModel:
    """A model that depends on every byte of every change, and on their order."""

    section_bytes = 16
    new_sections = dict

    def __init__(self, parts, rounding=b""):
        self.part_bytes, self.merged_bytes = [8] * parts, [32] * parts
        self._rounding = rounding  # other processors merge to other bits

    def dump(self):
        return {0: self.state[:16], 1: self.state[16:]}

    def load(self, sections):
        self.state = sections[0] + sections[1]

    def is_finite(self, part, body):
        return bytes(body) != NAN

    def merge(self, changes, part, bodies):
        return _hash(changes, part, [*map(bytes, bodies)], self._rounding)

    def new_mean(self, weights):
        return HashMean(weights, self.state)

    def apply(self, changes, mean, step):
        assert mean.weights == [change.weight for change in changes]
        assert (mean.state, len(mean.parts)) == (self.state, len(self.part_bytes))
        self.state = _hash(self.state, step, changes, sorted(mean.parts.items()))


class Faults(NamedTuple):
    """Probabilities per request, and seconds."""

    crash: float = 0.0  # of the site, which starts again
    crash_of_all: float = 0.0
    stall: float = 0.0  # of the site, for up to ten times the grace
    lost_write: float = 0.0
    listing_delay: float = 0.0  # at most


class World:
    """Runs sites until all have ended, and notes what each has believed."""

    def __init__(self, seed=0, steps=40, quorum=1, faults=None, parts=2):
        self.random, self.faults = random.Random(seed), faults or Faults()
        self.steps, self.timing = steps, _member.Timing(quorum, GRACE, POLL)
        self.parts = parts
        self.now = 0.0
        self.files, self._listed_from = {}, {}
        self.ever_created = {}  # key -> all contents that it has had
        self.beliefs = {}  # round -> all (digest, model) that any site has had
        self.finals = []
        self.visits = []  # (site, round) at the start of each local training
        self.proposals = 0
        self.requests = []  # that read or write a file
        self.told = []  # (site, reason) whenever a site learns that it was left out
        self.downloads = collections.Counter()  # bytes of changes, by the site's letter
        self._queue, self._numbers = [], itertools.count()

    def add(self, name, at=0.0, **behavior):
        number = next(self._numbers)
        program = self._in_turns(self._site(f"{name}-{number}", **behavior))
        heapq.heappush(self._queue, (at, number, program, None, name, behavior))

    def add_program(self, program):
        """Adds something else than a site, in a world without crashes."""
        heapq.heappush(self._queue, (0.0, next(self._numbers), program, None, "", {}))

    def _in_turns(self, steps):
        """Yields a program's requests, with those of `Together` in random order."""
        answer = None
        while True:
            try:
                request = steps.send(answer)
            except StopIteration as end:
                return end.value
            if isinstance(request, Together):
                answer = yield from self._together(request.parts)
            else:
                answer = yield request

    def _together(self, parts):
        programs = [self._in_turns(part) for part in parts]
        results = [None] * len(programs)
        # Of each program that has not ended: when it continues, and with which request.
        pending = dict.fromkeys(range(len(programs)), (0.0, None))
        while pending:
            awake = [k for k, (at, _) in pending.items() if at <= self.now]
            if not awake:
                yield Sleep(min(at for at, _ in pending.values()) - self.now)
                continue
            k = self.random.choice(awake)
            _, request = pending.pop(k)
            if isinstance(request, Sleep):
                answer = self.now
            else:
                answer = None if request is None else (yield request)
            try:
                request = programs[k].send(answer)
            except StopIteration as end:
                results[k] = end.value
                continue
            seconds = request.seconds if isinstance(request, Sleep) else 0.0
            pending[k] = self.now + seconds, request
        return results

    def new_model(self):
        return HashModel(self.parts, self.random.randbytes(1))

    def _site(self, name, step_seconds=1.0, leaves_at=None, dies_at=None, spoil=None):
        # Each site has its own initial weights.
        first = {k: self.random.randbytes(16) for k in range(2)}
        manifest = yield from _manifest.agree_on_manifest(name, SETTINGS, first, POLL)
        member = _member.Member(name, manifest, self.new_model(), self.timing)
        yield from member.join(first)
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
            change = Change(name, "", position.step + steps, steps, steps, 0.0, {})
            parts = [(self.random.randbytes(n), steps) for n in member.model.part_bytes]
            if spoil:
                change, parts = spoil(change, parts)
            record = yield from member.contribute(change, parts.__getitem__)
            if name in record.left_out:
                self.told.append((name, record.left_out[name]))
            position = member.position
            if position.round % SNAPSHOT_ROUNDS == 0 and position.sites[:1] == [name]:
                sections = member.model.dump()
                yield from _snapshots.write_and_clean_up(name, position, sections, POLL)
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

        for _ in range(400_000):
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
                request = program.send(self._answer(request, site[0]))
            except StopIteration:
                continue
            wait = self.random.uniform(0, 0.02)
            wait += request.seconds if isinstance(request, Sleep) else 0
            wait += self.random.uniform(0, 10 * GRACE) if happens(faults.stall) else 0
            heapq.heappush(
                self._queue, (self.now + wait, number, program, request, *site)
            )
        raise AssertionError("the sites hang")

    def _answer(self, request, site):
        match request:
            case Sleep():
                return self.now
            case Get(key, max_bytes):
                self.requests.append(request)
                content = self.files.get(key)
                if key.startswith(("parts/", "merged/")):
                    self.downloads[site] += len(content or b"")
                return Oversized() if content and len(content) > max_bytes else content
            case Exists(key):
                return key in self.files
            case Create(key, content):
                self.requests.append(request)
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
                    and self._listed_from.get(key, 0) <= self.now
                ]
            case Delete(key):
                self.files.pop(key, None)
            case Compute(function):
                return function()
        return None
