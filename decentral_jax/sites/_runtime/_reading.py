"""Connects a site's claims of batches with its steps and its rounds."""

from decentral_jax.sites._files import Record
from decentral_jax.sites._protocol._claims import Claims, check_same
from decentral_jax.sites._protocol._division import Passes
from decentral_jax.sites._protocol._streaming_member import StreamingMember
from decentral_jax.sites._protocol._streaming_pacing import News

# A site that waits for batches, and has nothing to hand in, sends a change only for a
# round that has been open for so long, and so may lack its quorum.
IDLE_SECONDS = 5.0
# One that has something to hand in does so after this time, even if it is slow.
URGENT_SECONDS = 1.0
# A site gives up its share after so many periods in which its batches should have got
# into the model. Otherwise, one with too slow a link would swallow data, or never let
# the run end.
FRUITLESS_PERIODS = 4


class Reading:
    """The part of a `StreamingBackground` that exists once a site reads batches.

    A batch is in the model when a record has listed a later change of its site for
    each fragment.
    """

    def __init__(self, claims: Claims, member: StreamingMember, num_steps: int | None):
        self.claims = claims
        self._member = member
        self._num_steps = num_steps
        # The site's batches before its last listed change, by fragment, and before each
        # change that is under way, by round.
        self._listed = [0] * len(member.model.fragments)
        self._offered: dict[int, int] = {}
        self._accounted = 0  # of its batches, that are in the model or given up
        self._fruitless_rounds = 0

    @property
    def examples(self) -> int:
        """Those that the model holds at least."""
        return self.claims.division.passes.examples_in(self.claims.held)

    @property
    def last_step(self) -> int | None:
        """The step at which the data ends; None if it does not."""
        passes, first_step, *_ = self.claims.division
        if passes.epochs is None:
            return None
        return self._num_steps or first_step + int(passes.batches)

    def begin(self, passes: Passes) -> None:
        """Lets the site claim batches, or raises if it has read others before."""
        check_same(self.claims.division.passes, passes)
        self.claims.is_reading = True

    def end(self) -> None:
        """Returns the stock, and lets the site count its steps itself again."""
        self.claims.is_reading = False
        self._member.open_until = 0
        self._member.is_idle = False

    def added_to(self, news: News, age: float) -> News:
        """Chooses the batch of the next step, given the age of the open round."""
        if not (self.claims.is_reading and self.claims.has_tried):
            return news
        batch = self.claims.stock.choose()
        news = news._replace(batch=batch, awaits_batch=batch is None)
        self._member.is_idle = batch is None and not self._has_unshared
        if self._member.is_idle and age < IDLE_SECONDS:
            news = news._replace(wanted=[])
        elif batch is None and age >= URGENT_SECONDS:
            news = news._replace(wanted=sorted({news.round, *news.wanted}))
        if (last_step := self.last_step) is None:
            return news
        # A step need not advance the run's counter, so an unchanged one ends nothing.
        self._member.open_until = last_step
        return news._replace(
            is_settled=news.is_settled and news.step >= last_step,
            data_step=self.claims.step_of_data(last_step),
            last_step=last_step,
        )

    def note_offer(self, number: int) -> int:
        """Returns `Change.batches` of the site's change for a round."""
        trained = self._offered[number] = self.claims.stock.trained
        listed = self._listed.copy()
        listed[number % len(listed)] = trained
        return min(listed)

    def note_round(self, number: int, record: Record) -> None:
        """Takes a round's record."""
        site, trained = self._member.site, self._offered.get(number)
        for ended in [x for x in [*self._offered] if x <= number]:
            del self._offered[ended]
        is_listed = any(change.site == site for change in record.changes.values())
        if trained and is_listed:
            self._listed[number % len(self._listed)] = trained
            self._member.batch_counts[site] = min(self._listed)
        is_late = trained and not is_listed and site not in record.left_out
        if min(self._listed) > self._accounted:
            self._accounted, self._fruitless_rounds = min(self._listed), 0
        elif self._has_unshared and (is_late or self.claims.stock.present is None):
            self._fruitless_rounds += 1
        if self._fruitless_rounds > FRUITLESS_PERIODS * len(self._listed):
            self._accounted, self._fruitless_rounds = self.claims.stock.trained, 0
            self.claims.give_up()

    @property
    def _has_unshared(self) -> bool:
        return self.claims.stock.trained > self._accounted
