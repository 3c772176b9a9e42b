"""Sites without a period in the world of `simulation`.

Each has the real `StreamingPacing`, `StreamingBackground`, and `Pace`.
"""

import collections
import math
import unittest.mock

from decentral_jax.sites._files import Change
from decentral_jax.sites._protocol import _claims, _division, _streaming_member
from decentral_jax.sites._protocol._pacing import Action
from decentral_jax.sites._protocol._requests import Sleep
from decentral_jax.sites._protocol._starts import Start, Starts
from decentral_jax.sites._protocol._streaming_pacing import (
    Forget,
    Receive,
    Send,
    StreamingPacing,
)
from decentral_jax.sites._runtime._streaming_background import StreamingBackground
from tests.support.sites.simulation import HUGE, HashModel, World, records


class HashFragment(HashModel):
    """Its rounds change the state of the whole model, and so must keep their order."""

    agreement = 0.5

    def __init__(self, model, number):
        self._model = model
        self._number = number
        # Each fragment has another number of parts.
        self.part_bytes = model.part_bytes + [8] * number
        self.merged_bytes = [32] * len(self.part_bytes)
        self._rounding = model._rounding

    @property
    def state(self):
        return self._model.state

    @state.setter
    def state(self, value):
        self._model.state = value


class FragmentedModel(HashModel):
    fragments = ()

    def __init__(self, count, *arguments):
        super().__init__(*arguments)
        self.fragments = [HashFragment(self, number) for number in range(count)]


class Offer:
    """Stands for the `Offer` of `OwnFragments`."""

    def __init__(self, site, number, parts):
        self.site = site
        self.round = number
        self.parts = parts  # bodies and squared norms
        self.is_accepted = False
        self.reads = set()  # its examples' places, each with the time of the step

    def compress(self, part):
        return self.parts[part]

    def accept(self):
        self.is_accepted = True

    def is_finite(self):
        return all(math.isfinite(norm) for _, norm in self.parts)


class OwnOffers:
    def __init__(self):
        self.offers = {}
        self.starts = Starts()

    def keep_start(self, number, missed_round):
        self.starts.add(Start(missed_round, number, "params"))


class ObservedBackground(StreamingBackground):
    """Tells the world of each model that it has."""

    def _note(self, *arguments, **options):
        self.world.note(self.member)
        if self.reading:
            rounds = sum(key.startswith("rounds/") for key in self.world.files)
            counts = self.reading.claims.settled.held, self.world.counted.get(rounds, 0)
            self.world.counted[rounds] = max(counts)
        super()._note(*arguments, **options)


class StreamingSite:
    """Stands for `Site` and `Stream`. It knows only whether each fragment is sound."""

    def __init__(
        self,
        world,
        job,
        name,
        overlap,
        bytes_per_hour=math.inf,
        batch_size=None,
        sound_steps=math.inf,
    ):
        self._batch_size = batch_size
        self._sound_steps = sound_steps  # after which it computes only NaN
        self._world = world
        self._job = job
        self._name = name
        self.pacing = StreamingPacing(world.fragments, overlap, 0, world.steps)
        self.background = ObservedBackground(
            name, job, world.timing, overlap, bytes_per_hour, lambda: world.now
        )
        self.background.world = world
        self.background.use_arrays(world.new_model(), OwnOffers())
        world.on_start(self)
        self._squared_norms = [1.0] * world.fragments
        self._unchecked = 0  # steps
        self._last_time = None
        self._has_stepped = False
        self._read = world.read[name] = []  # places of examples
        self._unsent = [set() for _ in range(world.fragments)]  # as `Offer.reads`

    def join(self):
        yield from self._job.wait_until(self.background.is_done)
        self.background.join({"period": None, "num_steps": self._world.steps})
        yield from self._act(Action.WAIT)
        if self._world.passes:
            yield from self._begin_reading()

    def _begin_reading(self):
        passes = self._world.passes
        self.background.claim(
            passes._replace(batch_size=self._batch_size or passes.batch_size)
        )
        self._hear()
        while not self.pacing.has_heard_of_batches:
            yield from self._act(Action.LOOK)
        for action in self.pacing.await_first_batch():
            yield from self._act(action)

    def _use_batch(self):
        assert self.pacing.batch is not None
        if self.pacing.use_batch():
            places = [x for ends in self.pacing.batch for x in range(*ends)]
            assert len(places) == (self._batch_size or self._world.passes.batch_size)
            places = [x for x in places if x < self._world.passes.places]
            self._read += places
            for reads in self._unsent:
                reads.update((place, self._world.now) for place in places)
            if self._world.poison in places:
                self._squared_norms = [math.nan] * self._world.fragments
            self.background.reading.claims.stock.note_step()

    def step(self):
        if self._world.happens(self._world.faults.divergence):
            factor = self._world.random.choice([math.nan, HUGE])
            self._squared_norms = [factor * x for x in self._squared_norms]
        self._sound_steps -= 1
        if self._sound_steps < 0:
            self._squared_norms = [math.nan] * self._world.fragments
        self._world.on_step(self)
        self._unchecked += 1
        self._world.steps_taken[self._job.letter] += 1
        if self._world.passes:
            self._use_batch()
        self.pacing.note_step()
        self._hear(self._world.now - self._last_time if self._has_stepped else None)
        self._has_stepped = True
        for action in self.pacing.after_step():
            yield from self._act(action)

    def finish(self):
        if reading := self.background.reading:
            reading.end()
        for action in self.pacing.finish():
            yield from self._act(action)
        if reading:
            reading.claims.is_leaving = True
        yield from self._job.wait_for_uploads(self.background)

    def _hear(self, step_seconds=None):
        state = self.pacing.step, step_seconds, self.pacing.is_finishing
        self.pacing.note_news(self.background.news(*state))
        assert self.pacing.step <= self._world.steps
        self._last_time = self._world.now

    def _act(self, action):
        offers, starts = self.background.own.offers, self.background.own.starts
        match action:
            case Action.CHECK:
                self.pacing.note_weight(self._unchecked)
                self._unchecked = 0
            case Send(number, steps, weight, batches):
                self._send(number, steps, weight, batches)
            case Receive(fragment, kept, carries_over):
                offer = offers.pop(fragment, None)
                # Without what was sent, a site cannot tell which steps came after it.
                assert not kept or (starts.first(fragment) if carries_over else offer)
                starts.note_received(fragment)
                if carries_over and offer:
                    assert not offer.is_accepted
                    self._unsent[fragment] |= offer.reads
                if not kept:
                    self._squared_norms[fragment] = 1.0
                    self._unsent[fragment] = set()
            case Forget(fragment):
                offers.pop(fragment, None)
                starts.note_received(fragment)
            case Action.LOOK:
                seconds = max(self.background.pace.tick, 0.25)
                self._world.waited[self._job.letter] += seconds
                if self._read and self.pacing.batch is None:
                    self._world.without_batch.append(self._world.now)
                yield Sleep(seconds)
                self._hear()
            case Action.WAIT:
                yield from self._job.wait_until(self.background.is_done)
                self._hear()
            case Action.AGREE:
                self.background.finish()

    def _send(self, number, steps, weight, batches):
        fragment = number % self._world.fragments
        assert weight == steps
        assert fragment not in self.background.own.offers
        parts = [
            (
                self._world.random.randbytes(length),
                steps * self._squared_norms[fragment] * self._world.noise(),
            )
            for length in self.background.model.fragments[fragment].part_bytes
        ]
        offer = self.background.own.offers[fragment] = Offer(self._name, number, parts)
        offer.reads, self._unsent[fragment] = self._unsent[fragment], set()
        self._world.offers.append(offer)
        change = Change(self._name, "", self.pacing.step, steps, weight, 0.0, {})
        self.background.offer(number, change, self.pacing.delay, batches)


class StreamingWorld(World):
    """A world of sites without a period."""

    kind_of_site = StreamingSite
    renewal = 3.0  # seconds; shorter than the real ones, as the runs are

    def __init__(self, *arguments, fragments=3, overlap=True, passes=None, **options):
        super().__init__(*arguments, overlap=overlap, **options)
        self.fragments = fragments
        self.passes = passes  # if the sites divide their data
        self.poison = None  # the place of an example that gives NaN
        self.read = {}  # places, by site
        self.counted = {}  # by a number of rounds, the most examples in any status
        self.without_batch = []  # times at which a further step has waited for one
        # By the letter of a site.
        self.steps_taken = self.downloads.copy()
        self.waited = self.downloads.copy()  # seconds

    def new_model(self):
        first, rounding = self.random.randbytes(32), self.random.randbytes(1)
        return FragmentedModel(self.fragments, self.parts, first, rounding)

    def places_in_model(self):
        """Counts each one's steps that all fragments have got; checks each status."""
        offers = {(x.round, x.site): x for x in self.offers}
        reached = [set() for _ in range(self.fragments)]
        for number, record in enumerate(records(self)):
            for change in record.changes.values():
                reached[number % self.fragments] |= offers[number, change.site].reads
            whole = collections.Counter(x for x, _ in set.intersection(*reached))
            assert self.counted.get(number + 1, 0) <= len(whole)
        return whole

    def last_division(self):
        last = max(key for key in self.files if key.startswith("claims/"))
        return _division.decode(self.files[last])

    def check_data(self):
        """Each example is in the model, unless it is skipped for a divergence."""
        division, reached = self.last_division(), self.places_in_model()
        assert division.is_complete
        assert division.held <= len(reached)
        unsound = (x for x in self.offers if not all(y < HUGE / 2 for _, y in x.parts))
        excused = {place for offer in unsound for place, _ in offer.reads}
        assert reached.keys() | excused == {*range(self.passes.places)}

    @unittest.mock.patch.object(_streaming_member, "SNAPSHOT_PERIODS", 2)
    def run(self):
        with unittest.mock.patch.object(_claims, "RENEWAL_SECONDS", self.renewal):
            return super().run()
