"""What a site does alongside its training, in its first process."""

import abc
import concurrent.futures
import dataclasses
import logging
import math
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Record
from decentral_jax.sites._protocol import _kept, _link, _snapshots
from decentral_jax.sites._protocol._manifest import (
    agree_on_manifest,
    first_step_of,
    parse_manifest,
)
from decentral_jax.sites._protocol._member import Member, Timing, pauses_up_to
from decentral_jax.sites._protocol._presence import Presence
from decentral_jax.sites._protocol._probe import check_store
from decentral_jax.sites._protocol._requests import Compute, Get, Sleep, Steps, Together
from decentral_jax.sites._protocol._review import Reviewer, Verdict, judge, report_spike
from decentral_jax.sites._protocol._transfers import Sections
from decentral_jax.sites._runtime._reader import UPLOADS
from decentral_jax.sites._runtime._store import FIRST_PATIENCE, Driver
from decentral_jax.sites._settings import AnyModel, Settings

ModelKind = TypeVar("ModelKind", bound=AnyModel)
MemberKind = TypeVar("MemberKind", bound=Member)

logger = logging.getLogger("decentral_jax.sites")

LEAVING_SECONDS = 5.0  # for the notice that a site leaves
MOST_KEEPING = 2  # models on the site's disk that wait for their upload


class Arrival(NamedTuple):
    """What a site has found when it joined."""

    step: int  # of the run
    period: int | None  # the steps of the longest recent change; None in a new run


class Background(abc.ABC, Generic[ModelKind, MemberKind]):
    """Joins a run, agrees on its last model, saves models, and leaves.

    The site waits for one task at a time; the first one checks the store. All work on
    arrays is behind `model` and `own`, and all I/O is behind the driver.

    Attributes:
      troubles: What goes wrong at the site.
      stored: The run's manifest, if it had one at that check.
      request_bytes: The result of `_link.agree`.
      model: The common model, from `use_arrays`.
      own: The site's changes, likewise.
      member: Its side of the protocol, which exists when `join` has ended.
      arrival: Likewise.
    """

    model: ModelKind
    own: Any
    member: MemberKind
    arrival: Arrival

    def __init__(self, name: str, driver: Driver, timing: Timing):
        self._name = name
        self._driver = driver
        self._timing = timing
        self.stored: Settings = {}
        self.request_bytes: int | None = None
        self.troubles = driver.troubles
        self.reviewer = Reviewer(name)
        self._presence = Presence(name)
        self._keeping: list[concurrent.futures.Future] = []
        self._keep_every: int | None = None
        self._first_step = 0  # of the run, not of this site
        self._num_steps: int | None = None
        self._kept_until = 0  # the last step that needs no further model
        self._task = driver.start(self._check(), FIRST_PATIENCE)
        self._saving = self._in_touch = self._task

    def is_done(self, seconds: float = 0.0) -> bool:
        """Returns whether the task ends within a time, or raises its error."""
        if self._task.cancelled():
            raise RuntimeError(
                "this site has left the run during an exchange: create a new one."
            )
        if seconds:
            concurrent.futures.wait([self._task], seconds)
        if not self._task.done():
            return False
        self._task.result()
        return True

    def status(self) -> dict[str, float]:
        """Returns the numbers of `Site.status` that only the first process has."""
        troubles = {f"trouble/{name}": 1 for name in self.troubles.present}
        return {**dataclasses.asdict(self._driver.traffic), **troubles}

    def check_again(self) -> None:
        """Starts to check the store once more, which renews `stored`."""
        self._task = self._driver.start(self._check(), FIRST_PATIENCE)

    def agree_on_link(self) -> None:
        """Starts to find `request_bytes`, for a new run."""

        def agree() -> Steps[None]:
            self.request_bytes = yield from _link.agree(self._name, self._timing.poll)

        self._task = self._driver.start(agree())

    def use_arrays(self, model: ModelKind, own: Any) -> None:
        """Takes the arrays, which depend on `stored`. Call it before `join`."""
        self.model = model
        self.own = own

    def keep_regularly(
        self, steps: int, copy_model: Callable[[], Sections], own_step: int = 0
    ) -> None:
        """Keeps the result of `copy_model` every so many steps of the run.

        `own_step` is where the site begins. The run may jump there, without a model for
        any multiple but the last.
        """
        self._keep_every = steps
        self._kept_until = own_step - own_step % steps - 1
        self._copy_model = copy_model

    def join(self, settings: Settings, untrained: bytes | None = None) -> None:
        """Starts to load the run's model. `model` and `untrained` begin a new run."""
        self._task = self._driver.start(self._join(settings, untrained))

    def may_keep(self, seconds: float = 0.0) -> bool:
        """Returns whether there is room for a model within a time, or raises."""
        if len(self._keeping) >= MOST_KEEPING:
            concurrent.futures.wait([*self._keeping], seconds, "FIRST_COMPLETED")
        for keeping in [x for x in self._keeping if x.done()]:
            self._keeping.remove(keeping)
            keeping.result()
        return len(self._keeping) < MOST_KEEPING

    def keep(
        self, name: str, model: Sections, step: int, loss: float, replaces: bool = True
    ) -> None:
        """Starts to keep a model under a name; see `_kept.write`.

        It first waits for earlier models of that name, with which it must be compared.
        """
        earlier = [x for x in [*self._keeping] if UPLOADS.get(x) == name]
        poll = self._timing.poll

        def in_turn() -> Steps[None]:
            pauses = pauses_up_to(poll)
            while not all(x.done() for x in earlier):
                yield Sleep(next(pauses))
            yield from _kept.write(
                self._name, name, model, step, loss, poll, replaces=replaces
            )

        keeping = self._driver.start(in_turn())
        keeping.add_done_callback(_reporter(f"the model {name!r}", is_needed=True))
        self._keeping.append(keeping)
        UPLOADS[keeping] = name

    def finish(self) -> None:
        """Starts to agree on the bits of the model."""
        self._task = self._driver.start(self._finish())

    def close(self, *, waits: bool) -> None:
        """Leaves the run. With `waits`, an exchange gets the grace time to end."""
        try:
            if waits:
                concurrent.futures.wait([self._last_exchange()], self._timing.grace)
            self._task.cancel()
            self.announce_leaving()
            if waits:
                concurrent.futures.wait([self._saving])
                for keeping in self._keeping:
                    keeping.result()
            else:
                concurrent.futures.wait(self._keeping, self._timing.grace)
        finally:
            self._driver.close()

    def announce_leaving(self) -> None:
        """Tells the others not to wait. If this fails, they wait once."""
        if hasattr(self, "member"):
            self._in_touch.cancel()
            leaving = self._driver.start(self._leave(), patience=0.0)
            concurrent.futures.wait([leaving], LEAVING_SECONDS)

    @abc.abstractmethod
    def _new_member(self, manifest: bytes, settings: Settings) -> MemberKind:
        """Returns the site's side of the protocol."""

    @abc.abstractmethod
    def _resume(self) -> Steps[None]:
        """Starts what runs beside the steps, after joining and after finishing."""

    @abc.abstractmethod
    def _last_exchange(self) -> concurrent.futures.Future:
        """Returns what ends with the exchange that is under way."""

    def _check(self) -> Steps[None]:
        yield from check_store(self._name)
        if (content := (yield Get(files.MANIFEST, files.MAX_JSON_BYTES))) is not None:
            self.stored = parse_manifest(content)

    def _join(self, settings: Settings, untrained: bytes | None) -> Steps[None]:
        first, poll = self.model.dump(momentum=False), self._timing.poll
        content = yield from agree_on_manifest(
            self._name, settings, first, poll, untrained
        )
        manifest = parse_manifest(content)
        self.member = self._new_member(content, settings)
        self._first_step = first_step_of(manifest)
        self._num_steps = settings.get("num_steps")
        self._in_touch = self._driver.start(self._presence.keep_in_touch())
        yield from self.member.start(first)
        number, step, *_ = self.member.position
        self._kept_until = max(self._kept_until, step)
        is_fork = "origin" in manifest
        recent = yield from self.member.recent_changes(number)
        steps = [change.steps for changes in recent for change in changes]
        period = max([settings["period"] or 0, *steps]) if number or is_fork else None
        self.arrival = Arrival(step, period)
        self._driver.start(self._compile())
        yield from self._resume()

    def _leave(self) -> Steps[None]:
        yield Together([self.member.leave(), self._presence.leave()])

    def _compile(self) -> Steps[None]:
        """Compiles during the first steps, so that the first exchange need not."""
        for compilation in self.model.compilations():
            yield Compute(compilation)

    def _finish(self) -> Steps[None]:
        yield from self.member.finish()
        yield from self._resume()  # the site may train on

    def _review(
        self, number: int, record: Record, is_finite: Callable[[], bool]
    ) -> Steps[Verdict]:
        """Returns what a round has meant for this site's change, and tells the user."""
        verdict = yield from judge(record, self._name, is_finite)
        recent = yield from self.member.recent_changes(number)
        self.reviewer.note(number, record, verdict)
        yield from report_spike(
            self._name, number, record, recent, self.model.squared_norm
        )
        return verdict

    def _save(self, is_snapshot_due: bool, interval: int) -> Steps[None]:
        """Starts to write a snapshot, if one is due after a round; see `_snapshots`."""
        number = self.member.position.round
        is_wanted = any(x < number for x in self._presence.wanted)
        if (is_snapshot_due or is_wanted) and self._saving.done():
            self._presence.wanted = []
            snapshot = yield Compute(self.member.snapshot)
            steps = _snapshots.write_and_clean_up(
                self._name, snapshot, self._timing.poll, interval
            )
            self._saving = self._driver.start(steps, patience=self._timing.grace)
            self._saving.add_done_callback(_reporter("a snapshot", is_needed=False))

    def _keep_common(self) -> Steps[None]:
        """Starts to keep the model for each multiple that the last round has passed.

        If earlier models are still on their way, the site waits here, and falls behind.
        """
        every, step = self._keep_every, self.member.position.step
        if not every:
            return
        # The model of the last step has all fragments of that step.
        is_incomplete = step == self._num_steps and not self.member.is_settled
        first = (self._kept_until // every + 1) * every
        model = None
        for multiple in range(first, step if is_incomplete else step + 1, every):
            pauses = pauses_up_to(self._timing.poll)
            while sum(not x.done() for x in [*self._keeping]) >= MOST_KEEPING:
                yield Sleep(next(pauses))
            if model is None:
                model = yield Compute(self._copy_model)
            self.keep(f"step-{multiple}", model, step, math.inf, replaces=False)
            self._kept_until = multiple


def _reporter(
    model: str, *, is_needed: bool
) -> Callable[[concurrent.futures.Future], None]:
    """Returns a callback for an upload. One that is not needed may be cut short."""

    def report(upload: concurrent.futures.Future) -> None:
        if upload.cancelled() and not is_needed:
            return
        cause = "the site has ended" if upload.cancelled() else upload.exception()
        if cause:
            logger.warning("%s has not been saved: %s", model, cause)

    return report
