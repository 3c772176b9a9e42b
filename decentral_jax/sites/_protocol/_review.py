"""What a round has meant for a site, and what its user should know about that."""

import logging
from collections.abc import Callable
from typing import NamedTuple

from decentral_jax._core.wording import printable
from decentral_jax.sites._files import Record
from decentral_jax.sites._protocol import _outliers
from decentral_jax.sites._protocol._manifest import FORK
from decentral_jax.sites._protocol._pacing import LASTING
from decentral_jax.sites._protocol._requests import Compute, Steps

logger = logging.getLogger("decentral_jax.sites")


class Verdict(NamedTuple):
    """What a round has meant for a site that has offered a change."""

    is_accepted: bool  # whether the change has counted in the mean
    fault: str | None  # what is wrong with the change, as in `Record.left_out`
    is_late: bool  # whether the others have waited for the change in vain

    @property
    def has_diverged(self) -> bool:
        """Whether the fault is in the site's parameters, and not in its files."""
        return self.fault in ("not finite", "too large")


def judge(record: Record, site: str, is_finite: Callable[[], bool]) -> Steps[Verdict]:
    """Returns what a record means for a site. `is_finite` checks the site's change."""
    listed = [change for change in record.changes.values() if change.site == site]
    fault = record.left_out.get(site)
    # Nobody else may have checked a change that is not listed, such as a late one.
    if not listed and not (yield Compute(is_finite)):
        fault = "not finite"
    is_accepted = any(change.weight > 0 for change in listed)
    return Verdict(is_accepted, fault, is_late=site in record.missed)


class Reviewer:
    """Reads the records of the rounds in which a site has offered a change.

    Attributes:
      fruitless: How often the site has diverged since any site's steps last counted.
      divergences: And how often since its own steps did.
    """

    def __init__(self, site: str):
        self._site = site
        self._last_fault: str | None = None  # since the site's steps last counted
        self._needs_new_optimizer = False
        self.fruitless = 0
        self.divergences = 0

    def take_advice(self) -> bool:
        """Returns once that the site should replace the state of its optimizer."""
        advice, self._needs_new_optimizer = self._needs_new_optimizer, False
        return advice

    def note(self, number: int, record: Record, verdict: Verdict) -> None:
        """Takes a round."""
        changes = record.changes.values()
        # Right after it has diverged, a site sends changes without steps.
        if any(change.steps and change.weight for change in changes):
            self.fruitless = 0
        else:
            self.fruitless += verdict.has_diverged
        if verdict.has_diverged:
            # A new state may itself be why a change is too large.
            is_repeated = verdict.fault == self._last_fault == "too large"
            self._needs_new_optimizer |= not is_repeated
            self._last_fault = verdict.fault
            self.divergences += 1
        elif any(x.site == self._site and x.steps for x in changes):
            self._last_fault = None
            self.divergences = 0
        if verdict.fault:
            logger.warning(
                "round %d leaves out this site's change, which is %s: the site "
                "continues from the common model. If site.has_diverged, begin with a "
                "new state of the optimizer, too",
                number,
                printable(verdict.fault),
            )


def check_progress(fruitless: int) -> None:
    """Raises if a site that keeps diverging would use up the steps of the run."""
    if fruitless >= LASTING:
        raise RuntimeError(
            f"this site has diverged {fruitless} times in a row, and no other site "
            "makes progress. The run keeps its last sound model and its steps: start "
            "the site again, and add `if site.has_diverged: opt_state = "
            "optimizer.init(params)` to its loop. If it has that, lower the learning "
            "rate, or go back with dj.sites.fork. A fork also accepts larger changes."
        )


def report_spike(
    site: str,
    number: int,
    record: Record,
    recent: _outliers.Rounds,
    squared_norm: Callable[[], float],
) -> Steps[None]:
    """Names the round to go back to, if a doubtful change of a site has counted."""
    changes = [*record.changes.values()]
    for own in (change for change in changes if change.site == site):
        if (yield from _outliers.is_doubtful(own, changes, recent, squared_norm)):
            logger.info(
                "this site's change in round %d is more than %.0f times as large as "
                "those before it or beside it. If that was a spike, go back with %s "
                "--at %d. An edit by hand counts only in part: pass the edited model "
                "to site.keep, and begin a new run from it with dj.sites.fork",
                number,
                _outliers.OUTLIER,
                FORK,
                number,
            )
