"""What a site with a period does alongside its training, in its first process."""

import concurrent.futures
import logging
import time
from typing import Any

from decentral_jax.sites._files import Change
from decentral_jax.sites._periodic import _pacing
from decentral_jax.sites._periodic._member import PeriodicMember
from decentral_jax.sites._periodic._model import CommonModel
from decentral_jax.sites._periodic._own_change import OwnChange
from decentral_jax.sites._protocol._member import Timing
from decentral_jax.sites._protocol._requests import Compute, Sleep, Steps
from decentral_jax.sites._runtime._background import Background
from decentral_jax.sites._runtime._store import Driver

logger = logging.getLogger("decentral_jax.sites")


class PeriodicBackground(Background[CommonModel, PeriodicMember]):
    """Runs each exchange as a task, and watches the other sites between them.

    While a task runs, only it may touch `model`, `own`, and `member`.
    """

    own: OwnChange

    def __init__(self, name: str, driver: Driver, timing: Timing):
        super().__init__(name, driver, timing)
        self._divergences = 0  # in a row, if the last exchange has found one
        self._watching = self._task
        self._ready_round = -1  # the last one that a quorum has been seen ready for

    def news(self) -> tuple[bool, bool]:
        """Returns the arguments of `Pacing.after_step`, without waiting."""
        is_done = self.is_done()
        return is_done, is_done and self._ready_round == self.member.position.round

    def result(self) -> tuple[int, int, int]:
        """Returns the arguments of `Pacing.note_result`, once the task has ended."""
        position = self.member.position
        return position.round, position.step, self._divergences

    def exchange(self, change: Change) -> None:
        """Starts to offer the parameters of `own`, and to follow the log to its end."""
        self._watching.cancel()
        self._task = self._driver.start(self._exchange(change))

    def finish(self) -> None:
        self._watching.cancel()
        super().finish()

    def _new_member(self, manifest: bytes, settings: dict[str, Any]) -> PeriodicMember:
        return PeriodicMember(
            self._name, manifest, self.model, self._timing, self.troubles
        )

    def _resume(self) -> Steps[None]:
        yield from ()
        self._watching = self._driver.start(self._watch())

    def _last_exchange(self) -> concurrent.futures.Future:
        return self._task

    def _watch(self) -> Steps[None]:
        number = self.member.position.round
        yield Sleep(self._timing.poll)
        while not (yield from self.member.others_are_ready()):
            yield Sleep(self._timing.poll)
        self._ready_round = number

    def _exchange(self, change: Change) -> Steps[None]:
        number, start = self.member.position.round, time.monotonic()
        record = yield from self.member.contribute(change, self.own.compress)
        verdict = yield from self._review(number, record, self.own.is_finite)
        if verdict.is_accepted:
            self.own.accept()
        self._divergences = self.reviewer.divergences * verdict.has_diverged
        logger.info("round %d took %.2f seconds", number, time.monotonic() - start)
        if verdict.is_late and not verdict.fault:
            self.troubles.note(
                "late",
                time.monotonic(),
                "round %d has ended without this site, whose steps in it are lost: if "
                "that happens again, pass a longer grace at all sites",
                number,
            )
        else:
            self.troubles.clear("late")
        yield Compute(self.own.idle_rows.note_round)
        yield from self._resume()
        yield from self._keep_common()
        is_due = _pacing.writes_snapshot(self.member.position, self._name)
        yield from self._save(is_due, _pacing.SNAPSHOT_ROUNDS)
