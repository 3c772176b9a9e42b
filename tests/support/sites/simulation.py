"""Sites that run the real protocol on a store in memory, in simulated time.

Each has the real `Pacing` and `Background`. Arrays, threads, and the store are fakes.
"""

import collections
import concurrent.futures
import hashlib
import heapq
import itertools
import math
import random
import types
import unittest.mock
from typing import NamedTuple

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Change
from decentral_jax.sites._periodic import _pacing
from decentral_jax.sites._periodic._background import PeriodicBackground
from decentral_jax.sites._periodic._pacing import Pacing
from decentral_jax.sites._protocol import _member
from decentral_jax.sites._protocol._pacing import Action
from decentral_jax.sites._protocol._requests import (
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
from decentral_jax.sites._protocol._troubles import Troubles

PERIOD, GRACE, POLL, SNAPSHOT_ROUNDS = 4, 20.0, 1.0, 3
# Crashes end at this time: sites that never live through a grace time end no round.
FAULTS_END = 300.0
SETTINGS = {"period": PERIOD}
NAN = b"NaN....."
HUGE = 1e6  # the squared norm of a step that is too large; a usual one has 1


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
    compilations = list

    def __init__(self, parts, state, rounding):
        self.part_bytes, self.merged_bytes = [8] * parts, [32] * parts
        self.state = state
        self._rounding = rounding  # other processors merge to other bits

    @property
    def fragments(self):
        return [self]

    @property
    def most_unmerged(self):
        return files.MOST_UNMERGED

    def squared_norm(self):
        return 100.0

    def dump(self, momentum=True):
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


class Offer:
    """A change that a site has sent, and what the site believes has become of it."""

    def __init__(self, site, number, squared_norm, parts):
        self.site = site
        self.round = number
        self.squared_norm = squared_norm  # of each step
        self.parts = parts  # bodies and squared norms
        self.is_accepted = False
        self.has_diverged = None  # until the result is there


class OwnBytes:
    """Stands for `OwnChange`."""

    idle_rows = types.SimpleNamespace(note_round=lambda: None)
    offer = None  # the last one

    def compress(self, part):
        return self.offer.parts[part]

    def accept(self):
        self.offer.is_accepted = True

    def is_finite(self):
        return math.isfinite(self.offer.squared_norm)


class Job:
    """Stands for `Driver`: programs that run beside each other, and die together."""

    def __init__(self, world, letter="", behavior=None):
        self._world = world
        self.letter = letter
        self.troubles = Troubles()
        self.behavior = behavior
        self.seconds_per_byte = 0.0  # of its link, for parts of changes and means
        self.round_trip = 0.0  # seconds that each request to the store takes longer
        self.waiting = None  # the program that waits for any other one to end

    def start(self, steps, patience=None, at=None):
        future = concurrent.futures.Future()
        self._world.schedule(Program(self, self._world.in_turns(steps), future), at)
        return future

    def wait_until(self, condition):
        while not condition():
            yield Idle()

    def wait_for_uploads(self, background):
        """Waits for the snapshot and the kept models, as `close` does."""
        for upload in background._saving, *background._keeping:
            yield from self.wait_until(upload.done)


class Idle:
    """The request to wait until another program of the same job has ended."""


class Program(NamedTuple):
    job: Job
    steps: object
    future: concurrent.futures.Future


class SimulatedSite:
    """Stands for `Site`. Of its parameters, it knows only whether they are sound."""

    def __init__(self, world, job, name, overlap, spoil=None):
        self._world = world
        self._job = job
        self._name = name
        self._spoil = spoil
        self.pacing = Pacing(PERIOD, overlap, 0, world.steps)
        self.background = PeriodicBackground(name, job, world.timing)
        self.background.use_arrays(world.new_model(), OwnBytes())
        world.on_start(self)
        self._discard()

    def join(self):
        yield from self._job.wait_until(self.background.is_done)
        self.background.join(SETTINGS)
        yield from self._wait_for_model()

    def step(self):
        if self._world.happens(self._world.faults.divergence):
            self._squared_norm *= self._world.random.choice([math.nan, HUGE])
        self._world.on_step(self)
        self._steps += 1
        self.pacing.note_step()
        for action in self.pacing.after_step(*self.background.news()):
            yield from self._act(action)

    def finish(self):
        for action in self.pacing.finish():
            yield from self._act(action)
        yield from self._job.wait_for_uploads(self.background)

    def _act(self, action):
        match action:
            case Action.SEND | Action.SEND_EMPTY:
                self._send()
            case Action.WAIT:
                yield from self._wait_for_model()
            case Action.RECEIVE:
                yield from self._wait_for_model()
                if self.background.own.offer.has_diverged or not self._steps:
                    self._discard()
                assert self.pacing.unsent == self._steps
            case Action.DISCARD:
                self._discard()
            case Action.AGREE:
                assert self.background.is_done()
                # Other processors round differently.
                model = self.background.model
                model.state = self._world.random.randbytes(1) + model.state[1:]
                self.background.finish()

    def _discard(self):
        self._steps = 0
        self._squared_norm = 1.0

    def _send(self):
        own, steps = self.background.own, self._steps
        assert own.offer is None or own.offer.has_diverged is not None
        # A site that has just jumped sends one step later.
        assert self.pacing.unsent == steps <= PERIOD + 1
        change = Change(self._name, "", self.pacing.step, steps, steps, 0.0, {})
        parts = [
            (
                self._world.random.randbytes(length),
                steps * self._squared_norm * self._world.noise(),
            )
            for length in self.background.model.part_bytes
        ]
        if self._spoil:
            change, parts = self._spoil(change, parts)
        own.offer = Offer(self._name, self.pacing.round, self._squared_norm, parts)
        self._world.offers.append(own.offer)
        self.background.exchange(change)
        self._steps = 0

    def _wait_for_model(self):
        yield from self._job.wait_until(self.background.is_done)
        number, step, divergences = self.background.result()
        self.pacing.note_result(number, step, divergences)
        assert step <= self.pacing.step <= self._world.steps
        if offer := self.background.own.offer:
            offer.has_diverged = bool(divergences)
        self._world.note(self.background.member)


class Faults(NamedTuple):
    """Probabilities per request, and seconds."""

    crash: float = 0.0  # of the site, which starts again
    crash_of_all: float = 0.0
    stall: float = 0.0  # of one of its programs, for up to ten times the grace
    lost_write: float = 0.0
    listing_delay: float = 0.0  # at most
    divergence: float = 0.0  # per step


class World:
    """Runs sites until all have ended, and notes what each has believed."""

    kind_of_site = SimulatedSite

    def __init__(self, seed=0, steps=40, quorum=1, faults=None, parts=2, overlap=False):
        self.random, self.faults = random.Random(seed), faults or Faults()
        self.steps, self.timing = steps, _member.Timing(quorum, GRACE, POLL)
        self.parts = parts
        self.overlap = overlap  # of sites that do not say otherwise
        self.now = 0.0
        self.deadline = math.inf  # for the first site to finish
        self.files, self._listed_from = {}, {}
        self.ever_created = {}  # key -> all contents that it has had
        self.beliefs = {}  # round -> all (digest, model) that any site has had
        self.finals = []
        self.visits = {}  # site -> the rounds whose models it has had
        self.offers = []
        self.proposals = 0
        self.requests = []  # that read or write a file
        self.downloads = collections.Counter()  # bytes of changes, by the site's letter
        self._queue, self._numbers = [], itertools.count()
        self._jobs = []  # that have neither ended nor crashed

    def add(self, letter, at=0.0, **behavior):
        job = Job(self, letter, behavior)
        self._jobs.append(job)
        job.start(self._site(job, f"{letter}-{next(self._numbers)}", **behavior), at=at)

    def add_program(self, program):
        """Adds something else than a site, which never crashes."""
        self._jobs.append(Job(self))
        self._jobs[-1].start(program)

    def on_start(self, site):
        """Called before a site joins."""

    def on_step(self, site):
        """Called before each step of a site."""

    def on_write(self, request, site):
        """Called after each `Create` and `Delete`."""

    def schedule(self, program, at=None, request=None):
        at = self.now if at is None else at
        heapq.heappush(self._queue, (at, next(self._numbers), program, request))

    def in_turns(self, steps):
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
        programs = [self.in_turns(part) for part in parts]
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
        """Each site has its own initial weights."""
        return HashModel(
            self.parts, self.random.randbytes(32), self.random.randbytes(1)
        )

    def _site(
        self,
        job,
        name,
        step_seconds=1.0,
        overlap=None,
        leaves_at=None,
        dies_at=None,
        seconds_per_byte=0.0,
        round_trip=0.0,
        pauses=(),
        **options,
    ):
        """A user's training loop. `pauses` lengthen its first steps; inf hangs it."""
        overlap = self.overlap if overlap is None else overlap
        job.seconds_per_byte = seconds_per_byte
        job.round_trip = round_trip
        pauses = iter(pauses)
        site = self.kind_of_site(self, job, name, overlap, **options)
        yield from site.join()
        while not site.pacing.is_at_end:
            if site.pacing.round == leaves_at:
                yield from site.background.member.leave()
            if site.pacing.round in (leaves_at, dies_at):
                break
            if (pause := next(pauses, 0.0)) == math.inf:
                # Its background goes on, until somebody ends it after the run.
                while not self.finals:
                    yield Sleep(POLL)
                break
            yield Sleep(step_seconds + pause)
            yield from site.step()
        else:
            yield from site.finish()
            self.finals.append(site.background.model.state)
        self._jobs.remove(job)

    def noise(self):
        """Returns a factor by which the norms of sound changes differ."""
        return self.random.uniform(0.9, 1.1)

    def note(self, member):
        position = member.position
        self.visits.setdefault(member.site, set()).add(position.round)
        belief = position.digest, member.model.state[1:]
        self.beliefs.setdefault(position.round, set()).add(belief)

    def happens(self, probability):
        is_early = self.now < FAULTS_END
        return is_early and probability and self.random.random() < probability

    @unittest.mock.patch.object(_pacing, "SNAPSHOT_ROUNDS", SNAPSHOT_ROUNDS)
    def run(self):
        for _ in range(400_000):
            if not self._queue:
                assert not any(job.waiting for job in self._jobs), "a site hangs"
                return self
            at, _, program, request = heapq.heappop(self._queue)
            if program.job not in self._jobs or program.future.cancelled():
                continue
            self.now = at
            assert self.finals or at < self.deadline, "the run has not ended in time"
            if program.job.behavior is None:
                self._advance(program, request)
            elif self.happens(self.faults.crash_of_all):
                self._crash(*(x for x in self._jobs if x.behavior is not None))
            elif self.happens(self.faults.crash):
                self._crash(program.job)
            else:
                self._advance(program, request)
        raise AssertionError("the sites hang")

    def _crash(self, *jobs):
        for job in jobs:
            self._jobs.remove(job)
            at = self.now + self.random.uniform(0, GRACE)
            self.add(job.letter, at, **job.behavior)

    def _advance(self, program, request):
        """Answers a program's request, and schedules its next one."""
        job = program.job
        try:
            request = program.steps.send(self._answer(request, job.letter))
        except StopIteration as end:
            program.future.set_result(end.value)
            if job.waiting:
                self.schedule(job.waiting)
                job.waiting = None
            return
        if isinstance(request, Idle):
            job.waiting = program
            return
        wait = self.random.uniform(0, 0.02) * (request != Sleep(0.0))
        wait += request.seconds if isinstance(request, Sleep) else 0
        wait += 0 if isinstance(request, Sleep | Compute) else job.round_trip
        if job.seconds_per_byte:
            wait += job.seconds_per_byte * self._bytes_of_arrays(request)
        if self.happens(self.faults.stall):
            wait += self.random.uniform(0, 10 * GRACE)
        self.schedule(program, self.now + wait, request)

    def _bytes_of_arrays(self, request):
        """Returns a part's bytes; a merged part counts like one of a change."""
        if not isinstance(request, Get | Create):
            return 0
        is_there = isinstance(request, Create) or request.key in self.files
        return 8 * (is_there and request.key.startswith(("parts/", "merged/")))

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
                has_won = key not in self.files and not is_lost
                if has_won:
                    self.files[key] = content
                    self.ever_created.setdefault(key, set()).add(content)
                    delay = self.random.uniform(0, self.faults.listing_delay)
                    self._listed_from[key] = self.now + delay
                self.on_write(request, site)
                # The store may also deny a write that has won.
                return has_won and self.random.random() >= self.faults.lost_write
            case List(folder):
                return [
                    key.removeprefix(f"{folder}/")
                    for key in self.files
                    if key.startswith(f"{folder}/")
                    and self._listed_from.get(key, 0) <= self.now
                ]
            case Delete(key):
                self.files.pop(key, None)
                self.on_write(request, site)
            case Compute(function):
                return function()
        return None


def records(world):
    keys = sorted(key for key in world.files if key.startswith("rounds/"))
    assert keys == [files.record_key(k) for k in range(len(keys))]
    return [files.decode_record(world.files[key], k) for k, key in enumerate(keys)]


def contributors(world):
    """Returns the first letters of the sites of each round, such as "ab"."""
    return ["".join(x.site[0] for x in r.changes.values()) for r in records(world)]
