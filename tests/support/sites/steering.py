"""Worlds whose sites keep models, while a visitor loads and forks them."""

import math

from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol import _history, _kept
from decentral_jax.sites._protocol._log import Follower
from decentral_jax.sites._protocol._manifest import begin_run
from decentral_jax.sites._protocol._requests import Sleep
from decentral_jax.sites._runtime._reader import UPLOADS
from tests.support.sites.simulation import PERIOD, POLL, World, records
from tests.support.sites.streaming import StreamingWorld

KEEP_EVERY = 8


class Visitor(Follower):
    site = "visitor"
    has_merged = False  # with its own rounding, which gives it another hash

    def _merge(self, record, part):
        self.has_merged = True
        return super()._merge(record, part)


class Steering:
    """Checks after each write that no name has lost its model."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.best = {}  # name -> the best version that has ever been complete
        self.visited = []  # steps and models that the visitor has loaded
        self.add_program(self._visit())

    def run(self):
        try:
            return super().run()
        finally:
            # Those of crashed sites never end, and a later `load` would wait for them.
            UPLOADS.clear()

    def on_start(self, site):
        site.background.keep_regularly(KEEP_EVERY, site.background.model.dump)

    def on_step(self, site):
        if self.random.random() < 0.1:
            # Sites often keep the same model, with the same loss or with another.
            model = {k: bytes([self.random.randrange(2), k]) * 8 for k in range(2)}
            loss = self.random.choice([1.0, 2.0, self.random.random() * 3])
            name, loss = self.random.choice([("best", loss), ("last", math.inf)])
            site.background.keep(name, model, site.pacing.step, loss)

    def on_write(self, request, site):
        assert site, "the visitor has written to the run"
        folder, _, rest = request.key.partition("/")
        if folder not in ("kept", "models"):
            return
        name = rest.partition("/")[0]
        start = f"kept/{name}/"
        keys = [x.removeprefix(start) for x in self.files if x.startswith(start)]
        version = _kept._best_of(keys)
        if version or name in self.best:
            assert version.rank >= self.best.get(name, version).rank
            self.best[name] = version
            for digest in files.digests_in(self.files[f"{start}{version}"]):
                assert f"models/{name}/{version}/{digest}" in self.files

    def _visit(self):
        """Loads a round that the run keeps, as `load` and `fork` do."""
        for _ in range(2):
            yield Sleep(self.random.uniform(0, 3 * self.steps))
            if files.MANIFEST not in self.files:
                continue
            spans = yield from _history.kept_rounds()
            number = self.random.choice(self.random.choice(spans))
            follower = Visitor(
                self.files[files.MANIFEST], self.new_model(), POLL, number
            )
            try:
                yield from follower.start({})
            except ValueError:  # the clean-up has been faster
                continue
            assert follower.position.round == number
            if not follower.has_merged:
                self.note(follower)
            self.visited.append((follower.position.step, follower.model.dump()))
        self._jobs = [job for job in self._jobs if job.behavior is not None]

    def check_kept_models_and_a_fork(self):
        """Reads each name after the run, and continues from one of the models."""
        self._listed_from.clear()
        self.faults = type(self.faults)()
        models = [*self.visited]

        def read(name, version):
            sections = {}
            assert (yield from _kept.read(name, sections, POLL)) == version
            models.append((version.step, sections))
            if name.startswith("step-"):
                # Only the first byte of a model depends on the processor.
                state = (sections[0] + sections[1])[1:]
                assert any(state == x for y in self.beliefs.values() for _, x in y)

        for pair in self.best.items():
            self.add_program(read(*pair))
        self.run()
        if models:
            step, sections = self.random.choice(models)
            check_fork(step, sections)


def check_fork(step, sections):
    world = World(steps=step + PERIOD)
    settings = {"period": PERIOD, "origin": {"first_step": step}}
    world.add_program(begin_run("fork", settings, sections, POLL, None))
    world.run().add("a")
    ((_, first),) = world.run().beliefs[0]
    assert first == (sections[0] + sections[1])[1:]
    assert [record.step for record in records(world)] == [step + PERIOD]


class SteeredWorld(Steering, World):
    """With a period."""


class SteeredStreamingWorld(Steering, StreamingWorld):
    """Without a period."""
