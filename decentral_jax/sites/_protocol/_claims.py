"""How sites divide a run's data through the store.

A *claim* is a file with the whole `Division`. Claims are numbered, and each is decided
by whoever first creates it, who must have read the one before. So no example is in
two shares. It counts only when records show that the model holds it. Clocks
decide only how large a share is, and when a silent site loses its own.
"""

import logging
import math
from typing import NamedTuple

from decentral_jax._core.wording import printable
from decentral_jax.sites import _files as files
from decentral_jax.sites._protocol import _division, _history
from decentral_jax.sites._protocol._division import Division, Passes, Progress, Share
from decentral_jax.sites._protocol._ledger import Ledger
from decentral_jax.sites._protocol._pace import Usual
from decentral_jax.sites._protocol._requests import Get, Sleep, Steps
from decentral_jax.sites._protocol._spans import Spans
from decentral_jax.sites._protocol._stock import Stock
from decentral_jax.sites._protocol._streaming_member import StreamingMember
from decentral_jax.sites._protocol._transfers import decide
from decentral_jax.sites._protocol._troubles import Troubles

logger = logging.getLogger("decentral_jax.sites")

# A site looks at the claims after so many seconds. If it has a share, it writes one
# after its *lease*, which is at least as long. If it misses so many in a row, the
# others take its examples.
RENEWAL_SECONDS = 20.0
MISSED_RENEWALS = 3
# A loop counts as hung after the time of a renewal, and of so many usual steps.
HUNG_STEPS = 8
# Seconds for which a site's stock lasts, which are also those of three leases. Claims
# are never deleted, so the stock grows with the site's age. It shrinks toward the end
# of the data, so that all sites get there together.
LEAST_STOCK = 2.0
FIRST_STOCK = 60.0
MOST_STOCK = 1800.0
STOCK_PER_AGE = 1 / 30
# Until a site knows its speed, it takes so many batches, or this share of all.
FIRST_BATCHES, FIRST_SHARE = 1000, 1 / 64
SHORTEST_PAUSE = 0.05
MOST_DAMAGED = 100  # claims in a row


class Claim(NamedTuple):
    """The latest claim that a site knows."""

    number: int  # -1 before the first one
    division: Division


def read_division(number: int) -> Steps[Division | None]:
    """Returns the content of a claim, or None if it is missing or damaged."""
    content = yield Get(files.claim_key(number), files.MAX_SEAL_BYTES)
    return _division.decode(content or b"")


def latest_claim(known: Claim | None = None) -> Steps[Claim | None]:
    """Returns the last claim of a run, or `known` if there is none after it."""
    if known is None:
        start, end = 0, (yield from _history.count_files(files.claim_key, 0))
    else:
        start = known.number + 1
        end = yield from _history.first_missing(files.claim_key, start)
    for number in range(end - 1, start - 1, -1)[:MOST_DAMAGED]:
        if division := (yield from read_division(number)):
            return Claim(end - 1, division)
        key = files.claim_key(number)
        logger.warning("%s of the run is damaged, so some batches may repeat", key)
    if known is None and end:
        raise ValueError(
            "the claims of the run are damaged: restore the folder claims from a copy, "
            "or delete it, so that the sites read the data from its start."
        )
    return known and known._replace(number=end - 1)


def check_same(run: Passes, own: Passes) -> None:
    """Raises if a site would read other examples than its run."""
    for name, theirs, ours in zip(Passes._fields, run, own, strict=True):
        if theirs != ours and name != "batch_size":
            raise ValueError(
                f"the run reads its data with {name} = {theirs}, and this site with "
                f"{ours}: pass the run's data and arguments to site.batches, or "
                "continue from its model in a new run, with dj.sites.fork."
            )


class Claims:
    """Keeps a site's stock filled, and knows how far the run is in its data.

    Args:
      member: The site's side of the protocol.
      stock: An empty one.
      ledger: Likewise. The caller keeps it up to date.
      first: The division with which the site would begin.
      step: The seconds of the site's steps.
      poll: As in `Site`.
      troubles: Those of the site.

    Attributes:
      has_tried: Whether the site's first attempt to claim batches has ended.
      is_reading: Whether the site wants further batches.
      is_leaving: Set it to end `keep_stocked`, which then returns the whole share.
    """

    def __init__(
        self,
        member: StreamingMember,
        stock: Stock,
        ledger: Ledger,
        first: Division,
        step: Usual,
        poll: float,
        troubles: Troubles,
    ):
        self._member = member
        self._site = member.site
        self._step = step
        self._poll = poll
        self._troubles = troubles
        self._claim = Claim(-1, first)
        self._own_number: int | None = None  # of the site's last claim
        self._renewed_at = self._looked_at = self._stocked_at = -math.inf
        self._age = 0.0  # seconds since its first claim
        self._visits = 0  # of the stock; see `_is_hung`
        self._visited_at = 0.0
        self._claims_from = -math.inf  # a time before which it takes no examples
        self._best_total_rate = 0.0  # of the sites, in examples per second
        self._duration = Usual()  # of a renewal
        # By site: its last claim, and for how long this site has seen no later one.
        self._silences: dict[str, tuple[int, float]] = {}
        self.stock = stock
        self.ledger = ledger
        self.has_tried = False
        self.is_reading = True
        self.is_leaving = False

    @property
    def division(self) -> Division:
        """The last one that the site has read."""
        return self._claim.division

    @property
    def settled(self) -> Division:
        """The same, with what the site has learned since."""
        division = self.division.settled(self._member.progress)
        if self._is_outdated:
            return division.cut(self._site)
        return self.ledger.applied_to(division, self._site)

    @property
    def run_seconds(self) -> float:
        """How long the sites need for all examples at their best; 0 if unknown."""
        rate = self._best_total_rate
        return self.division.passes.places / rate if rate else 0.0

    def step_of_data(self, last_step: int) -> int:
        """Spreads the steps over the data. The last one needs a complete claim."""
        division = self.division
        if division.is_complete:
            return last_step
        steps = last_step - division.first_step
        total = division.batches * division.passes.batch_size
        step = division.first_step + steps * (self._read - division.inherited) // total
        return min(step, last_step - 1)

    def keep_stocked(self) -> Steps[None]:
        """Claims batches before the stock runs out, until the site leaves."""
        self._take((yield from latest_claim()) or self._claim)
        yield from self._renew()
        self.has_tried = True
        began = self._visited_at = yield Sleep(0.0)
        while not (self.is_leaving or self.division.is_complete):
            start = yield Sleep(self._pause)
            self._age = start - began
            self._note_wait(start)
            # A hung site falls silent, and so loses its share as a crashed one does.
            if not self._is_hung(start) and self._is_due(start):
                yield from self._renew()
                self._duration.add((yield Sleep(0.0)) - start)
        yield from self._renew()

    @property
    def _is_outdated(self) -> bool:
        """Whether the stock's share is gone. A damaged claim leaves an older one."""
        own = self.division.shares.get(self._site)
        return own is None or own.renewed != self._own_number

    @property
    def _read(self) -> int:
        """The examples that are done, and those of this site's further steps."""
        return self.settled.settled({self._site: Progress(0, self.stock.trained)}).done

    @property
    def _stock_seconds(self) -> float:
        shares = self.division.shares
        most = min(max(STOCK_PER_AGE * self._age, FIRST_STOCK), MOST_STOCK)
        rates = {site: x.rate * x.batch_size for site, x in shares.items()}
        rates[self._site] = self._rate * self.stock.batch_size
        left = self.division.passes.places - self._read
        seconds_left = left / sum(rates.values()) if rates[self._site] else 0.0
        return min(max(seconds_left / 2, LEAST_STOCK, 8 * self._duration.value), most)

    @property
    def _lease(self) -> float:
        return RENEWAL_SECONDS * max(self._stock_seconds // FIRST_STOCK, 1)

    @property
    def _wanted(self) -> int:
        """The batches of a full stock."""
        if not self.is_reading or self.is_leaving:
            return 0
        if rate := self._rate:
            return math.ceil(rate * self._stock_seconds)
        batches = self.division.passes.places / self.stock.batch_size
        return math.ceil(min(FIRST_BATCHES, FIRST_SHARE * batches + 1))

    @property
    def _rate(self) -> float:
        """Batches per second. The loop's thread may change it between two reads."""
        seconds = self._step.value
        return 1 / seconds if seconds else 0.0

    @property
    def _pause(self) -> float:
        """Seconds until the next look at the stock."""
        seconds = self._wanted * self._step.value / 8
        pause = min(max(seconds, SHORTEST_PAUSE), self._poll)
        return pause if self.division.has_free_examples else self._poll

    def _is_hung(self, now: float) -> bool:
        """Returns whether the site's loop has stayed away from the stock for long."""
        if self.stock.visits != self._visits:
            self._visits = self.stock.visits
            self._visited_at = now
        longest = max(self._lease, HUNG_STEPS * self._step.value)
        return self.is_reading and now - self._visited_at > longest

    def _is_due(self, now: float) -> bool:
        wanted = self._wanted
        is_about_right = wanted / 2 <= len(self.stock) <= 2 * wanted
        return now - self._looked_at >= RENEWAL_SECONDS or not is_about_right

    def _renew(self) -> Steps[None]:
        """Reads the last claim, and writes the next one if there is a reason."""
        while True:
            self._take((yield from latest_claim(self._claim)) or self._claim)
            now = yield Sleep(0.0)
            if (proposal := self._proposal(now)) is None:
                return
            number, content = self._claim.number + 1, _division.encode(proposal)
            key = files.claim_key(number)
            found = yield from decide(key, content, self._poll, files.MAX_SEAL_BYTES)
            if found == content:
                break
            self._take(Claim(number, _division.decode(found) or self.division))
        if proposal.has_free_examples and not self.division.has_free_examples:
            # Others go first, or a broken site could keep taking the last examples.
            self._claims_from = (yield Sleep(0.0)) + 2 * self._poll
        self._claim = Claim(number, proposal)
        self._own_number, self._renewed_at = number, now
        rate = sum(x.rate * x.batch_size for x in proposal.shares.values())
        self._best_total_rate = max(self._best_total_rate, rate)
        if own := proposal.shares.get(self._site):
            self.stock.add(own.divided(self.stock.end)[1].places)
            self.ledger.forget_before(own.before)

    def _take(self, claim: Claim) -> None:
        """Notes a claim of another site."""
        check_same(claim.division.passes, self.division.passes)
        self._claim = claim
        if self._is_outdated and self.stock:
            logger.info(
                "the others have not heard of this site for a while, and have taken "
                "its batches, of which some may now be read twice"
            )
            self.stock.shorten(0)

    def _proposal(self, now: float) -> Division | None:
        """Returns the next division, or None if the last one will do."""
        site, wanted, last = self._site, self._wanted, self.division
        known = division = last.settled(self._member.progress)
        for other in self._silent_sites(now):
            division = division.cut(other)
        if len(self.stock) > 2 * wanted:
            self.stock.shorten(wanted)
        division = division.cut(site, 0 if self._is_outdated else self.stock.end)

        empty = Share([], self.stock.batch_size, self.stock.end)
        share = division.shares.get(site, empty)
        is_overdue = now - self._renewed_at >= min(share.lease, self._lease)
        is_low = len(self.stock) < wanted / 2
        refills = (is_low or is_overdue) and now >= self._claims_from
        share = share._replace(
            renewed=self._claim.number + 1,
            rate=float(f"{self._rate:.3g}"),
            lease=self._lease,
        )
        further = max(wanted - len(self.stock), 0) if refills else 0
        division = division.extended(site, share, further)
        has_news = _places(division) != _places(known)
        # Only now, so that the site does not get back what it has just dropped.
        division = self.ledger.applied_to(division, site)
        if self.is_leaving:
            division = division.cut(site)
        has_news |= division.shares.keys() != last.shares.keys()
        has_news |= division.has_free_examples != last.has_free_examples
        if not (has_news or (is_overdue and share.places)):
            return None
        return division._replace(rounds=max(last.rounds or 0, self._member.rounds_read))

    def _silent_sites(self, now: float) -> list[str]:
        """Notes a look, and returns the sites that have lost their shares."""
        # While this site could not reach the store, the others may have failed, too.
        seconds = min(now - self._looked_at, RENEWAL_SECONDS)
        self._looked_at, before, self._silences = now, self._silences, {}
        silent = []
        for site, share in self.division.shares.items():
            number, silence = before.get(site, (None, 0.0))
            silence = silence + seconds if number == share.renewed else 0.0
            self._silences[site] = share.renewed, silence
            limit = MISSED_RENEWALS * (share.lease or RENEWAL_SECONDS)
            if silence >= limit and site != self._site:
                silent.append(site)
        return silent

    def _note_wait(self, now: float) -> None:
        """Notes if the site lacks batches for longer than a crash explains."""
        is_waiting = self.is_reading and self.stock.is_used_up
        if not is_waiting or self._stocked_at == -math.inf:
            self._stocked_at = now
            self._troubles.clear("no_batches")
        elif now - self._stocked_at > 2 * MISSED_RENEWALS * RENEWAL_SECONDS:
            self._troubles.note(
                "no_batches",
                now,
                "this site has waited %.0f seconds for the model to get the last "
                "batches, from %s: if such a site is too slow, end it",
                now - self._stocked_at,
                printable(", ".join(self.settled.shares)),
            )


def _places(division: Division) -> dict[str, Spans]:
    return {site: share.places for site, share in division.shares.items()}
